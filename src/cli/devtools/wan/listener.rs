//! Relay sockets for traffic from one region to a target node. A listening socket receives packets
//! from the nodes of the source region. Each sender gets its own upstream socket, which forwards
//! its packets and receives the target's responses.
//!
//! Packets from a sender pass through the delay line to the target's region. Responses pass through
//! the delay line of the reverse direction.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_core::config::HostPort;
use atoll_core::model::limits;
use bytes::Bytes;
use tokio::net::UdpSocket;
use tokio_util::task::AbortOnDropHandle;

use super::flows::Flows;
use super::line::{DelayLine, Outlet};

/// Receive buffer size, large enough for any UDP payload.
const PACKET_BYTES_MAX: usize = 65_536;

/// Delay after a receive error, so that a persistently failing socket does not cause a busy loop.
const RECEIVE_ERROR_BACKOFF: Duration = Duration::from_millis(10);

/// Receives packets from one source region and relays them to one destination node.
#[derive(Clone)]
pub(super) struct RelayListener {
    pub(super) socket: Arc<UdpSocket>,
    /// Address of the destination node. It is resolved again for each new sender, because DNS
    /// records may change.
    pub(super) target: HostPort,
    /// Delay line toward the target.
    pub(super) forward: Arc<DelayLine>,
    /// Delay line for responses from the target.
    pub(super) reverse: Arc<DelayLine>,
}

/// Relay state for one sender: the socket that forwards its packets, and the task that relays
/// responses back.
struct Path {
    socket: Arc<UdpSocket>,
    _response_task: AbortOnDropHandle<()>,
}

impl RelayListener {
    /// Receives and relays packets. Never returns.
    pub(super) async fn run(self) {
        let mut flows = Flows::new();
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            let (len, sender) = match self.socket.recv_from(&mut buffer).await {
                Ok(received) => received,
                Err(error) => {
                    tracing::debug!(%error, target = %self.target, "relay failed to receive a packet");
                    tokio::time::sleep(RECEIVE_ERROR_BACKOFF).await;
                    continue;
                }
            };
            let now = Instant::now();
            let path: &Path = match flows.touch(sender, now) {
                Some(path) => path,
                None => match self.open(sender).await {
                    Ok(path) => flows.insert(sender, path, now),
                    Err(error) => {
                        tracing::debug!(%error, target = %self.target, "relay failed to open a socket to the target");
                        self.forward.record_send_failure();
                        continue;
                    }
                },
            };
            let outlet = Outlet::Target(Arc::clone(&path.socket));
            self.forward.offer(Bytes::copy_from_slice(&buffer[..len]), outlet);
        }
    }

    async fn open(&self, sender: SocketAddr) -> Result<Path, std::io::Error> {
        let target = self.resolve().await?;
        let any: SocketAddr = match target {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(target).await?;
        let socket = Arc::new(socket);
        let responses = self.clone().relay_responses(Arc::clone(&socket), sender);
        Ok(Path {
            socket,
            _response_task: AbortOnDropHandle::new(tokio::spawn(responses)),
        })
    }

    async fn resolve(&self) -> Result<SocketAddr, std::io::Error> {
        if let Some(address) = self.target.as_socket_addr() {
            return Ok(address);
        }
        let lookup = tokio::net::lookup_host((self.target.host(), self.target.port()));
        let timeout = Duration::from_millis(limits::WAN_RESOLVE_MS_MAX);
        let mut found = tokio::time::timeout(timeout, lookup).await??;
        found.next().ok_or_else(|| {
            std::io::Error::new(
                std::io::ErrorKind::NotFound,
                "the host name resolved to no addresses",
            )
        })
    }

    async fn relay_responses(self, socket: Arc<UdpSocket>, sender: SocketAddr) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        loop {
            match socket.recv(&mut buffer).await {
                Ok(len) => {
                    let outlet = Outlet::Sender(Arc::clone(&self.socket), sender);
                    self.reverse.offer(Bytes::copy_from_slice(&buffer[..len]), outlet);
                }
                // This usually means that the target port is closed. The target may restart, so
                // retry.
                Err(error) => {
                    tracing::trace!(%error, target = %self.target, "relay target is unreachable");
                    tokio::time::sleep(RECEIVE_ERROR_BACKOFF).await;
                }
            }
        }
    }
}
