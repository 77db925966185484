//! Errors from peer connections and calls.

use std::time::Duration;

use atoll_core::format::codec::DecodeError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{ClusterName, NodeId, RegionId};
use atoll_core::model::limits;
use atoll_runtime::env::{CloseCode, Connection, LinkError};
use tokio::time::timeout;

use crate::state::LevelError;

/// Timeout for each message of the handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time to wait for the peer's close reason after a stream fails.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_millis(100);

/// Reason that a connection or stream failed to open or was closed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// The transport failed or the peer closed the connection.
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error(transparent)]
    Level(#[from] LevelError),
    #[error("protocol violation: {0}")]
    Decode(#[from] DecodeError),
    #[error("protocol violation: expected {expected}, got {got}")]
    Unexpected {
        got: &'static str,
        expected: &'static str,
    },
    /// The peer closed a stream before sending an expected message.
    #[error("the stream ended while waiting for {0}")]
    Ended(&'static str),
    /// A handshake message did not arrive in time. The timeout is long enough for a peer that is
    /// busy starting up.
    #[error("no {0} within {seconds} s", seconds = HANDSHAKE_TIMEOUT.as_secs())]
    TimedOut(&'static str),
    /// The peer responded with an error.
    #[error(transparent)]
    Remote(#[from] HandlerError),
    /// An operator of the local region paused the link.
    #[error("the link is paused by {0}")]
    Paused(RegionId),
    /// An operator has declared the peer lost.
    #[error(
        "{0} was declared lost by `atoll node recover`: stop it, and move its data directory aside before adding it again"
    )]
    Fenced(NodeId),
    /// An operator has declared this node lost.
    #[error("the node was declared lost by `atoll node recover` and accepts no connections")]
    LocalFenced,
    /// The peer restarted, and its new process dialed this node.
    #[error("the node restarted")]
    Restarted,
    #[error("no hub has a route to {0}: check that node, the hubs of both regions and their links")]
    NoRoute(NodeId),
    #[error("the route through the hubs has changed")]
    Rerouted,
    /// A node rejected a tunnel.
    #[error("{0}")]
    Tunnel(String),
    #[error("the region list has changed")]
    RegionsChanged,
    #[error("the node is shutting down")]
    Stopping,
}

impl ConnectionError {
    /// Returns the close code to send to the peer.
    pub(super) fn close_code(&self) -> CloseCode {
        match self {
            Self::Handshake(_) | Self::Level(_) | Self::LocalFenced | Self::RegionsChanged => {
                CloseCode::Rejected
            }
            Self::Fenced(_) => CloseCode::Fenced,
            Self::Paused(_) => CloseCode::Paused,
            Self::Decode(_)
            | Self::Unexpected { .. }
            | Self::Ended(_)
            | Self::TimedOut(_)
            | Self::Link(LinkError::FrameTooLarge { .. }) => CloseCode::ProtocolViolation,
            Self::Link(_)
            | Self::Remote(_)
            | Self::NoRoute(_)
            | Self::Rerouted
            | Self::Tunnel(_)
            | Self::Restarted
            | Self::Stopping => CloseCode::Done,
        }
    }

    /// Returns whether this node closed the connection deliberately, in which case no warning needs
    /// to be logged.
    pub fn is_local_close(&self) -> bool {
        matches!(
            self,
            Self::Paused(_) | Self::Stopping | Self::Rerouted | Self::Link(LinkError::ClosedLocally { .. })
        )
    }

    /// Returns whether an operator of the remote region paused the link.
    pub fn is_paused_by_peer(&self) -> bool {
        let Self::Link(LinkError::ClosedByPeer { code, .. }) = self else {
            return false;
        };
        *code == CloseCode::Paused
    }

    /// Replaces a stream error with the reason that the connection was closed, if one is available.
    /// The stream error is usually only a symptom, while the close reason identifies the root
    /// cause.
    pub(super) async fn with_close_reason(self, connection: &dyn Connection) -> Self {
        let is_symptom = match &self {
            Self::Link(error) => !matches!(error, LinkError::FrameTooLarge { .. }),
            Self::Ended(_) | Self::TimedOut(_) => true,
            _ => false,
        };
        if !is_symptom {
            return self;
        }
        let closed = timeout(CLOSE_REASON_TIMEOUT, connection.closed()).await;
        closed.map_or(self, Self::Link)
    }
}

/// Reason for rejecting a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    #[error(
        "{node} belongs to cluster {remote}, but this node belongs to {local}: check `cluster` \
         in regions.toml on both nodes"
    )]
    Cluster {
        node: NodeId,
        remote: ClusterName,
        local: ClusterName,
    },
    #[error("{node} claims to be {claimed}, but its certificate is for {certified}")]
    IdentityMismatch {
        node: NodeId,
        claimed: String,
        certified: String,
    },
    #[error(
        "{node} supports feature levels up to {supported}, but {peer} requires level {required}: \
         upgrade {node}"
    )]
    Outdated {
        node: NodeId,
        supported: FeatureLevel,
        peer: NodeId,
        required: FeatureLevel,
    },
    #[error(
        "{node} is at feature level {level}, which {peer} no longer supports: upgrade one release \
         at a time, and finalize each upgrade"
    )]
    SkippedRelease {
        node: NodeId,
        level: FeatureLevel,
        peer: NodeId,
    },
    #[error(
        "{node} has a higher feature level than {peer}, but an older region list: if {node} was \
         created with an outdated regions.toml, export its new data and restart it with an empty \
         data directory"
    )]
    FinalizedAlone { node: NodeId, peer: NodeId },
    #[error(
        "{node} has {remote} partitions, but this node has {local}: `partitions` must be the \
         same in all regions and can never change"
    )]
    Partitions { node: NodeId, remote: u16, local: u16 },
    #[error(
        "{0} connected to {0}: two processes share one node certificate, or this node's address \
         is also configured for another node"
    )]
    SelfConnection(NodeId),
    /// The region list excludes one of the nodes, or the nodes have conflicting lists.
    #[error("{0}")]
    Membership(String),
    #[error("region {region} has no node {node} in this node's regions.toml")]
    UnknownNode { node: NodeId, region: RegionId },
}

