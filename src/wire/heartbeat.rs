//! What the nodes of one region tell each other at intervals: that they live, and what they promise to whoever does.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::agreement::MemberId;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::PartitionId;
use crate::model::raft::Term;

/// Names a heartbeat among those of its connection; counts from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct HeartbeatNumber(pub u64);

impl HeartbeatNumber {
    /// The number after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// That a node lives, and what it leads.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// Acknowledged by it.
    pub number: HeartbeatNumber,
    /// The sender's physical time.
    pub clock: WallTime,
    /// The stamp that the sender would like to promise to other regions, in the partitions that it leads.
    pub through: Hlc,
    /// The partitions that the sender leads, hearing a majority, and does not give up, each with the term.
    pub leads: BTreeMap<PartitionId, Term>,
    /// The members of the region that the sender knows and hears. It suspects all others.
    pub trusts: BTreeSet<MemberId>,
}

/// The answer to a heartbeat. It counts from the moment at which the heartbeat was sent, since that is the only one that its
/// sender knows for sure to lie before the promise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgement {
    /// Of this heartbeat.
    pub number: HeartbeatNumber,
    /// In the partitions that the heartbeat names, but for `except`, its sender has what it asked for: the acknowledger votes
    /// for nobody else for a while, and gives no stamp up to this one, which is on its disk.
    pub through: Hlc,
    /// Partitions of which nothing is promised: somebody else has the acknowledger's vote.
    pub except: BTreeSet<PartitionId>,
}
