//! Extends the `atoll-client` crate with the command line's credentials and a subset of S3 ([`s3`]).
//!
//! Each call sends one request and never retries implicitly. Only `load` and `export` retry,
//! and only idempotent requests. Response bodies are limited in size, and every failure becomes a
//! [`ClientError`] that names the operation.

pub(crate) mod credentials;
mod hint;
pub(crate) mod options;
pub(crate) mod s3;
pub(crate) mod sso;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use atoll_client::admin::placements::ATOLL_PLACEMENT;
use atoll_client::node::{
    BufferedResponse, DescribeOperation, NodeClient, Problem, insert_header, retry_after,
};
use atoll_core::model::cluster::placement::{GLOBAL, PlacementName};
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};

use crate::endpoints::BaseUrl;
use crate::limits;

pub(crate) use atoll_client::ClientError;
pub(crate) use atoll_client::admin::WithRawJson;
pub(crate) use atoll_client::node::{DotSegment, Request, RequestPath};
pub(crate) use hint::hint;
use options::{Consistency, RequestOptions};

const ATOLL_TARGET: &str = "atoll-target";

/// A [`NodeClient`] with the command line's credentials.
#[derive(Debug, Clone)]
pub(crate) struct Client {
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
            // The secret of an imported key may contain non-ASCII text, which `from_str` rejects.
            let mut value = HeaderValue::from_bytes(key.authorization().as_bytes())
                .expect("a key has no control characters");
            // Keeps the key out of debug output.
            value.set_sensitive(true);
            client.headers.insert(AUTHORIZATION, value);
        }
        Ok(client.in_placement(options.placement.as_ref().map(PlacementName::as_str)))
    }

    /// Creates a client that sends no `Authorization` header.
    pub(crate) fn without_key(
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

    /// Returns a client whose cluster requests apply to a placement, or to the global data.
    pub(crate) fn in_placement(&self, placement: Option<&str>) -> Self {
        let mut client = self.clone();
        client.headers.remove(ATOLL_PLACEMENT);
        if let Some(name) = placement.filter(|name| *name != GLOBAL) {
            let escaped = name.escape_default().to_string();
            let value = escaped.parse().expect("escaped text has only printable ASCII");
            client.headers.insert(ATOLL_PLACEMENT, value);
        }
        client
    }

    /// Returns a client whose requests the endpoint relays to `target`: `REGION` or `REGION/NODE`.
    pub(crate) fn via(&self, target: &str) -> Self {
        let mut client = self.clone();
        if let Ok(value) = target.parse() {
            client.headers.insert(ATOLL_TARGET, value);
        }
        client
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_may_contain_non_ascii_text() {
        let options = RequestOptions {
            key: options::BearerKey::parse("john.sécret-key"),
            ..RequestOptions::for_test()
        };
        let client = Client::new("127.0.0.1:1".parse().unwrap(), &options).unwrap();
        assert_eq!(client.headers[AUTHORIZATION], "Bearer john.sécret-key".as_bytes());
    }
}
