//! Typed clients for a node's HTTP API ([`data`] and [`cluster`]) and a subset of S3 ([`s3`]).
//!
//! Each call sends one request and never retries implicitly. Only `load` and `export` retry,
//! and only idempotent requests. Response bodies are limited in size, and every failure becomes a
//! [`ClientError`] that names the operation.

pub(crate) mod cluster;
pub(crate) mod credentials;
mod data;
mod departures;
mod erasures;
mod error;
pub(crate) mod feed;
pub(crate) mod options;
mod outgoing;
mod path;
mod problem;
pub(crate) mod s3;
pub(crate) mod types;

use std::error::Error;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, IntoHeaderName, RETRY_AFTER};
use hyper::{Method, StatusCode, Uri};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cli::endpoints::BaseUrl;
use crate::cli::limits;
use crate::transport::https::{ConnectError, HttpClient, http_client};

pub(crate) use error::ClientError;
use error::root_reason;
use options::{Consistency, RequestOptions};
use outgoing::Outgoing;
pub(crate) use path::{DotSegment, RequestPath};
use problem::Problem;

/// A client for one node. Cheap to clone; clones share connections.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    http: HttpClient<Outgoing>,
    /// Headers sent with every request.
    headers: HeaderMap,
    base: BaseUrl,
    timeout: Duration,
}

pub(crate) struct Request {
    method: Method,
    path: RequestPath,
    headers: HeaderMap,
    body: Bytes,
    /// Progress counter for the request and response body bytes transferred.
    transferred: Option<Arc<AtomicU64>>,
    /// Overrides the client's timeout.
    timeout: Option<Duration>,
}

impl Request {
    /// Overrides the time for which the client waits for the response.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    pub(crate) fn new(method: Method, path: RequestPath) -> Self {
        Self {
            method,
            path,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            transferred: None,
            timeout: None,
        }
    }

    pub(crate) fn get(path: RequestPath) -> Self {
        Self::new(Method::GET, path)
    }

    pub(crate) fn json(method: Method, path: RequestPath, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body)
            .expect("requests are plain structs with string keys and always serialize");
        let mut request = Self::new(method, path);
        request.headers.insert(
            hyper::header::CONTENT_TYPE,
            HeaderValue::from_static("application/json"),
        );
        request.body = body.into();
        request
    }

    /// Sets a header unless `text` is `None`.
    fn set_header(
        &mut self,
        name: impl IntoHeaderName + Display,
        text: Option<&str>,
    ) -> Result<(), ClientError> {
        insert_header(&mut self.headers, name, text)
    }
}

struct BufferedResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl BufferedResponse {
    /// Returns a header as text, or `None` if it is missing or not ASCII.
    fn header(&self, name: &str) -> Option<String> {
        Some(self.headers.get(name)?.to_str().ok()?.to_owned())
    }
}

/// A response in two forms: untyped JSON for `--json` output, and the parsed value.
pub(crate) type WithRawJson<T> = (serde_json::Value, T);

/// Lazily describes an operation for error messages.
type DescribeOperation<'a> = &'a (dyn Fn() -> String + Sync);

impl Client {
    /// Creates a client for one node. Connects on first use.
    pub(crate) fn new(base: BaseUrl, options: &RequestOptions) -> Result<Self, ClientError> {
        let node_timeout = Duration::from_millis(options.timeout_ms);
        Self::with_timeout(base, options, node_timeout.saturating_add(limits::TIMEOUT_GRACE))
    }

    /// Like [`Client::new`], but times out after `timeout` regardless of the server-side deadline.
    pub(crate) fn with_timeout(
        base: BaseUrl,
        options: &RequestOptions,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let key = credentials::key_to_send(std::slice::from_ref(&base), options)?;
        let mut client = Self::without_key(base, options, timeout)?;
        if let Some(key) = key {
            let value = HeaderValue::from_str(&key.authorization());
            let mut value = value.expect("a key has only visible ASCII");
            // Keeps the key out of debug output.
            value.set_sensitive(true);
            client.headers.insert(AUTHORIZATION, value);
        }
        Ok(client)
    }

