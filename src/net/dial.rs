//! Dials peers: resolves the address, connects, and verifies that the peer is the intended node.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::ClusterName;
use atoll_core::model::limits;
use atoll_runtime::env::{CloseCode, Connection, DialTarget, LinkError};
use parking_lot::Mutex;
use quinn::{ConnectError, Connecting, Endpoint, EndpointConfig, VarInt};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::accept::confirm_cluster;
use super::cap::Caps;
use super::certificates::NodeName;
use super::connection::QuicConnection;
use super::permits::HandshakePermits;
use super::reasons::link_error;
use super::socket::resize_buffers;
use super::trust::Trust;

/// Time after which a dial to another region also tries a new source port. Allows for one lost
/// packet, which is retransmitted after a second.
const NEW_PORT_DELAY: Duration = Duration::from_secs(2);

/// State shared by all dials from an endpoint.
pub(super) struct QuicDialer {
    /// One endpoint per listen address. Never empty.
    pub(super) listening: Vec<Endpoint>,
    /// Endpoints on ephemeral ports, with one outgoing connection each.
    pub(super) ephemeral: Mutex<Vec<Endpoint>>,
    /// The local certificate and the trusted CAs.
    pub(super) trust: Arc<Trust>,
    /// The cluster that a peer's certificate must name.
    pub(super) cluster: ClusterName,
    /// Timeout for the whole dial, including name resolution.
    pub(super) timeout: Duration,
    /// Permits for incoming handshakes. Dialing a node reserves permits for handshakes from that
    /// node's IP addresses.
    pub(super) permits: Arc<HandshakePermits>,
    pub(super) caps: Arc<Caps>,
}

fn is_ipv6(endpoint: &Endpoint) -> bool {
    endpoint.local_addr().is_ok_and(|local| local.is_ipv6())
}

impl QuicDialer {
    /// Connects to the target; its addresses are tried in order.
    pub(super) async fn dial(&self, target: &DialTarget) -> Result<Arc<QuicConnection>, LinkError> {
        let deadline = Instant::now() + self.timeout;
        let addresses = timeout_at(deadline, self.resolve(target))
            .await
            .map_err(|_| unreachable(target, "name resolution timed out"))??;
        let hosts = addresses.iter().map(SocketAddr::ip);
        self.permits.reserve_for(target.node, hosts);
        let mut failure = unreachable(
            target,
            "the name has no address that this node's socket can reach",
        );
        for (index, address) in addresses.iter().enumerate() {
            // Split the remaining time among the remaining addresses, so that a dead address cannot
            // use all of it.
            let remaining = deadline.saturating_duration_since(Instant::now());
            let share = remaining / u32::try_from(addresses.len() - index).unwrap_or(u32::MAX);
            let error = match timeout(share, self.connect(target, *address)).await {
                Ok(Ok(connection)) => return Ok(connection),
                Ok(Err(error)) => error,
                Err(_) => unreachable(target, &self.timeout_message(*address)),
            };
            // Prefer an error from a peer that responded, since it is more informative than a
            // timeout.
            if matches!(failure, LinkError::Unreachable { .. }) {
                failure = error;
            }
        }
        Err(failure)
    }

    /// Resolves the target on every dial, because addresses change in container and cloud
    /// environments.
    async fn resolve(&self, target: &DialTarget) -> Result<Vec<SocketAddr>, LinkError> {
        let has_ipv6 = self.listening.iter().any(is_ipv6);
        let found = tokio::net::lookup_host(target.address.as_str())
            .await
            .map_err(|error| unreachable(target, &error.to_string()))?;
        Ok(found
            .filter(|address| has_ipv6 || address.is_ipv4())
            .take(limits::DIAL_ADDRESSES_MAX)
            .collect())
    }

    /// Returns the endpoint from which to dial `address`, preferably in the same address family.
    fn source_for(&self, address: SocketAddr) -> &Endpoint {
        let matching = self
            .listening
            .iter()
            .find(|endpoint| is_ipv6(endpoint) == address.is_ipv6());
        matching.unwrap_or(&self.listening[0])
    }

