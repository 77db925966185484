//! Why a connection was not made or has ended, and why a node has not answered.

use std::time::Duration;

use tokio::time::timeout;

use crate::model::ids::{NodeId, RegionId};
use crate::peers::HANDSHAKE_TIMEOUT;
use crate::peers::handshake::HandshakeError;
use crate::peers::service::AnswerError;
use crate::ports::link::{CloseCode, Connection, LinkError};
use crate::wire::codec::DecodeError;

/// How long is waited for the words of a node that closes a connection, once a stream of it has failed.
const LAST_WORDS_TIMEOUT: Duration = Duration::from_millis(100);

/// Why a connection was not made or has ended, or a stream of it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    /// The transport failed, or the other side has closed the connection.
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
    #[error("protocol violation: {0}")]
    Decode(#[from] DecodeError),
    #[error("protocol violation: expected {expected}, got {got}")]
    Unexpected {
        got: &'static str,
        expected: &'static str,
    },
    /// The other node has ended a stream on which more was due.
    #[error("the stream ended while waiting for {0}")]
    Ended(&'static str),
    /// A node that starts is busy, but not for so long.
    #[error("no {0} within {seconds} s", seconds = HANDSHAKE_TIMEOUT.as_secs())]
    TimedOut(&'static str),
    /// The other node has no answer, in its words.
    #[error(transparent)]
    NoAnswer(#[from] AnswerError),
    /// By an operator of this region.
    #[error("the link is paused by {0}")]
    Paused(RegionId),
    /// Another process of the node has dialled this one.
    #[error("the node restarted")]
    Restarted,
    #[error("the node is shutting down")]
    Stopping,
}

impl ConnectionError {
    /// What the other side is told.
    pub(super) fn close_code(&self) -> CloseCode {
        match self {
            Self::Handshake(_) => CloseCode::Refused,
            Self::Paused(_) => CloseCode::Paused,
            Self::Decode(_)
            | Self::Unexpected { .. }
            | Self::Ended(_)
            | Self::TimedOut(_)
            | Self::Link(LinkError::FrameTooLarge { .. }) => CloseCode::ProtocolViolation,
            Self::Link(_) | Self::NoAnswer(_) | Self::Restarted | Self::Stopping => CloseCode::Done,
        }
    }

    /// Whether this side has ended it in order: nobody need know.
    pub(crate) fn is_own_doing(&self) -> bool {
        matches!(
            self,
            Self::Paused(_) | Self::Stopping | Self::Link(LinkError::ClosedLocally { .. })
        )
    }

    /// Whether an operator of the other region has paused the link.
    pub(crate) fn is_paused_by_peer(&self) -> bool {
        let Self::Link(LinkError::ClosedByPeer { code, .. }) = self else {
            return false;
        };
        *code == CloseCode::Paused
    }

    /// The reason behind this one: a node that has closed the connection has told why, and that says more than a stream
    /// that has failed with it.
    pub(super) async fn with_last_words(self, connection: &dyn Connection) -> Self {
        let is_symptom = match &self {
            Self::Link(error) => !matches!(error, LinkError::FrameTooLarge { .. }),
            Self::Ended(_) | Self::TimedOut(_) => true,
            _ => false,
        };
        if !is_symptom {
            return self;
        }
        let closed = timeout(LAST_WORDS_TIMEOUT, connection.closed()).await;
        closed.map_or(self, Self::Link)
    }
}

/// Why another node, of this region or of another one, has not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct CallError {
    /// For people.
    pub(crate) reason: String,
    /// The node may have received what was asked: then it may have done it, or do it yet.
    pub(crate) may_have_run: bool,
    /// The time is over.
    pub(crate) is_late: bool,
}

impl CallError {
    pub(crate) fn new(reason: String, may_have_run: bool) -> Self {
        Self {
            reason,
            may_have_run,
            is_late: false,
        }
    }

    pub(super) fn late(node: NodeId, timeout: Duration, may_have_run: bool) -> Self {
        Self {
            reason: format!("no response from node {node} within {} ms", timeout.as_millis()),
            may_have_run,
            is_late: true,
        }
    }

    /// Others may still take a node that starts for the leader that it was. It has done nothing, so the next one may be asked.
    pub(crate) fn starting(node: NodeId) -> Self {
        Self::new(format!("node {node} is starting"), false)
    }
}