    /// Creates a client that sends no `Authorization` header.
    pub(crate) fn without_key(
        base: BaseUrl,
        options: &RequestOptions,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        Ok(Self {
            http: http_client(credentials::tls_for(&base, options)?, limits::CONNECT_TIMEOUT),
            headers: default_headers(options)?,
            base,
            timeout,
        })
    }

    /// Checks that the endpoint is reachable, so that a wrong address is detected before a command
    /// starts its work. Any HTTP response counts as success, except an `invalid_request` error.
    pub(crate) async fn probe(&self) -> Result<(), ClientError> {
        let request = Request::get(RequestPath::new("/health/live"));
        match self
            .send(request, &|| "check whether the node is live".to_owned())
            .await
        {
            Ok(_) => Ok(()),
            Err(ClientError::Rejected { problem, .. }) if problem.code != "invalid_request" => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sends a request and returns the response regardless of its status.
    async fn exchange(
        &self,
        request: Request,
        operation: DescribeOperation<'_>,
    ) -> Result<BufferedResponse, ClientError> {
        let (transferred, timeout) = (
            request.transferred.clone(),
            request.timeout.unwrap_or(self.timeout),
        );
        let http_request = self.http_request(request)?;
        let round_trip = async {
            let result = self.http.request(http_request).await;
            let response = result.map_err(|error| self.transport_error(&error, operation))?;
            let (head, body) = response.into_parts();
            Ok::<_, ClientError>(BufferedResponse {
                status: head.status,
                headers: head.headers,
                body: self.read_body(body, transferred.as_deref(), operation).await?,
            })
        };
        let timed_out = || ClientError::TimedOut {
            operation: operation(),
            endpoint: self.base.to_string(),
            timeout,
        };
        let outcome = tokio::time::timeout(timeout, round_trip).await;
        outcome.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Sends a request; an error status becomes [`ClientError::Rejected`].
    async fn send(
        &self,
        request: Request,
        operation: DescribeOperation<'_>,
    ) -> Result<BufferedResponse, ClientError> {
        let response = self.exchange(request, operation).await?;
        // 300 carries the siblings of a register and is not an error.
        if response.status.is_success() || response.status == StatusCode::MULTIPLE_CHOICES {
            return Ok(response);
        }
        Err(ClientError::Rejected {
            operation: operation(),
            problem: Problem::parse(response.status.as_u16(), &response.body),
            retry_after: retry_after(&response.headers),
        })
    }

    /// Sends a request and parses the JSON response.
    pub(crate) async fn send_json<T: DeserializeOwned>(
        &self,
        request: Request,
        operation: &str,
    ) -> Result<T, ClientError> {
        let operation = || operation.to_owned();
        let response = self.send(request, &operation).await?;
        self.parse(&response.body, &operation)
    }

    /// Sends a request without a body and returns the JSON response in both untyped and parsed
    /// form.
    async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: RequestPath,
        operation: &str,
    ) -> Result<WithRawJson<T>, ClientError> {
        let operation = || operation.to_owned();
        let response = self.send(Request::new(method, path), &operation).await?;
        self.parse_with_raw(&response.body, &operation)
    }

    fn parse_with_raw<T: DeserializeOwned>(
        &self,
        body: &[u8],
        operation: DescribeOperation<'_>,
    ) -> Result<WithRawJson<T>, ClientError> {
        Ok((self.parse(body, operation)?, self.parse(body, operation)?))
    }

    fn parse<T: DeserializeOwned>(
        &self,
        body: &[u8],
        operation: DescribeOperation<'_>,
    ) -> Result<T, ClientError> {
        serde_json::from_slice(body).map_err(|error| self.invalid_response(error.to_string(), operation))
    }

    async fn read_body(
        &self,
        mut body: Incoming,
        transferred: Option<&AtomicU64>,
        operation: DescribeOperation<'_>,
    ) -> Result<Bytes, ClientError> {
        let mut buffer = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| self.transport_error(&error, operation))?;
            let chunk = frame.into_data().unwrap_or_default();
            if buffer.len() + chunk.len() > limits::RESPONSE_BYTES_MAX {
                let detail = format!("the body is larger than {} bytes", limits::RESPONSE_BYTES_MAX);
                return Err(self.invalid_response(detail, operation));
            }
            if let Some(transferred) = transferred {
                transferred.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            }
            buffer.extend_from_slice(&chunk);
        }
        Ok(buffer.freeze())
    }