/// Human-readable error returned to the peer when its request fails.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HandlerError(pub String);

impl HandlerError {
    /// Returns the message, truncated to the wire limit.
    pub(super) fn into_message(mut self) -> String {
        let len = self.0.floor_char_boundary(limits::CALL_REASON_BYTES_MAX);
        self.0.truncate(len);
        self.0
    }
}

/// Error from a request to another node, in any region.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct CallError {
    /// Human-readable description.
    pub reason: String,
    /// Whether the peer may have received the request. If so, it may have executed the request or
    /// may still do so.
    pub may_have_run: bool,
    /// Whether the request timed out.
    pub is_timeout: bool,
}

impl CallError {
    /// Creates the error for a request that the peer has certainly not executed.
    pub fn not_sent(reason: String) -> Self {
        Self {
            reason,
            may_have_run: false,
            is_timeout: false,
        }
    }

    /// Creates the error for a request that the peer may have received.
    pub fn after_send(reason: String) -> Self {
        Self {
            reason,
            may_have_run: true,
            is_timeout: false,
        }
    }

    /// Creates the error for a request whose response did not arrive in time.
    pub fn timed_out(node: NodeId, timeout: Duration) -> Self {
        Self {
            reason: format!("no response from node {node} within {} ms", timeout.as_millis()),
            may_have_run: true,
            is_timeout: true,
        }
    }

    /// Creates the error for a request that timed out before it could be sent.
    pub fn timed_out_unsent(node: NodeId, timeout: Duration) -> Self {
        Self {
            may_have_run: false,
            ..Self::timed_out(node, timeout)
        }
    }

    /// Creates the error for a request that reached a node during its startup. This can happen
    /// because peers may still treat a restarted node as the leader. The request was not executed,
    /// so it is safe to retry on another node.
    pub fn starting(node: NodeId) -> Self {
        Self::not_sent(format!("node {node} is starting"))
    }
}
