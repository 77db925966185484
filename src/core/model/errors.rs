//! Errors from executing a request in a region. They are sent to other nodes unchanged, and `api`
//! maps them to HTTP in one place.

use serde::{Deserialize, Serialize};

use crate::model::health::RegionState;
use crate::model::ids::NodeId;
use crate::model::partitions::PartitionSet;
use crate::model::records::Version;

/// Reason why a request failed. Error messages suggest a next step. They omit the namespace,
/// because its internal name differs from the name that tenants use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RequestError {
    /// The request is invalid for this cluster.
    #[error("{0}")]
    Invalid(String),
    /// The resource does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the current state of the resource.
    #[error("{0}")]
    Conflict(String),
    /// Too much work is in flight. Nothing was changed. Retry after one second.
    #[error("{0}")]
    Overloaded(String),
    /// A low-priority request was shed because the region is not healthy. Nothing was changed.
    #[error(
        "this region is {} and is rejecting low-priority requests: nothing was changed; retry \
         after {} s, in another region, or without Atoll-Priority",
        .0.state.name(),
        .0.retry_after_seconds
    )]
    Shed(Shedding),
    /// The request cannot currently be served with the guarantees that it requires.
    #[error("{reason}")]
    Unavailable {
        /// Describes the guarantee and why it cannot be met.
        reason: String,
        /// Whether the write may have been applied despite the error. The client must read the data
        /// to find out.
        outcome_unknown: bool,
    },
    /// The request timed out before its consistency or durability guarantee was met.
    #[error("{reason}")]
    TimedOut {
        /// Describes the guarantee and why it was not met.
        reason: String,
        /// Commit status of the write.
        committed: Committed,
    },
    /// This node does not lead the partition. Nothing was changed. Clients see this error only if
    /// no leader is found before their deadline.
    #[error(
        "the partition currently has no leader in this region: nothing was changed; retry in a \
         second or in another region"
    )]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// No replica of these partitions is available. Nothing was changed.
    ///
    /// In a response to another node, this means that the responding node has no replica. In a
    /// response to a client, it means that no reachable node has one.
    #[error(
        "no reachable node holds partition {}: start the nodes that do (`atoll node list` shows \
         which are unreachable), or use another region",
        format_partitions(.0)
    )]
    NotHeld(Box<PartitionSet>),
    /// The partition leader found that this region is not the namespace's home region. Nothing was
    /// changed. The caller resolves the home region again and retries, so clients see this error
    /// only at their deadline.
    #[error("{0}")]
    NotHome(String),
    /// The store or another component of this node failed.
    #[error("{0}")]
    Internal(String),
    /// The client is not authorized to make the request, even if a forwarding node accepted it.
    /// Nothing was changed.
    #[error("{0}: nothing was changed")]
    NotAllowed(String),
    /// The write would grow a namespace or tenant that has exhausted its quota. Nothing was
    /// changed.
    #[error("{0}")]
    QuotaExceeded(String),
    /// Like [`Self::NotAllowed`], but for an anonymous client. Nothing was changed.
    #[error("{0}: nothing was changed; provide an access key")]
    KeyRequired(String),
    /// The write is based on bucket settings that have changed since. Nothing was written.
    #[error("the bucket's settings changed during the write and nothing was written: try again")]
    BucketChanged,
    /// A replica could not be read because of an I/O error or corruption. Another replica may be
    /// able to serve the request.
    #[error("{0}")]
    Unreadable(String),
    /// A change feed cannot continue from its cursor, for the given reason.
    #[error("{0}: discard the cursor and any data derived from the feed, and start again with a snapshot")]
    CursorExpired(String),
}

/// The reason why low-priority requests are being shed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shedding {
    /// The region's state.
    pub state: RegionState,
    /// Minimum time until load shedding can end.
    pub retry_after_seconds: u64,
}

/// Commit status of a request that timed out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Committed {
    /// The write was not committed, or the request was not a write.
    No,
    /// The write may or may not have been committed.
    Unknown,
    /// The write is durable in the region.
    Locally {
        /// Version of the write's last change, if known.
        version: Option<Version>,
        /// Encoded session token that covers the write.
        session: String,
    },
}

impl RequestError {
    /// Builds an `Unavailable` error for a request that is known to have changed nothing.
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable {
            reason: reason.into(),
            outcome_unknown: false,
        }
    }

    /// Converts the failure of a step that follows a commit, so that the client does not take it
    /// for a definite rejection. `effect` describes the change that has or may have been made.
    #[must_use]
    pub fn after_commit(self, effect: &str) -> Self {
        if matches!(self, Self::Internal(_) | Self::Unreadable(_)) {
            return self;
        }
        let cause = self.describe_as_step();
        Self::Unavailable {
            reason: format!("{effect}, but a later step failed ({cause}): repeat the request"),
            outcome_unknown: true,
        }
    }

    /// Returns the message without its claim that nothing was changed, for a step that follows a
    /// commit.
    pub fn describe_as_step(&self) -> String {
        self.to_string()
            .replace("nothing was changed", "that step had no effect")
            .replace("Nothing was changed", "That step had no effect")
    }

    /// Builds the error for an upload that is within quota but must wait for disk space. The space
    /// is taken by the owner's other uploads or by deleted data that has not been reclaimed yet.
    pub fn no_room_for_upload() -> Self {
        Self::Overloaded(
            "the space that the quota allows is taken by other uploads in flight or by deleted data that is being \
             reclaimed or backed up; retry in a few seconds, and have an admin check `atoll status` \
             if this persists"
                .to_owned(),
        )
    }

    /// Returns the error for a violated invariant, which indicates a bug or a faulty peer.
    pub fn internal(reason: &str) -> Self {
        Self::Internal(reason.to_owned())
    }
}

fn format_partitions(partitions: &PartitionSet) -> String {
    let ids: Vec<String> = partitions.iter().map(|partition| partition.to_string()).collect();
    ids.join(", ")
}
