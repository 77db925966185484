//! Typed clients for a node's HTTP API ([`data`] and [`cluster`]), the WAN relay (`wan`) and a
//! subset of S3 ([`s3`]).
//!
//! Each call sends one request and never retries implicitly. Only `load` retries, and only
//! idempotent writes. Response bodies are limited in size, and every failure becomes a
//! [`ClientError`] that names the operation.

pub(crate) mod cluster;
mod data;
mod error;
mod outgoing;
mod path;
mod problem;
pub(crate) mod s3;
pub(crate) mod types;
mod wan;

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use hyper::{Method, StatusCode, Uri};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cli::connection::RequestOptions;
use crate::cli::endpoints::BaseUrl;
use crate::cli::{credentials, limits};
use crate::transport::https::{ConnectError, HttpClient, http_client};

pub(crate) use error::ClientError;
use error::root_reason;
use outgoing::Outgoing;
use path::RequestPath;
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

struct Request {
    method: Method,
    path: RequestPath,
    headers: HeaderMap,
    body: Bytes,
    /// Progress counter for the request and response body bytes transferred.
    passed: Option<Arc<AtomicU64>>,
    /// Overrides the client's timeout.
    timeout: Option<Duration>,
}

impl Request {
    fn new(method: Method, path: RequestPath) -> Self {
        Self {
            method,
            path,
            headers: HeaderMap::new(),
            body: Bytes::new(),
            passed: None,
            timeout: None,
        }
    }

    fn json(method: Method, path: RequestPath, body: &impl Serialize) -> Self {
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
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: Bytes,
}

impl Answer {
    /// Returns a header as text, or `None` if it is missing or not ASCII.
    fn header(&self, name: &str) -> Option<String> {
        Some(self.headers.get(name)?.to_str().ok()?.to_owned())
    }
}

/// A response as untyped JSON, for `--json`, along with its parsed form.
pub(crate) type Said<T> = (serde_json::Value, T);

/// Lazily describes an operation for error messages.
type What<'a> = &'a (dyn Fn() -> String + Sync);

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