    async fn connect(
        &self,
        target: &DialTarget,
        address: SocketAddr,
    ) -> Result<Arc<QuicConnection>, LinkError> {
        let name = NodeName {
            cluster: self.cluster,
            region: target.region,
            node: target.node,
        };
        let connecting = self
            .source_for(address)
            .connect_with(self.trust.client(name.region), address, &name.dns_name())
            .map_err(|error| connect_error(target, &error))?;
        let map_error = |error: &quinn::ConnectionError| match link_error(error, None) {
            LinkError::TimedOut => unreachable(target, &self.timeout_message(address)),
            LinkError::Failed(reason) => unreachable(target, &reason),
            LinkError::Handshake(reason) => LinkError::Handshake(format!(
                "with {} of {} at {address}: {reason}",
                target.node, target.region
            )),
            other => other,
        };
        let from_new_port = async {
            sleep(NEW_PORT_DELAY).await;
            Some(self.connect_from_new_port(address, &name)?.await)
        };
        let is_remote = target.region != self.trust.identity().region;
        let connected = tokio::select! {
            biased;
            connected = connecting => connected,
            Some(connected) = from_new_port, if is_remote => connected,
        };
        let connection = connected.map_err(|error| map_error(&error))?;
        // Wait for the peer to confirm that it verified our certificate (see `accept`). No further
        // unidirectional streams are needed.
        connection.accept_uni().await.map_err(|error| map_error(&error))?;
        connection.set_max_concurrent_uni_streams(VarInt::from_u32(0));
        let connection = QuicConnection::new(connection, &self.trust, &self.caps)?;
        confirm_cluster(&connection, self.cluster)?;
        confirm_target(&connection, target)?;
        Ok(Arc::new(connection))
    }

    /// Starts a handshake from an ephemeral port, if one is available. After an address change, a NAT
    /// router can keep the obsolete mapping of the usual port for as long as that port sends packets.
    fn connect_from_new_port(&self, address: SocketAddr, name: &NodeName) -> Option<Connecting> {
        let mut local = self.source_for(address).local_addr().ok()?;
        local.set_port(0);
        let socket = UdpSocket::bind(local).ok()?;
        // Any shortfall was reported for the main socket.
        let _ = resize_buffers(&socket);
        let runtime = quinn::default_runtime()?;
        let endpoint = Endpoint::new(EndpointConfig::default(), None, socket, runtime).ok()?;
        let connecting = endpoint.connect_with(self.trust.client(name.region), address, &name.dns_name());
        let mut ephemeral = self.ephemeral.lock();
        ephemeral.retain(|endpoint| endpoint.open_connections() > 0);
        ephemeral.push(endpoint);
        connecting.ok()
    }

    /// Returns all endpoints that may have connections.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        let mut endpoints = self.ephemeral.lock().clone();
        endpoints.extend_from_slice(&self.listening);
        endpoints
    }

    fn timeout_message(&self, address: SocketAddr) -> String {
        format!(
            "no response from {address} within {:?}: check that the node is running, that its \
             UDP port is open in every firewall, and that the path MTU is at least 1280 bytes",
            self.timeout
        )
    }
}

/// Checks that the certificate's URI matches the target. TLS verified only the DNS name, but higher
/// layers rely on the URI.
fn confirm_target(connection: &QuicConnection, target: &DialTarget) -> Result<(), LinkError> {
    let peer = connection.peer();
    if peer.region == target.region && peer.node == target.node {
        return Ok(());
    }
    let reason = format!(
        "expected {} of {}, but the certificate at {} belongs to {} of {}",
        target.node, target.region, target.address, peer.node, peer.region
    );
    connection.close(CloseCode::Rejected, &reason);
    Err(LinkError::Handshake(reason))
}

fn connect_error(target: &DialTarget, error: &ConnectError) -> LinkError {
    match error {
        ConnectError::EndpointStopping => LinkError::ClosedLocally {
            reason: "the node is shutting down".to_owned(),
        },
        ConnectError::InvalidServerName(name) => LinkError::Handshake(format!(
            "{name} is not a valid host name and cannot be used in a certificate: rename the node"
        )),
        other => unreachable(target, &other.to_string()),
    }
}

fn unreachable(target: &DialTarget, detail: &str) -> LinkError {
    LinkError::Unreachable {
        address: target.address.clone(),
        detail: detail.to_owned(),
    }
}
