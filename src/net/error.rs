//! Errors from opening a QUIC endpoint.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use quinn::crypto::rustls::NoInitialCipherSuite;

use super::certificates::CertificateError;

/// An error opening an endpoint.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// A certificate or key is missing, expired or invalid.
    #[error(transparent)]
    Certificates(#[from] CertificateError),
    /// Another process is using the port.
    #[error(
        "UDP {address} is in use by another process: stop it (`ss -lunp` shows it), or set another `quic` address for this node in regions.toml"
    )]
    AddressInUse { address: SocketAddr },
    /// Binding failed, for example because the address is not local or the port is privileged.
    #[error("cannot listen on UDP {address}: {}, or change this node's address in regions.toml", listen_advice(.source))]
    Listen { address: SocketAddr, source: io::Error },
    /// The keep-alive interval and the idle timeout are incompatible.
    #[error(
        "a keep-alive interval of {keep_alive_interval:?} is incompatible with an idle timeout \
         of {idle_timeout:?}: it must be greater than zero and less than half of the timeout"
    )]
    Timeouts {
        keep_alive_interval: Duration,
        idle_timeout: Duration,
    },
    /// The TLS library rejected the certificates even though they passed Atoll's own checks.
    #[error("the TLS library does not accept this node's certificates")]
    Tls(#[from] rustls::Error),
    /// The TLS library does not provide QUIC's initial cipher suite.
    #[error("the TLS library does not support QUIC")]
    Ciphers(#[from] NoInitialCipherSuite),
    /// Called outside of a tokio runtime.
    #[error("an endpoint needs a running tokio runtime")]
    NoRuntime,
}

/// Returns the remedy for an error from binding a socket.
pub fn listen_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrInUse => "stop the process that uses the port (`ss -ltunp` shows it)",
        io::ErrorKind::PermissionDenied => "grant CAP_NET_BIND_SERVICE to use a port below 1024",
        io::ErrorKind::AddrNotAvailable => {
            "this machine does not have that address: behind NAT or in a container, listen on 0.0.0.0 \
             (`http_listen`, `s3_listen`, `quic_listen`) and only advertise the public address"
        }
        _ => "check the host name and the network configuration",
    }
}
