//! HTTP between nodes: executes a client's request on another node (decision 0126).
//!
//! Each request has its own peer stream. The `client` sends the head, encrypted under `auth.key`.
//! The `server` accepts or rejects the request, and the `channel` then carries the bodies. Both
//! nodes authenticate and authorize the original client.
//!
//! The users of this module choose the node and the admission rules: `relay` for `Atoll-Target`,
//! and `placements` for data that this region does not store.

pub(crate) mod buffered;
pub(crate) mod channel;
pub(crate) mod client;
pub(crate) mod server;

use atoll_auth::RelayCipher;
use atoll_core::format::RelayedHeaders;
use atoll_core::model::cluster::PeerNode;
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;

use crate::state::Security;

/// Internal header that marks an `Atoll-Target` request. Requires feature level 3. The name is
/// invalid in HTTP, so a client cannot supply the header.
pub const TARGET_MARKER: &str = ":target";

/// Request extension that identifies the node that sent the request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RelayedBy(pub(crate) PeerNode);

/// Returns a cipher for each version of `auth.key`. During a rotation, the other node may have only
/// some of these versions.
fn ciphers(security: &Security) -> Vec<RelayCipher<'_>> {
    RelayCipher::all(security.auth_key())
}

/// Returns the encryption context of a request, which prevents a replay to or from another node.
pub fn request_context(from: PeerNode, to: PeerNode) -> Vec<u8> {
    format!("proxied request from {from} to {to}").into_bytes()
}

/// Removes an internal header and returns its value.
pub(crate) fn take_header(headers: &mut RelayedHeaders, name: &str) -> Option<Bytes> {
    let index = headers.iter().position(|(found, _)| found == name)?;
    let (_, value) = headers.remove(index);
    Some(value)
}

fn encode_headers(headers: &HeaderMap) -> RelayedHeaders {
    headers
        .iter()
        .map(|(name, value)| (name.to_string(), Bytes::copy_from_slice(value.as_bytes())))
        .collect()
}

/// Decodes the headers whose names satisfy `keep`. Returns `None` if a header is invalid.
fn decode_headers(pairs: RelayedHeaders, keep: fn(&str) -> bool) -> Option<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (name, value) in pairs {
        let name = HeaderName::try_from(name).ok()?;
        if keep(name.as_str()) {
            headers
                .try_append(name, HeaderValue::from_maybe_shared(value).ok()?)
                .ok()?;
        }
    }
    Some(headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_marker_is_not_an_http_header() {
        let mut headers = vec![(TARGET_MARKER.to_owned(), Bytes::new())];
        assert!(decode_headers(headers.clone(), |_| true).is_none());
        assert!(take_header(&mut headers, TARGET_MARKER).is_some());
        assert!(headers.is_empty());
    }
}
