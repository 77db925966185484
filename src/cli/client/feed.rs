//! Requests for change feeds and their consumers.

use std::time::Duration;

use bytes::BytesMut;
use http_body_util::BodyExt as _;
use hyper::Method;
use hyper::body::Incoming;
use tokio::time::timeout;

use crate::api::v1::data::changes::StoredCursor;
use crate::cli::client::problem::Problem;
use crate::cli::client::{Client, ClientError, Request, RequestPath};

/// Time without data after which a feed counts as broken. Callers request more frequent heartbeats.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

fn operation() -> String {
    "read the change feed".to_owned()
}

/// An open response with JSON Lines.
pub(crate) struct FeedResponse<'a> {
    client: &'a Client,
    body: Incoming,
    buffer: BytesMut,
}

impl FeedResponse<'_> {
    /// Returns one or more complete lines, or `None` at the end of the response.
    pub(crate) async fn next_lines(&mut self) -> Result<Option<String>, ClientError> {
        while let Some(frame) = timeout(STALL_TIMEOUT, self.body.frame())
            .await
            .map_err(|_| self.client.stalled())?
        {
            let data = frame
                .map_err(|error| self.client.transport_error(&error, &operation))?
                .into_data()
                .unwrap_or_default();
            let end = data
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map(|last| self.buffer.len() + last + 1);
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
pub(crate) fn rejection(status: u16, body: &[u8]) -> ClientError {
    ClientError::Rejected {
        operation: operation(),
        problem: Problem::parse(status, body),
        retry_after: None,
    }
}

impl Client {
    pub(crate) async fn open_feed(&self, path: RequestPath) -> Result<FeedResponse<'_>, ClientError> {
        let opening = async {
            let response = self.http.request(self.http_request(Request::get(path))?).await;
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
                client: self,
                body,
                buffer: BytesMut::new(),
            })
        };
        timeout(STALL_TIMEOUT, opening)
            .await
            .map_err(|_| self.stalled())?
    }

    fn stalled(&self) -> ClientError {
        ClientError::TimedOut {
            operation: operation(),
            endpoint: self.base.to_string(),
            timeout: STALL_TIMEOUT,
        }
    }

    pub(crate) async fn store_cursor(
        &self,
        consumer: RequestPath,
        cursor: String,
    ) -> Result<(), ClientError> {
        let request = Request::json(Method::PUT, consumer, &StoredCursor { cursor });
        self.send(request, &|| "store the cursor".to_owned())
            .await
            .map(drop)
    }

    pub(crate) async fn delete_consumer(&self, consumer: RequestPath) -> Result<(), ClientError> {
        self.send(Request::new(Method::DELETE, consumer), &|| {
            "delete the consumer".to_owned()
        })
        .await
        .map(drop)
    }
}
