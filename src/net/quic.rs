//! A node's QUIC endpoint: one UDP socket per address, unless a dial needs a new source port.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::health::Condition;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_runtime::env::{
    BandwidthCaps, CloseCode, Connection, CredentialsFn, DialTarget, LinkError, Network, PeerIdentity,
};
use atoll_runtime::supervision::{Spec, Supervisor};
use quinn::{Endpoint, VarInt};
use tokio::sync::{Mutex, mpsc};
use tokio_util::sync::CancellationToken;

use super::accept::HandshakeAcceptor;
use super::cap::Caps;
#[cfg(test)]
use super::certificates::NodeCertificates;
use super::config::listening_endpoint;
use super::connection::QuicConnection;
use super::dial::QuicDialer;
use super::join::{JoinCall, JoinCalls};
use super::permits::HandshakePermits;
use super::rejections::HandshakeRejections;
use super::socket::enlarge_buffers;
use super::trust::Trust;
use super::{BindError, QuicConfig};

/// Maximum time to wait for peers to be notified of a shutdown. Prevents an unreachable peer from
/// blocking the shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Implements [`Network`] over QUIC. Dropping it closes all connections but, unlike `shutdown`,
/// does not wait for peers to be notified.
pub struct QuicNetwork {
    dialer: QuicDialer,
    local_address: SocketAddr,
    accepted: Mutex<mpsc::Receiver<Arc<QuicConnection>>>,
    #[cfg(any(test, feature = "testing"))]
    rejections: Arc<HandshakeRejections>,
    joins: Arc<OnceLock<mpsc::Sender<JoinCall>>>,
    buffer_warning: Option<Condition>,
    stopped: CancellationToken,
    supervisor: Supervisor,
}

impl QuicNetwork {
    /// Loads the certificates, binds the socket and starts accepting connections. The accept loop
    /// and certificate reloads run under `supervisor`. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// Fails if a certificate is unusable, the address is in use or the timeouts are incompatible.
    pub fn bind(config: &QuicConfig, supervisor: Supervisor) -> Result<Self, BindError> {
        let runtime = quinn::default_runtime().ok_or(BindError::NoRuntime)?;
        let (trust, server) = Trust::load(config)?;

        let bind = |address: SocketAddr| {
            let listen_error = |source: io::Error| match source.kind() {
                io::ErrorKind::AddrInUse => BindError::AddressInUse { address },
                _ => BindError::Listen { address, source },
            };
            let socket = UdpSocket::bind(address).map_err(listen_error)?;
            let local_address = socket.local_addr().map_err(listen_error)?;
            let buffer_warning = enlarge_buffers(&socket);
            let endpoint = Endpoint::new(
                listening_endpoint(),
                Some(server.clone()),
                socket,
                Arc::clone(&runtime),
            );
            Ok::<_, BindError>((endpoint.map_err(listen_error)?, local_address, buffer_warning))
        };
        let (endpoint, local_address, buffer_warning) = bind(config.listen)?;
        let mut listening = vec![endpoint];
        for address in &config.also_listen {
            let (endpoint, ..) = bind(*address)?;
            listening.push(endpoint);
        }

        let cluster = trust.identity().cluster;
        let trust = Arc::new(trust);
        let (accepted_sender, accepted) = mpsc::channel(limits::ACCEPTED_CONNECTIONS_QUEUED_MAX);
        let rejections = Arc::new(HandshakeRejections::default());
        let permits = Arc::new(HandshakePermits::default());
        let caps = Arc::new(Caps::default());
        let joins = Arc::new(OnceLock::new());
        let acceptor = HandshakeAcceptor {
            cluster,
            timeout: config.dial_timeout,
            trust: Arc::clone(&trust),
            accepted: accepted_sender,
            rejections: Arc::clone(&rejections),
            permits: Arc::clone(&permits),
            caps: Arc::clone(&caps),
            joins: Arc::clone(&joins),
        };
        for (index, endpoint) in listening.iter().enumerate() {
            let mut spec = Spec::new("acceptor").critical();
            if index > 0 {
                spec = spec.key(index);
            }
            supervisor.spawn_task(spec, (acceptor.clone(), endpoint.clone()), HandshakeAcceptor::run);
        }
        Arc::clone(&trust).watch_files(listening.clone(), &supervisor);
        Ok(Self {
            dialer: QuicDialer {
                listening,
                ephemeral: parking_lot::Mutex::default(),
                trust,
                cluster,
                timeout: config.dial_timeout,
                permits,
                caps,
            },
            local_address,
            accepted: Mutex::new(accepted),
            #[cfg(any(test, feature = "testing"))]
            rejections,
            joins,
            buffer_warning,
            stopped: CancellationToken::new(),
            supervisor,
        })
    }

