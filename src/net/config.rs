//! QUIC endpoint configuration: settings chosen by the caller, and transport parameters derived
//! from the constants in `limits`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_core::model::limits;
use quinn::{EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};

use super::certificates::{CertificateFiles, RELOAD_INTERVAL};
use super::{BindError, congestion, send_buffer};

/// Default interval between keep-alives, which detect unresponsive peers and keep NAT and firewall
/// mappings open. At this rate their cost is negligible, and five must be lost before the link
/// times out.
const KEEP_ALIVE_INTERVAL_DEFAULT: Duration = Duration::from_secs(1);

/// Time without incoming packets after which a connection is considered lost.
const IDLE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Default timeout for establishing a connection. Allows for two round trips and two lost packets
/// at an inter-region latency of 300 ms, with some margin.
const DIAL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);

/// Maximum number of bytes buffered for an incoming connection before its handshake starts.
/// Handshakes normally start immediately, so the limit only matters during a connection flood.
const INCOMING_BUFFER_BYTES: u64 = 64 * 1024;

/// Largest UDP payload that path MTU discovery tries within a region, where jumbo frames are common.
/// quinn passes ten packets to the kernel at once, and their total must stay below 64 KiB.
const JUMBO_PAYLOAD_BYTES: u16 = 6500;

/// Settings for a QUIC endpoint.
#[derive(Debug, Clone)]
pub struct QuicConfig {
    /// Address to bind. With port 0, the OS picks a port.
    pub listen: SocketAddr,
    /// Further addresses to bind, if the node's name has several.
    pub also_listen: Vec<SocketAddr>,
    /// The node's certificate, key and trusted CAs.
    pub certificates: CertificateFiles,
    /// Interval between certificate reloads. Defaults to 10 s.
    pub(crate) certificates_read_interval: Duration,
    /// Interval between keep-alives on an idle connection. Defaults to 1 s and must be less than
    /// half of `idle_timeout`.
    pub(crate) keep_alive_interval: Duration,
    /// Time without incoming packets after which a connection is considered lost. Defaults to 5 s.
    pub idle_timeout: Duration,
    /// Timeout for a dial or an incoming handshake. Defaults to 5 s.
    pub(crate) dial_timeout: Duration,
    /// Clock for certificate validity checks. Defaults to the system clock.
    pub time: Arc<dyn TimeProvider>,
}

impl QuicConfig {
    /// Creates a configuration with default timeouts and the system clock.
    #[must_use]
    pub fn new(listen: SocketAddr, certificates: CertificateFiles) -> Self {
        Self {
            listen,
            also_listen: Vec::new(),
            certificates,
            certificates_read_interval: RELOAD_INTERVAL,
            keep_alive_interval: KEEP_ALIVE_INTERVAL_DEFAULT,
            idle_timeout: IDLE_TIMEOUT_DEFAULT,
            dial_timeout: DIAL_TIMEOUT_DEFAULT,
            time: Arc::new(DefaultTimeProvider),
        }
    }

    /// Returns the current time from the configured clock.
    pub(super) fn now(&self) -> SystemTime {
        let since_epoch = self.time.current_time().map_or(0, |time| time.as_secs());
        UNIX_EPOCH + Duration::from_secs(since_epoch)
    }

    /// Builds the transport parameters for outgoing and incoming connections.
    pub(super) fn transports(&self) -> Result<Transports, BindError> {
        let timeouts_error = || BindError::Timeouts {
            keep_alive_interval: self.keep_alive_interval,
            idle_timeout: self.idle_timeout,
        };
        // At half the idle timeout or more, a single lost packet could close a healthy connection.
        if self.keep_alive_interval.is_zero() || self.keep_alive_interval >= self.idle_timeout / 2 {
            return Err(timeouts_error());
        }
        let idle_timeout = IdleTimeout::try_from(self.idle_timeout).map_err(|_| timeouts_error())?;
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(JUMBO_PAYLOAD_BYTES);
        let mut dialing_in_region = self.transport(idle_timeout, 1);
        dialing_in_region.mtu_discovery_config(Some(discovery));
        // The only unidirectional stream is the accepting side's handshake confirmation (see
        // `accept`).
        Ok(Transports {
            dialing: Arc::new(self.transport(idle_timeout, 1)),
            dialing_in_region: Arc::new(dialing_in_region),
            accepting: Arc::new(self.transport(idle_timeout, 0)),
        })
    }

    fn transport(&self, idle_timeout: IdleTimeout, uni_streams: u32) -> TransportConfig {
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(VarInt::from_u32(limits::STREAMS_PER_CONNECTION_MAX))
            .max_concurrent_uni_streams(VarInt::from_u32(uni_streams))
            .stream_receive_window(window(limits::STREAM_WINDOW_BYTES))
            .receive_window(window(limits::CONNECTION_WINDOW_BYTES))
            .send_window(send_buffer::BACKGROUND_BYTES)
            .keep_alive_interval(Some(self.keep_alive_interval))
            .max_idle_timeout(Some(idle_timeout))
            // Detects loss by time alone. On a fast link, slight reordering displaces many packets.
            .packet_threshold(u32::MAX)
            .datagram_receive_buffer_size(None)
            .congestion_controller_factory(Arc::new(congestion::Factory));
        transport
    }
}

/// Transport parameters for outgoing and incoming connections.
pub(super) struct Transports {
    pub(super) dialing: Arc<TransportConfig>,
    pub(super) dialing_in_region: Arc<TransportConfig>,
    pub(super) accepting: Arc<TransportConfig>,
}

/// Returns the settings of a listening endpoint, which accepts jumbo frames.
pub(super) fn listening_endpoint() -> EndpointConfig {
    let mut endpoint = EndpointConfig::default();
    endpoint
        .max_udp_payload_size(JUMBO_PAYLOAD_BYTES)
        .expect("the size is valid for UDP");
    endpoint
}

/// Limits the incoming connections that are waiting for their handshake to start.
pub(super) fn limit_incoming(server: &mut quinn::ServerConfig) {
    server
        .max_incoming(limits::HANDSHAKES_MAX)
        .incoming_buffer_size(INCOMING_BUFFER_BYTES)
        .incoming_buffer_size_total(INCOMING_BUFFER_BYTES * limits::HANDSHAKES_MAX as u64)
        // Nodes have fixed addresses. Migration would make the address in logs and status output
        // stale.
        .migration(false);
}

fn window(bytes: usize) -> VarInt {
    VarInt::try_from(bytes as u64).expect("windows are far below 2^62")
}