    fn http_request(&self, request: Request) -> Result<hyper::Request<Outgoing>, ClientError> {
        let url = format!("{}{}", self.base, request.path);
        let parsed = url
            .parse::<Uri>()
            .map_err(|error| ClientError::Setup(format!("{url}: {error}")))?;
        let mut http_request = hyper::Request::new(Outgoing {
            remaining: request.body,
            transferred: request.transferred,
        });
        *http_request.method_mut() = request.method;
        *http_request.uri_mut() = parsed;
        *http_request.headers_mut() = self.headers.clone();
        http_request.headers_mut().extend(request.headers);
        Ok(http_request)
    }

    fn invalid_response(&self, detail: String, operation: DescribeOperation<'_>) -> ClientError {
        ClientError::InvalidResponse {
            operation: operation(),
            endpoint: self.base.to_string(),
            detail,
        }
    }

    fn transport_error(
        &self,
        error: &(dyn Error + 'static),
        operation: DescribeOperation<'_>,
    ) -> ClientError {
        let (endpoint, reason) = (self.base.to_string(), root_reason(error));
        let connect_error = error
            .source()
            .and_then(|source| source.downcast_ref::<ConnectError>());
        match connect_error {
            None => ClientError::ConnectionLost {
                operation: operation(),
                endpoint,
                reason,
            },
            Some(ConnectError::TimedOut(_) | ConnectError::Unreachable(_)) => {
                ClientError::Unreachable { endpoint, reason }
            }
            Some(ConnectError::NoTls | ConnectError::CaUsedAsLeaf | ConnectError::Handshake(_)) => {
                ClientError::Untrusted { endpoint, reason }
            }
            Some(ConnectError::UnknownCa) => ClientError::Untrusted {
                endpoint,
                reason: format!("{reason}; specify the CA certificate with --ca FILE or ATOLL_CA"),
            },
        }
    }
}

/// Maps a `not_found` error to `None`.
fn absent_as_none<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

fn default_headers(options: &RequestOptions) -> Result<HeaderMap, ClientError> {
    let mut headers = HeaderMap::new();
    let mut insert = |name: &'static str, text: Option<&str>| insert_header(&mut headers, name, text);
    insert(
        "user-agent",
        Some(concat!("atoll-cli/", env!("CARGO_PKG_VERSION"))),
    )?;
    insert("atoll-timeout-ms", Some(&options.timeout_ms.to_string()))?;
    insert("atoll-consistency", options.consistency.map(Consistency::as_str))?;
    insert("atoll-session", options.session.as_deref())?;
    Ok(headers)
}

fn insert_header(
    headers: &mut HeaderMap,
    name: impl IntoHeaderName + Display,
    text: Option<&str>,
) -> Result<(), ClientError> {
    let Some(text) = text else { return Ok(()) };
    let value = HeaderValue::from_str(text)
        .map_err(|_| ClientError::Setup(format!("{text:?} cannot be the value of header {name}")))?;
    headers.insert(name, value);
    Ok(())
}

/// Parses `Retry-After` as seconds. Ignores the date form, which nodes never send.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let seconds = headers.get(RETRY_AFTER)?.to_str().ok()?.trim().parse().ok()?;
    Some(Duration::from_secs(seconds))
}
