//! HTTP requests and responses that one node relays to another for `Atoll-Target` (decision 0076).

use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// HTTP headers as name-value pairs.
pub type RelayedHeaders = Vec<(String, Bytes)>;

/// A client's HTTP request. Does not implement `Debug`, because the headers contain credentials.
#[derive(Serialize, Deserialize)]
pub struct RelayedRequest {
    pub method: String,
    /// Raw path and query.
    pub uri: String,
    pub headers: RelayedHeaders,
    pub body: Bytes,
    /// Address of the client, resolved through trusted proxies.
    pub address: Option<IpAddr>,
    /// Whether the client connected over TLS.
    pub is_encrypted: bool,
}

/// The target's HTTP response.
#[derive(Serialize, Deserialize)]
pub struct RelayedResponse {
    pub status: u16,
    pub headers: RelayedHeaders,
    pub body: Bytes,
}

/// The result of a [`PeerRequest::Relay`](crate::wire::requests::PeerRequest::Relay).
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayOutcome {
    /// An encoded [`RelayedResponse`], encrypted with the same key as the request.
    Response(Bytes),
    /// The target could not decrypt or decode the request, and did not execute it.
    KeyMismatch,
    /// The target is starting or shutting down, and did not execute the request.
    NotServing,
}
