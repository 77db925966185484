//! Requests for change feeds and their consumers.

use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Incoming;
use tokio::time::timeout;

use super::{ClientError, NodeClient, Problem, RESPONSE_BYTES_MAX, Request, RequestPath};

/// Default time without data after which a feed counts as broken.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn operation() -> String {
    "read the change feed".to_owned()
}

/// An open response with JSON Lines.
#[derive(Debug)]
pub struct FeedResponse {
    client: NodeClient,
    stall_timeout: Duration,
    body: Incoming,
    buffer: BytesMut,
}

impl FeedResponse {
    /// Returns one or more complete lines, or `None` at the end of the response.
    pub async fn next_lines(&mut self) -> Result<Option<String>, ClientError> {
        while let Some(frame) = timeout(self.stall_timeout, self.body.frame())
            .await
            .map_err(|_| self.client.stalled(self.stall_timeout))?
        {
            let data = frame
                .map_err(|error| self.client.transport_error(&error, &operation))?
                .into_data()
                .unwrap_or_default();
            let end = data
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map(|last| self.buffer.len() + last + 1);
            if self.buffer.len() > RESPONSE_BYTES_MAX {
                return Err(self
                    .client
                    .invalid_response("an event is too large".to_owned(), &operation));
            }
            self.buffer.extend_from_slice(&data);
            if let Some(end) = end {
                return Ok(Some(
                    String::from_utf8_lossy(&self.buffer.split_to(end)).into_owned(),
                ));
            }
        }
        Ok(None)
    }
}

/// Converts an error response, or an error event, to an error.
pub fn rejection(status: u16, body: &[u8]) -> ClientError {
    ClientError::Rejected {
        operation: operation(),
        problem: Problem::parse(status, body),
        retry_after: None,
    }
}

impl NodeClient {
    /// Opens a feed. The heartbeat interval in `path` must be well below 15 seconds.
    pub async fn open_feed(&self, path: RequestPath) -> Result<FeedResponse, ClientError> {
        self.stream(Request::get(path), STALL_TIMEOUT).await
    }

    pub(crate) async fn stream(
        &self,
        request: Request,
        stall_timeout: Duration,
    ) -> Result<FeedResponse, ClientError> {
        let opening = async {
            let response = self.http.request(self.http_request(request)?).await;
            let (head, body) = response
                .map_err(|error| self.transport_error(&error, &operation))?
                .into_parts();
            if !head.status.is_success() {
                return Err(rejection(
                    head.status.as_u16(),
                    &self.read_body(body, None, &operation).await?,
                ));
            }
            Ok(FeedResponse {
                client: self.clone(),
                stall_timeout,
                body,
                buffer: BytesMut::new(),
            })
        };
        timeout(stall_timeout, opening)
            .await
            .map_err(|_| self.stalled(stall_timeout))?
    }

    fn stalled(&self, timeout: Duration) -> ClientError {
        ClientError::TimedOut {
            operation: operation(),
            endpoint: self.endpoint.clone(),
            timeout,
        }
    }

    pub async fn store_cursor(&self, consumer: RequestPath, cursor: String) -> Result<(), ClientError> {
        let request = Request::json(Method::PUT, consumer, &serde_json::json!({ "cursor": cursor }));
        self.send(request, &|| "store the cursor".to_owned())
            .await
            .map(drop)
    }

    pub async fn delete_consumer(&self, consumer: RequestPath) -> Result<(), ClientError> {
        self.send(Request::new(Method::DELETE, consumer), &|| {
            "delete the consumer".to_owned()
        })
        .await
        .map(drop)
    }
}
