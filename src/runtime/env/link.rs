//! Link port: authenticated connections between nodes, carrying ordered streams of frames.
//!
//! A frame is an opaque byte string of at most [`atoll_core::model::limits::FRAME_BYTES_MAX`] bytes,
//! whose encoding is defined in `atoll_core::format`. Implemented over QUIC by `atoll_net`, and
//! over a simulated network in simulation.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::health::Condition;
use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A peer's identity according to its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
    pub certificate_expires: SystemTime,
}

impl From<&PeerIdentity> for PeerNode {
    fn from(identity: &PeerIdentity) -> Self {
        Self {
            region: identity.region,
            node: identity.node,
        }
    }
}

/// Status of a node's certificate and trusted certificate authorities.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TlsCredentialStatus {
    /// Time after which peers reject this node's certificate.
    pub expires: SystemTime,
    /// Certificate authorities that the node trusts.
    pub authorities: Vec<TrustedCa>,
    /// Reason that the current certificate files could not be loaded, if any.
    pub error: Option<String>,
    /// Number of connections rejected or closed because the peer's certificate was revoked.
    pub revoked_connections: u64,
}

impl TlsCredentialStatus {
    /// Creates credentials for a network without certificate authorities.
    #[cfg(any(test, feature = "testing"))]
    #[must_use]
    pub fn expiring_at(expires: SystemTime) -> Self {
        Self {
            expires,
            authorities: Vec::new(),
            error: None,
            revoked_connections: 0,
        }
    }
}

/// A certificate authority that a node trusts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustedCa {
    /// First 16 hex digits of the CA certificate's SHA-256 fingerprint.
    pub fingerprint: String,
    /// Expiry of the CA, which also invalidates every certificate it issued.
    pub expires: SystemTime,
    /// Whether this CA issued the node's certificate.
    pub issued_local_certificate: bool,
    /// Number of connections whose peer presented a certificate from this CA.
    pub connections: usize,
}

/// Callback that returns the node's current credentials.
pub type CredentialsFn = Arc<dyn Fn() -> TlsCredentialStatus + Send + Sync>;

/// Identity and address of a peer to dial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DialTarget {
    /// Expected region, which must match the peer's certificate.
    pub region: RegionId,
    /// Expected node ID, which must match the peer's certificate.
    pub node: NodeId,
    /// `host:port` of the peer's QUIC endpoint.
    pub address: String,
}

impl From<&DialTarget> for PeerNode {
    fn from(target: &DialTarget) -> Self {
        Self {
            region: target.region,
            node: target.node,
        }
    }
}

/// Reason for closing a connection. The numeric codes are part of the wire protocol and must never
/// change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u32)]
pub enum CloseCode {
    /// The node is shutting down or no longer needs the connection.
    Done = 0,
    /// The peer has an incompatible cluster name, partition count or protocol version, or is in an
    /// unknown region.
    Rejected = 1,
    /// The link was paused by an operator.
    Paused = 2,
    /// The peer violated the protocol, for example with a malformed or oversized frame.
    ProtocolViolation = 3,
    /// The closing side had an internal failure.
    InternalError = 4,
    /// An operator has declared the peer lost.
    Fenced = 5,
}

impl CloseCode {
    /// Returns the numeric wire code.
    #[must_use]
    pub fn number(self) -> u32 {
        self as u32
    }

    /// Decodes a wire code. Unknown codes from newer peers map to [`CloseCode::InternalError`].
    #[must_use]
    pub fn from_number(number: u64) -> Self {
        let code = u32::try_from(number).ok().and_then(Self::from_repr);
        code.unwrap_or(Self::InternalError)
    }
}

/// Error from a connection or stream.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// The address does not resolve or does not respond.
    #[error("cannot reach {address}: {detail}")]
    Unreachable {
        address: String,
        /// Underlying network error.
        detail: String,
    },
    /// The handshake failed, for example because the certificate is untrusted, expired or issued
    /// for another name.
    #[error("handshake failed: {0}")]
    Handshake(String),
    /// The peer closed the connection.
    #[error("closed by peer: {reason}")]
    ClosedByPeer { code: CloseCode, reason: String },
    /// This side closed the connection.
    #[error("closed locally: {reason}")]
    ClosedLocally { reason: String },
    /// Nothing was received within the idle timeout.
    #[error("timed out: nothing was received from the peer")]
    TimedOut,
    /// A frame exceeds the size limit.
    #[error("a frame of {len} bytes exceeds the limit of {max}")]
    FrameTooLarge {
        /// Declared frame length in bytes.
        len: u64,
        max: usize,
    },
    /// A transfer made too little progress within the given period.
    #[error("the transfer stalled for {} ms", .0.as_millis())]
    Stalled(Duration),
    /// The stream ended mid-frame, or the transport failed in some other way.
    #[error("link failed: {0}")]
    Failed(String),
}

