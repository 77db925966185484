//! Why a region did not do what it was asked. Other nodes are told so as it is, and `api` maps each to HTTP in one place.

use serde::{Deserialize, Serialize};

use crate::context::views::Shedding;
use crate::model::ids::NodeId;
use crate::model::partition_set::PartitionSet;
use crate::model::record::Version;

/// Why a request failed. The messages say what a person can do. They do not name the namespace, which each tenant has its own name for.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RegionError {
    /// The request makes no sense in this cluster.
    #[error("{0}")]
    Invalid(String),
    /// Something named does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request contradicts the state of what it names.
    #[error("{0}")]
    Conflict(String),
    /// Too much is under way; nothing was done. Try again after a second.
    #[error("{0}")]
    Overloaded(String),
    /// The region has trouble, and the request can wait; nothing was done.
    #[error(
        "this region is {} and is rejecting low-priority requests: nothing was changed; retry \
         after {} s, in another region, or without Atoll-Priority",
        .0.state.name(),
        .0.retry_after_seconds
    )]
    Shed(Shedding),
    /// A guarantee cannot be met now.
    #[error("{reason}")]
    Unavailable {
        /// Which and why.
        reason: String,
        /// Whether the write may nevertheless have been made: then only reading tells.
        outcome_unknown: bool,
    },
    /// A guarantee was not met in time.
    #[error("{reason}")]
    TimedOut {
        /// Which and why.
        reason: String,
        /// What is known of the write.
        committed: Committed,
    },
    /// Another node of the region leads the partition; nothing was done. Region-internal: clients see it only when nobody
    /// leads until their time is over.
    #[error(
        "the partition currently has no leader in this region: nothing was changed; retry in a \
         second or in another region"
    )]
    NotLeader {
        /// Who leads, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// These partitions are not here; nothing was done. Who was asked by another node of the region says it of itself, clients are told
    /// it of all that are heard.
    #[error(
        "no reachable node holds partition {}: start the nodes that do (`atoll node list` shows \
         which are unreachable), or use another region",
        listed(.0)
    )]
    NotHeld(Box<PartitionSet>),
    /// The region is not the home of the namespace, as the leader of the partition has found; nothing was done. The client is
    /// told only when its time is over: else whoever asks looks for the home again.
    #[error("{0}")]
    NotHome(String),
    /// This node failed: its store or one of its own parts.
    #[error("{0}")]
    Internal(String),
    /// The client may not do it, which another node has not known; nothing was done.
    #[error("{0}: nothing was changed")]
    NotAllowed(String),
    /// The write adds to a namespace that has used up its quota, or whose tenant has; nothing was done.
    #[error("{0}")]
    QuotaUsedUp(String),
    /// As [`Self::NotAllowed`], to somebody who has shown no key; nothing was done.
    #[error("{0}: nothing was changed; provide an access key")]
    KeyNeeded(String),
    /// The write is based on bucket settings that have changed since. Nothing was written.
    #[error("the bucket's settings changed during the write and nothing was written: try again")]
    BucketChanged,
    /// A replica could not be read because of an I/O error or corruption. Another replica may be
    /// able to serve the request.
    #[error("{0}")]
    Unreadable(String),
}

/// Whether a write was made that has no answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Committed {
    /// No, or it was none.
    No,
    /// Nobody knows.
    Unknown,
    /// It is durable in the region.
    Here {
        /// Of its last change, if it is known.
        version: Option<Version>,
        /// A session token that covers it, as clients carry it.
        session: String,
    },
}

impl RegionError {
    /// A guarantee cannot be met now, and nothing was done.
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable {
            reason: reason.into(),
            outcome_unknown: false,
        }
    }

    /// Returns the error for an upload that fits its quota but not its owner's chunk budget.
    pub fn no_room_for_upload() -> Self {
        Self::Overloaded(
            "the space that the quota allows is taken by other uploads in flight or by deleted data that is being \
             reclaimed; retry in a few seconds"
                .to_owned(),
        )
    }

    /// What was asked was answered as something else.
    pub fn unexpected() -> Self {
        Self::Internal("the response type does not match the request".to_owned())
    }
}

fn listed(partitions: &PartitionSet) -> String {
    let named: Vec<String> = partitions.iter().map(|partition| partition.to_string()).collect();
    named.join(", ")
}
