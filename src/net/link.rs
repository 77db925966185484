//! The handle through which streams and certificate reloads close a QUIC connection.

use std::sync::OnceLock;

use atoll_runtime::env::{CloseCode, LinkError};
use quinn::{ConnectionError, VarInt};

use super::reasons::{link_error, truncate_reason};
use super::send_buffer::SendBuffer;

/// Size of the IP and UDP headers of a datagram.
const IPV4_HEADER_BYTES: u64 = 28;
const IPV6_HEADER_BYTES: u64 = 48;

/// A QUIC connection and, if this node closed it, the reason. Streams share this handle so that
/// they can close the connection on a protocol violation.
pub(super) struct QuicLink {
    pub(super) connection: quinn::Connection,
    pub(super) send_buffer: SendBuffer,
    /// The reason this node closed the connection. Set by the first call to `close`.
    close_reason: OnceLock<String>,
}

impl QuicLink {
    pub(super) fn new(connection: quinn::Connection) -> Self {
        Self {
            send_buffer: SendBuffer::new(connection.clone()),
            connection,
            close_reason: OnceLock::new(),
        }
    }

    /// Closes the connection and sends `code` and `reason` to the peer. Later calls have no effect.
    pub(super) fn close(&self, code: CloseCode, reason: &str) {
        let reason = truncate_reason(reason);
        // Store the reason first, so that tasks woken by the close can read it.
        if self.close_reason.set(reason.to_owned()).is_ok() {
            self.connection
                .close(VarInt::from_u32(code.number()), reason.as_bytes());
        }
    }

    /// Returns the total size of the IP packets sent, including retransmissions and ACKs.
    pub(super) fn wire_bytes(&self) -> u64 {
        let is_ipv4 = self.connection.remote_address().ip().to_canonical().is_ipv4();
        let header_bytes = if is_ipv4 {
            IPV4_HEADER_BYTES
        } else {
            IPV6_HEADER_BYTES
        };
        let sent = self.connection.stats().udp_tx;
        sent.bytes + sent.datagrams * header_bytes
    }

    pub(super) fn is_closed(&self) -> bool {
        self.connection.close_reason().is_some()
    }

    /// Converts a connection error, adding the local close reason if applicable.
    pub(super) fn error(&self, error: &ConnectionError) -> LinkError {
        link_error(error, self.close_reason.get().map(String::as_str))
    }
}
