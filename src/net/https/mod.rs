//! Connections for HTTP clients, with optional TLS. Contains no request handling.
//!
//! The HTTPS certificate is managed in [`super::certificates`] and is independent of the
//! certificates used between nodes.

pub use atoll_client::node::{ClientTls, ConnectError, HttpClient, TrustError, http_client};

#[cfg(test)]
mod https_test;
#[cfg(any(test, feature = "testing"))]
pub mod test_certificate;
