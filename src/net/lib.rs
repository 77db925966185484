//! Network transport. Implements [`atoll_runtime::env::link`] with QUIC and mutual TLS between nodes, and
//! provides [`https`] for clients.
//!
//! [`certificates`] creates and loads the cluster's CA and node certificates, [`tls`] builds TLS
//! configurations from them, and [`QuicNetwork`] dials and accepts connections.
//!
//! A peer is authenticated solely by its certificate, which must be unexpired, be issued by a
//! trusted CA, and name this cluster and, when dialing, the intended node. Higher layers check the
//! peer's region, partition count and protocol in the first frames.
//!
//! Frames are opaque to this module.

pub mod cap;
pub mod certificates;
pub mod https;
pub mod tls;

mod accept;
mod config;
mod congestion;
mod connection;
mod dial;
mod error;
mod link;
mod permits;
mod quic;
pub mod reasons;
mod rejections;
mod reorder;
mod send_buffer;
mod socket;
mod stream;
mod trust;

pub use config::QuicConfig;
pub use error::BindError;
pub use quic::QuicNetwork;
pub use rejections::HandshakeRejection;

#[cfg(test)]
mod handshake_test;
#[cfg(test)]
mod quic_test;
#[cfg(any(test, feature = "testing"))]
pub mod test_network;
#[cfg(test)]
mod trust_test;
