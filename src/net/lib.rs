//! Network transport: QUIC with mutual TLS between nodes, and TLS for HTTP clients.
//!
//! [`QuicNetwork`] implements the network port of `atoll-runtime`, which the simulation replaces.
//! Frames are opaque to this crate. `atoll-cluster` runs the peer protocol on top of them.
//!
//! # Design
//!
//! A peer is authenticated solely by its certificate, which must be unexpired, be issued by a
//! trusted CA, and name this cluster and, when dialing, the intended node (decision 0011). Higher
//! layers check the peer's region, partition count and protocol in the first frames.
//!
//! # Modules
//!
//! - `quic`, `config`, `socket`: the endpoint.
//! - `dial`, `accept`, `permits`, `rejections`, `reasons`: handshakes and their failures.
//! - `connection`, `link`, `stream`, `reorder`: connections and framing.
//! - `cap`, `send_buffer`, `congestion`: bandwidth and priorities (decisions 0108 and 0113).
//! - `certificates`, `tls`, `trust`: issuing, loading and reloading certificates (decision 0026).
//! - `https`: connections for HTTP clients.
//! - `join`: the requests of nodes that have no certificate yet (decision 0139).
//!
//! # Invariants
//!
//! - A dial succeeds only after both sides have verified the other side's certificate.
//! - Revoking a certificate or removing its CA closes its connections. Expiry does not.
//! - Sending and receiving frames is cancel safe.
//!
//! # Making changes
//!
//! - **A QUIC parameter:** set it in `config.rs`.
//! - **Congestion control:** edit `congestion/window.rs`, and extend `congestion/window_test.rs`.
//! - **A certificate check:** edit `certificates/load.rs` for local files, and `trust.rs` for peers.

mod cap;
pub mod certificates;
pub mod https;
#[doc(hidden)]
pub mod internals;
pub mod join;
mod tls;

mod accept;
mod config;
mod congestion;
mod connection;
mod dial;
mod error;
mod link;
mod permits;
mod quic;
mod reasons;
mod rejections;
mod reorder;
mod send_buffer;
mod socket;
mod stream;
mod trust;

pub use cap::{Cap, Caps};
pub use config::QuicConfig;
pub use error::{BindError, listen_advice};
pub use quic::QuicNetwork;
pub use trust::REVOKED;

#[cfg(test)]
mod handshake_test;
#[cfg(test)]
mod quic_test;
#[cfg(any(test, feature = "testing"))]
pub mod test_network;
#[cfg(test)]
mod trust_test;
