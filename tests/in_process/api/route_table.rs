//! Enumerates the routes of both APIs, for tests that must cover every endpoint.

use atoll_api::endpoints::Endpoint;
use atoll_api::internals::Reveals;
use atoll_api::routes;
use atoll_api::s3::table::{self, S3Operation};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};

use crate::api::access::AuthServer;
use crate::harness::api_client::{self, Headers, TestResponse};
use crate::harness::s3_client;

/// An endpoint of the native API or an operation on the S3 port.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Native(&'static Endpoint),
    S3(&'static S3Operation),
}

impl Route {
    pub(crate) fn all() -> Vec<Self> {
        routes::all()
            .map(Self::Native)
            .chain(table::all().map(Self::S3))
            .collect()
    }

    pub(crate) fn name(self) -> String {
        match self {
            Self::Native(endpoint) => format!("{} {}", endpoint.verb.name(), endpoint.path),
            Self::S3(operation) => operation.name.to_owned(),
        }
    }

    pub(crate) fn reveals(self) -> Reveals {
        match self {
            Self::Native(endpoint) => endpoint.reveals,
            Self::S3(operation) => operation.reveals,
        }
    }

    /// Returns the method and the URI. A parameter without a value is replaced by its name.
    pub(crate) fn target(self, values: &[(&str, &str)]) -> String {
        let mut target = match self {
            Self::Native(_) => self.name(),
            Self::S3(operation) => operation.request.to_owned(),
        };
        for (name, value) in values {
            target = target.replace(&format!("{{{name}}}"), value);
        }
        target.replace(['{', '}'], "")
    }

    /// Sends a request to the route's port. `key` is `ID.SECRET`, or empty for an anonymous client.
    pub(crate) async fn send(
        self,
        node: &AuthServer,
        key: &str,
        target: &str,
        headers: Headers<'_>,
        body: Bytes,
    ) -> TestResponse {
        if matches!(self, Self::S3(_)) {
            return send_s3(node, key, target, headers, body).await;
        }
        let credential = format!("Bearer {key}");
        let mut headers = headers.to_vec();
        if !key.is_empty() {
            headers.push(("authorization", credential.as_str()));
        }
        api_client::send(&node.server.node, target, &headers, body).await
    }
}

/// Sends a request to the S3 port, and signs it unless `key` is empty.
pub(crate) async fn send_s3(
    node: &AuthServer,
    key: &str,
    target: &str,
    headers: Headers<'_>,
    body: Bytes,
) -> TestResponse {
    let node = &node.server.node;
    let Some(key) = key.split_once('.') else {
        return s3_client::send(node, target, headers, body).await;
    };
    let hash = HEXLOWER.encode(digest(&SHA256, &body).as_ref());
    s3_client::send_signed(node, key, &canonical(target), headers, (hash.as_str(), body)).await
}

/// Sorts the query and adds `=` to parameters without a value, as signatures require.
fn canonical(target: &str) -> String {
    let Some((path, query)) = target.split_once('?') else {
        return target.to_owned();
    };
    let mut pairs: Vec<_> = query
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
        .collect();
    pairs.sort_unstable();
    let pairs: Vec<_> = pairs
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    format!("{path}?{}", pairs.join("&"))
}
