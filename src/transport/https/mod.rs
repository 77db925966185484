//! Connections for HTTP clients and servers, with optional TLS. Contains no request handling.
//!
//! The HTTPS certificate is managed in [`super::certificates`] and is independent of the
//! certificates used between nodes.

mod client;
mod stream;

pub use client::{ClientTls, ConnectError, HttpClient, TrustError, http_client};
pub use stream::HttpStream;

#[cfg(test)]
mod https_test;
#[cfg(test)]
pub(crate) mod test_certificate;
