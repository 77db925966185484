//! HTTP requests and responses that one node relays to another for `Atoll-Target` (decision 0076),
//! or proxies to a placement (decision 0085).

use std::net::IpAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::cluster::placement::PlacementName;
use crate::model::security::Principal;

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

/// The result of a [`PeerRequest::Relay`](crate::format::requests::PeerRequest::Relay).
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayOutcome {
    /// An encoded [`RelayedResponse`], encrypted with the same key as the request.
    Response(Bytes),
    /// The target could not decrypt or decode the request, and did not execute it.
    KeyMismatch,
    /// The target is starting or shutting down, and did not execute the request.
    NotServing,
    /// The target has no capacity for another proxied request of this client.
    Overloaded,
}

/// A request for a placement that the sender's region does not serve. From feature level 3, also an
/// `Atoll-Target` request, which has the internal header `:target` (decision 0126).
///
/// The receiver responds with a [`RelayOutcome`], in which an empty response means that the request
/// was accepted. Both ends then exchange encrypted [`ProxyFrame`]s.
#[derive(Serialize, Deserialize)]
pub struct ProxiedRequest {
    /// The engine that executes the request. `None` for a copy into a global bucket.
    pub engine: Option<PlacementName>,
    pub request: RelayedRequest,
    /// Used only for admission control. The receiver authenticates the request again.
    pub principal: Principal,
    pub is_s3_port: bool,
    /// Whether the body follows in frames instead of being part of `request`.
    pub is_streamed: bool,
    /// Declared length of the body.
    pub length: Option<u64>,
    /// The key that encrypts the frames. `None` between nodes without `auth.key`.
    pub stream_key: Option<[u8; 32]>,
}

/// The head of the response to a [`ProxiedRequest`].
#[derive(Serialize, Deserialize)]
pub struct ProxiedResponse {
    pub status: u16,
    pub headers: RelayedHeaders,
    /// Length of the body, if known.
    pub length: Option<u64>,
    /// Whether the body is a change feed.
    pub is_open_ended: bool,
}

/// A frame on the stream of a [`ProxiedRequest`].
#[derive(Serialize, Deserialize)]
pub enum ProxyFrame {
    /// Allows the receiver to send this many more bytes.
    Credit(u32),
    Response(ProxiedResponse),
    Data(Bytes),
    /// Completes the sender's body. A stream that ends without this frame was truncated.
    End,
}