    /// Starts accepting the requests of joining nodes. Only the first call has an effect.
    #[must_use]
    pub fn accept_joins(&self) -> JoinCalls {
        let (sender, receiver) = mpsc::channel(limits::HANDSHAKES_MAX);
        let _ = self.joins.set(sender);
        Arc::new(Mutex::new(receiver))
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Returns the identity and expiry time of this node's certificate.
    #[must_use]
    pub fn identity(&self) -> PeerIdentity {
        self.dialer.trust.identity()
    }

    /// Returns a callback that reports the current certificate and trusted CAs. It remains usable
    /// after the endpoint is dropped.
    #[must_use]
    pub fn credentials(&self) -> CredentialsFn {
        let trust = Arc::clone(&self.dialer.trust);
        Arc::new(move || trust.credentials())
    }

    /// Returns recent failed incoming handshakes, one per host and reason, oldest first.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub(crate) fn recent_rejections(&self) -> Vec<super::rejections::HandshakeRejection> {
        self.rejections.latest()
    }

    /// Like `dial`, but returns the concrete QUIC connection.
    #[cfg(test)]
    pub(super) async fn dial_quic(&self, target: &DialTarget) -> Result<Arc<QuicConnection>, LinkError> {
        self.dialer.dial(target).await
    }

    /// Uses `certificates` for future dials, bypassing the validation in `bind`.
    #[cfg(test)]
    pub(super) fn override_certificates(&self, certificates: NodeCertificates) {
        let server = self.dialer.trust.replace_certificates(certificates);
        server.expect("the test's certificates are consistent");
    }

    /// Moves the endpoint to an ephemeral port, so that a reload can bind the configured port.
    /// Closed connections keep the endpoint alive for three probe timeouts, which can be minutes
    /// after a peer has stalled.
    fn release_port(&self) -> io::Result<()> {
        for endpoint in &self.dialer.listening {
            let mut ephemeral = endpoint.local_addr()?;
            ephemeral.set_port(0);
            // Quinn retains the previous socket for connection migration, so one call is not enough.
            endpoint.rebind(UdpSocket::bind(ephemeral)?)?;
            endpoint.rebind(UdpSocket::bind(ephemeral)?)?;
        }
        Ok(())
    }

    fn close(&self) {
        self.stopped.cancel();
        self.supervisor.cancel();
        for endpoint in self.dialer.endpoints() {
            endpoint.close(
                VarInt::from_u32(CloseCode::Done.number()),
                b"the node is shutting down",
            );
        }
    }
}

impl Drop for QuicNetwork {
    fn drop(&mut self) {
        self.close();
    }
}

#[async_trait]
impl Network for QuicNetwork {
    async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        let connection = self.dialer.dial(target).await?;
        Ok(connection)
    }

    async fn accept(&self) -> Option<Arc<dyn Connection>> {
        let mut accepted = self.accepted.lock().await;
        tokio::select! {
            biased;
            () = self.stopped.cancelled() => None,
            connection = accepted.recv() => connection.map(|connection| connection as Arc<dyn Connection>),
        }
    }

    fn sent_bytes(&self, region: RegionId) -> u64 {
        self.dialer.caps.of(region).sent_bytes()
    }

    fn set_bandwidth_caps(&self, caps: &BandwidthCaps) {
        self.dialer.caps.replace(caps);
    }

    fn host_limit(&self) -> Option<Condition> {
        self.buffer_warning.clone()
    }

    fn reload_revocations(&self) {
        // The caller validates the same file, with `NodeCertificates::load`.
        let _ = self.dialer.trust.reload_revocations();
    }

    async fn shutdown(&self) {
        self.close();
        // The activities hold the endpoint, which keeps the port bound.
        self.supervisor.stop().await;
        // Peers that are not notified in time detect the close through their idle timeout.
        let deadline = tokio::time::Instant::now() + SHUTDOWN_TIMEOUT;
        for endpoint in self.dialer.endpoints() {
            let _ = tokio::time::timeout_at(deadline, endpoint.wait_idle()).await;
        }
        if let Err(error) = self.release_port() {
            tracing::warn!(%error, address = %self.local_address, "cannot release the QUIC port until all connections have drained");
        }
    }
}