/// Precedence of a stream's outgoing data, lowest first. Streams of equal priority share the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Priority {
    /// Bulk data that no client is waiting for, such as a backlog or a resync.
    Background,
    /// Bulk data that a client is waiting for.
    Foreground,
    /// Log shipping, calls and queries.
    #[default]
    Normal,
    /// Small frames such as heartbeats. A bandwidth cap counts these frames but never delays them.
    Control,
}

/// Sends frames, in order, on one stream.
#[async_trait]
pub trait FrameSender: Send {
    /// Queues one frame, waiting while the peer's flow-control window is full.
    ///
    /// # Errors
    /// Fails if the stream or connection is closed.
    async fn send(&mut self, frame: Bytes) -> Result<(), LinkError>;

    /// Like [`Self::send`], for a frame that consists of a short `prefix` and `payload`. Lets a
    /// transport avoid copying the payload.
    ///
    /// # Errors
    /// Fails if the stream or connection is closed.
    async fn send_prefixed(&mut self, prefix: &[u8], payload: Bytes) -> Result<(), LinkError> {
        self.send([prefix, &payload[..]].concat().into()).await
    }

    /// Sets the priority of this direction of the stream. The peer's sender is not affected.
    fn set_priority(&mut self, _priority: Priority) {}
}

/// Receives frames, in order, from one stream.
#[async_trait]
pub trait FrameReceiver: Send {
    /// Returns the next frame, or `None` if the peer finished the stream.
    ///
    /// # Errors
    /// Fails with [`LinkError::FrameTooLarge`] for an oversized frame, or with another error if the
    /// stream or connection is lost.
    async fn receive(&mut self) -> Result<Option<Bytes>, LinkError>;

    /// Returns how many bytes of an incomplete frame have arrived so far. These bytes remain
    /// buffered when a `receive` call is canceled. Always zero for transports that deliver whole
    /// frames.
    fn partial_bytes(&self) -> usize {
        0
    }
}

/// A bidirectional stream.
pub struct Stream {
    pub sender: Box<dyn FrameSender>,
    pub receiver: Box<dyn FrameReceiver>,
}

/// Network byte counts, including transport overhead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Traffic {
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Sent bytes that the transport has declared lost.
    pub lost_bytes: u64,
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.sent_bytes += other.sent_bytes;
        self.received_bytes += other.received_bytes;
        self.lost_bytes += other.lost_bytes;
    }
}

/// Maximum bytes of stream data per second that a node sends to each neighbor region.
pub type BandwidthCaps = BTreeMap<RegionId, NonZeroU64>;

/// An authenticated connection to one node.
#[async_trait]
pub trait Connection: Send + Sync {
    /// Returns the peer's identity from its certificate.
    fn peer(&self) -> &PeerIdentity;

    /// Opens a stream, which becomes visible to the peer once the first frame is sent.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    async fn open_stream(&self) -> Result<Stream, LinkError>;

    /// Waits for the peer to open a stream.
    ///
    /// # Errors
    /// Fails if the connection is closed.
    async fn accept_stream(&self) -> Result<Stream, LinkError>;

    /// The transport's current estimate of the round-trip time.
    fn round_trip(&self) -> Duration;

    /// Returns the bytes transferred so far, or zero if the transport does not track them.
    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    /// Closes the connection immediately, sending `code` and up to 200 bytes of `reason` to the
    /// peer.
    fn close(&self, code: CloseCode, reason: &str);

    /// Waits until the connection closes and returns the reason.
    async fn closed(&self) -> LinkError;
}

/// Dials and accepts connections.
#[async_trait]
pub trait Network: Send + Sync + 'static {
    /// Connects to a node.
    ///
    /// # Errors
    /// [`LinkError::Unreachable`], [`LinkError::Handshake`], [`LinkError::TimedOut`].
    async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError>;

    /// Returns the next inbound connection that completes its handshake, or `None` after shutdown.
    /// The transport logs failed handshakes with the reason and the peer's address.
    async fn accept(&self) -> Option<Arc<dyn Connection>>;

    /// Replaces all bandwidth caps. All current and future connections to a region share its cap.
    fn set_bandwidth_caps(&self, _caps: &BandwidthCaps) {}

    /// Returns the total size of the packets sent to a region, including headers. Never decreases.
    fn sent_bytes(&self, _region: RegionId) -> u64 {
        0
    }

    /// Returns the host setting that limits throughput, if any.
    fn host_limit(&self) -> Option<Condition> {
        None
    }

    /// Rereads the revoked certificates, and closes their connections. Blocks on the disk.
    fn reload_revocations(&self) {}

    /// Stops accepting and closes all connections.
    async fn shutdown(&self);
}
