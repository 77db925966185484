//! Requests to the native and S3 APIs, and their results.

use std::fmt;
use std::time::Duration;

use atoll_api::internals::Encrypted;
use atoll_api::s3::S3Port;
use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::{Method, Request, Response, header};
use bytes::Bytes;
use serde_json::Value;

use super::Outcome;
use crate::world::CallResult;
use crate::world::site::Site;

/// Default request timeout, which exceeds the server's timeout.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum length of a response body in a message.
const BODY_BYTES_SHOWN: usize = 900;

/// The destination of a request.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// A random live region, chosen again for each attempt.
    Any,
    /// A listed node of the region.
    Region(RegionId),
    Node(Site),
}

impl From<RegionId> for Target {
    fn from(region: RegionId) -> Self {
        Self::Region(region)
    }
}

impl From<Site> for Target {
    fn from(site: Site) -> Self {
        Self::Node(site)
    }
}

/// A request that can be sent repeatedly.
#[derive(Debug, Clone)]
pub struct Call {
    pub method: Method,
    /// The encoded path and query.
    pub path: String,
    pub headers: Vec<(String, String)>,
    pub body: Bytes,
    pub is_s3: bool,
    pub timeout: Duration,
}

impl Call {
    /// Creates a request to the native API.
    pub fn new(method: Method, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
            is_s3: false,
            timeout: TIMEOUT,
        }
    }

    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    pub fn put(path: impl Into<String>) -> Self {
        Self::new(Method::PUT, path)
    }

    pub fn post(path: impl Into<String>) -> Self {
        Self::new(Method::POST, path)
    }

    pub fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path)
    }

    /// Directs the request to the S3 port.
    pub fn s3(mut self) -> Self {
        self.is_s3 = true;
        self
    }

    pub fn header(mut self, name: &str, value: impl fmt::Display) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    pub fn body(mut self, body: impl Into<Bytes>) -> Self {
        self.body = body.into();
        self
    }

    pub fn json(self, body: &Value) -> Self {
        self.header("content-type", "application/json")
            .body(body.to_string())
    }

    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub(super) fn request(&self) -> Request<Body> {
        let mut request = Request::builder()
            .method(self.method.clone())
            .uri(self.path.as_str());
        if self.is_s3 {
            request = request
                .extension(S3Port)
                .extension(Encrypted)
                .header(header::HOST, "atoll");
        }
        if !self.body.is_empty() {
            request = request.header(header::CONTENT_LENGTH, self.body.len());
        }
        for (name, value) in &self.headers {
            request = request.header(name.as_str(), value.as_str());
        }
        request
            .body(Body::from(self.body.clone()))
            .expect("activities encode their paths and headers")
    }
}

/// The result of a request. It is displayed with the request, the status and the body.
#[derive(Debug)]
pub struct Reply {
    /// The method, path and destination of the request.
    pub request: String,
    pub result: CallResult,
}

impl Reply {
    pub fn response(&self) -> Option<&Response<Bytes>> {
        match &self.result {
            CallResult::Responded(response) => Some(response),
            CallResult::NotDelivered | CallResult::Lost => None,
        }
    }

    /// Returns the status code, or `None` if there was no response.
    pub fn status(&self) -> Option<u16> {
        self.response().map(|response| response.status().as_u16())
    }

    pub fn is_success(&self) -> bool {
        matches!(self.status(), Some(200..=299))
    }

    /// Returns the reply if it is a success, and its description otherwise.
    pub fn success(self) -> Result<Self, String> {
        if self.is_success() {
            Ok(self)
        } else {
            Err(self.to_string())
        }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.response()?.headers().get(name)?.to_str().ok()
    }

    /// Returns the body, which is empty if there was no response.
    pub fn body(&self) -> Bytes {
        self.response()
            .map(|response| response.body().clone())
            .unwrap_or_default()
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body()).into_owned()
    }

    /// Parses the body. Returns `Value::Null` if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body()).unwrap_or_default()
    }

    /// Returns the content of every XML element named `tag`.
    pub fn xml(&self, tag: &str) -> Vec<String> {
        let text = self.text();
        let start = format!("<{tag}>");
        let end = format!("</{tag}>");
        let elements = text.split(start.as_str()).skip(1);
        elements
            .filter_map(|rest| Some(rest.split_once(end.as_str())?.0.to_owned()))
            .collect()
    }

    /// Interprets the reply as the result of a write.
    pub fn outcome(&self) -> Outcome {
        match self.status() {
            Some(200..=299) => Outcome::Acknowledged,
            Some(400..=499) => Outcome::Rejected,
            Some(_) if self.json()["committed_locally"].as_bool() == Some(false) => Outcome::Rejected,
            None if matches!(self.result, CallResult::NotDelivered) => Outcome::Rejected,
            _ => Outcome::Unknown,
        }
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(status) = self.status() else {
            return write!(f, "{}: {:?}", self.request, self.result);
        };
        let body = self.body();
        let shown = String::from_utf8_lossy(&body[..body.len().min(BODY_BYTES_SHOWN)]);
        write!(
            f,
            "{}: {status} {}",
            self.request,
            shown.replace(char::is_control, " ")
        )
    }
}
