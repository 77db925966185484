//! Sizes the kernel buffers of the QUIC socket.
//!
//! Unlike TCP buffers, UDP buffers do not grow on demand. Linux's default of 208 KiB overflows if
//! the receiving thread is descheduled for a few milliseconds.

use std::io;
use std::net::UdpSocket;

use atoll_core::model::health::{Condition, Severity, Subject};
use quinn::udp::UdpSocketState;

/// Requested size of each buffer: about 60 ms at 1 Gbit/s. Only queued packets use memory.
const REQUESTED_BYTES: usize = 8 * 1024 * 1024;

/// Smallest receive buffer that causes no warning: about 30 ms at 300 Mbit/s, given that Linux
/// uses half of the reported size for bookkeeping.
const ADEQUATE_BYTES: usize = 2 * 1024 * 1024;

/// Enlarges both buffers as far as the kernel allows, and returns the size of the receive buffer.
pub(super) fn resize_buffers(socket: &UdpSocket) -> io::Result<usize> {
    UdpSocketState::new(socket.into()).and_then(|state| {
        // A small send buffer delays packets but drops none.
        let _ = request(|bytes| state.set_send_buffer_size(socket.into(), bytes));
        request(|bytes| state.set_recv_buffer_size(socket.into(), bytes))?;
        state.recv_buffer_size(socket.into())
    })
}

/// Like [`resize_buffers`], but logs and returns any shortfall.
pub(super) fn enlarge_buffers(socket: &UdpSocket) -> Option<Condition> {
    let condition = warning(resize_buffers(socket))?;
    // Most hosts have a low limit, which does not matter to a development cluster.
    if socket
        .local_addr()
        .is_ok_and(|address| address.ip().is_loopback())
    {
        tracing::info!("{}. {}", condition.summary, condition.remedy);
    } else {
        tracing::warn!("{}. {}", condition.summary, condition.remedy);
    }
    Some(condition)
}

/// Requests decreasing sizes. Linux silently reduces an excessive size, but macOS rejects it.
fn request(resize: impl Fn(usize) -> io::Result<()>) -> io::Result<()> {
    resize(REQUESTED_BYTES)
        .or_else(|_| resize(REQUESTED_BYTES / 2))
        .or_else(|_| resize(ADEQUATE_BYTES))
}

fn warning(granted: io::Result<usize>) -> Option<Condition> {
    let cause = match granted {
        Ok(ADEQUATE_BYTES..) => return None,
        Ok(bytes) => format!("the kernel limits the UDP receive buffer to {} KiB", bytes / 1024),
        Err(error) => format!("the UDP socket buffers cannot be resized ({error})"),
    };
    let settings = if cfg!(target_os = "linux") {
        format!("net.core.rmem_max={REQUESTED_BYTES} net.core.wmem_max={REQUESTED_BYTES}")
    } else {
        format!("kern.ipc.maxsockbuf={REQUESTED_BYTES}")
    };
    Some(Condition {
        subject: Subject::Network,
        severity: Severity::Notice,
        summary: format!("{cause}, which can slow replication on fast links"),
        remedy: format!("Run `sysctl -w {settings}` on the host, then restart the node."),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_or_rejected_buffer_is_reported_with_remedy() {
        assert_eq!(warning(Ok(ADEQUATE_BYTES)), None);
        for (granted, cause) in [
            (Ok(425_984), "416 KiB"),
            (request(|_| Err(io::Error::other("denied"))).map(|()| 0), "denied"),
        ] {
            let condition = warning(granted).unwrap();
            assert!(condition.summary.contains(cause), "{condition:?}");
            assert!(condition.remedy.contains("sysctl -w"));
        }
    }
}
