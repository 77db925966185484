//! Extends the `atoll-client` crate with administration ([`data`] and [`cluster`]) and a subset of
//! S3 ([`s3`]).
//!
//! Each call sends one request and never retries implicitly. Only `load` and `export` retry,
//! and only idempotent requests. Response bodies are limited in size, and every failure becomes a
//! [`ClientError`] that names the operation.

pub mod cluster;
pub mod credentials;
mod data;
mod departures;
mod hint;
pub mod options;
pub mod placements;
pub mod s3;
pub mod sso;
pub mod types;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use atoll_client::node::{
    BufferedResponse, DescribeOperation, NodeClient, Problem, insert_header, retry_after,
};
use hyper::Method;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use serde::de::DeserializeOwned;

use crate::endpoints::BaseUrl;
use crate::limits;

pub use atoll_client::ClientError;
pub use atoll_client::node::{DotSegment, Request, RequestPath};
pub use hint::hint;
use options::{Consistency, RequestOptions};

/// A [`NodeClient`] with the command line's credentials and the administrative requests.
#[derive(Debug, Clone)]
pub struct Client {
    node: NodeClient,
    base: BaseUrl,
}

impl Deref for Client {
    type Target = NodeClient;

    fn deref(&self) -> &NodeClient {
        &self.node
    }
}

impl DerefMut for Client {
    fn deref_mut(&mut self) -> &mut NodeClient {
        &mut self.node
    }
}

/// A response in two forms: untyped JSON for `--json` output, and the parsed value.
pub type WithRawJson<T> = (serde_json::Value, T);

impl Client {
    /// Creates a client for one node. Connects on first use.
    pub fn new(base: BaseUrl, options: &RequestOptions) -> Result<Self, ClientError> {
        let node_timeout = Duration::from_millis(options.timeout_ms);
        Self::with_timeout(base, options, node_timeout.saturating_add(limits::TIMEOUT_GRACE))
    }

    /// Like [`Client::new`], but times out after `timeout` regardless of the server-side deadline.
    pub fn with_timeout(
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
        Ok(client.in_placement(options.placement))
    }

    /// Creates a client that sends no `Authorization` header.
    pub fn without_key(
        base: BaseUrl,
        options: &RequestOptions,
        timeout: Duration,
    ) -> Result<Self, ClientError> {
        let tls = credentials::tls_for(&base, options)?;
        let mut node = NodeClient::new(base.to_string(), tls, limits::CONNECT_TIMEOUT, timeout);
        node.headers = default_headers(options)?;
        node.ca_option = "--ca FILE or ATOLL_CA";
        Ok(Self { node, base })
    }

    /// Checks that the endpoint is reachable, so that a wrong address is detected before a command
    /// starts its work. Any HTTP response counts as success, except an `invalid_request` error.
    pub async fn probe(&self) -> Result<(), ClientError> {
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
    insert("atoll-expect-region", options.expect_region.as_deref())?;
    insert("atoll-retry", options.retry_of.as_deref())?;
    Ok(headers)
}