    /// Checks that the endpoint responds to requests, to detect a wrong address before work starts.
    /// Error responses other than `invalid_request` count as success.
    pub(crate) async fn probe(&self) -> Result<(), ClientError> {
        let request = Request::new(Method::GET, RequestPath::new("/health/live"));
        match self
            .send(request, &|| "check whether the node is live".to_owned())
            .await
        {
            Ok(_) => Ok(()),
            Err(ClientError::Refused { problem, .. }) if problem.code != "invalid_request" => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sends a request and returns the response regardless of its status.
    async fn exchange(&self, request: Request, what: What<'_>) -> Result<Answer, ClientError> {
        let url = format!("{}{}", self.base, request.path);
        let parsed = url.parse::<Uri>();
        let parsed = parsed.map_err(|error| ClientError::Setup(format!("{url}: {error}")))?;
        let (passed, timeout) = (request.passed, request.timeout.unwrap_or(self.timeout));
        let mut sent = hyper::Request::new(Outgoing::new(request.body, passed.clone()));
        *sent.method_mut() = request.method;
        *sent.uri_mut() = parsed;
        *sent.headers_mut() = self.headers.clone();
        sent.headers_mut().extend(request.headers);
        let exchanging = async {
            let answered = self.http.request(sent).await;
            let response = answered.map_err(|error| self.transport_error(&error, what))?;
            let (head, body) = response.into_parts();
            Ok::<_, ClientError>(Answer {
                status: head.status,
                headers: head.headers,
                body: self.read_body(body, passed.as_deref(), what).await?,
            })
        };
        let timed_out = || ClientError::TimedOut {
            what: what(),
            endpoint: self.base.to_string(),
            timeout,
        };
        let exchanged = tokio::time::timeout(timeout, exchanging).await;
        exchanged.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Sends a request; an error status becomes [`ClientError::Refused`].
    async fn send(&self, request: Request, what: What<'_>) -> Result<Answer, ClientError> {
        let answer = self.exchange(request, what).await?;
        // 300 carries the siblings of a register and is not an error.
        if answer.status.is_success() || answer.status == StatusCode::MULTIPLE_CHOICES {
            return Ok(answer);
        }
        Err(ClientError::Refused {
            what: what(),
            problem: Problem::parse(answer.status.as_u16(), &answer.body),
            retry_after: retry_after(&answer.headers),
        })
    }

    /// Sends a request and parses the JSON response.
    async fn send_json<T: DeserializeOwned>(
        &self,
        request: Request,
        what: What<'_>,
    ) -> Result<T, ClientError> {
        let answer = self.send(request, what).await?;
        self.parse(&answer.body, what)
    }

    /// Sends a request without a body and returns the JSON response in both untyped and parsed
    /// form.
    async fn ask<T: DeserializeOwned>(
        &self,
        method: Method,
        path: RequestPath,
        what: &str,
    ) -> Result<Said<T>, ClientError> {
        let what = || what.to_owned();
        let answer = self.send(Request::new(method, path), &what).await?;
        self.parse_said(&answer.body, &what)
    }

    fn parse_said<T: DeserializeOwned>(&self, body: &[u8], what: What<'_>) -> Result<Said<T>, ClientError> {
        Ok((self.parse(body, what)?, self.parse(body, what)?))
    }

    fn parse<T: DeserializeOwned>(&self, body: &[u8], what: What<'_>) -> Result<T, ClientError> {
        serde_json::from_slice(body).map_err(|error| self.contract_error(error.to_string(), what))
    }

    async fn read_body(
        &self,
        mut body: Incoming,
        passed: Option<&AtomicU64>,
        what: What<'_>,
    ) -> Result<Bytes, ClientError> {
        let mut read = BytesMut::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(|error| self.transport_error(&error, what))?;
            let chunk = frame.into_data().unwrap_or_default();
            if read.len() + chunk.len() > limits::ANSWER_BYTES_MAX {
                let detail = format!("the body is larger than {} bytes", limits::ANSWER_BYTES_MAX);
                return Err(self.contract_error(detail, what));
            }
            if let Some(passed) = passed {
                passed.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            }
            read.extend_from_slice(&chunk);
        }
        Ok(read.freeze())
    }

    fn contract_error(&self, detail: String, what: What<'_>) -> ClientError {
        ClientError::Contract {
            what: what(),
            endpoint: self.base.to_string(),
            detail,
        }
    }

    fn transport_error(&self, error: &(dyn Error + 'static), what: What<'_>) -> ClientError {
        let (endpoint, reason) = (self.base.to_string(), root_reason(error));
        let no_connection = error
            .source()
            .and_then(|source| source.downcast_ref::<ConnectError>());
        match no_connection {
            None => ClientError::Lost {
                what: what(),
                endpoint,
                reason,
            },
            Some(ConnectError::TimedOut(_) | ConnectError::Unreachable(_)) => {
                ClientError::Unreachable { endpoint, reason }
            }
            Some(ConnectError::NoTls | ConnectError::Authority | ConnectError::Handshake(_)) => {
                ClientError::Untrusted { endpoint, reason }
            }
            Some(ConnectError::UnknownAuthority) => ClientError::Untrusted {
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
    let mut insert = |name: &'static str, text: &str| {
        let value = HeaderValue::from_str(text)
            .map_err(|_| ClientError::Setup(format!("{text:?} cannot be the value of header {name}")))?;
        headers.insert(HeaderName::from_static(name), value);
        Ok::<(), ClientError>(())
    };
    insert("user-agent", concat!("atoll-cli/", env!("CARGO_PKG_VERSION")))?;
    insert("atoll-timeout-ms", &options.timeout_ms.to_string())?;
    if let Some(level) = options.consistency {
        insert("atoll-consistency", level.as_str())?;
    }
    if let Some(session) = &options.session {
        insert("atoll-session", session)?;
    }
    Ok(headers)
}

fn insert_header(headers: &mut HeaderMap, name: HeaderName, text: Option<&str>) -> Result<(), ClientError> {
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
