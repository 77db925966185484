//! Heartbeats between the nodes of a region, used for failure detection, leader leases and closed
//! timestamps.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::consensus::MemberId;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::PartitionId;
use crate::model::raft::Term;

/// Sequence number of a heartbeat within its connection, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct HeartbeatNumber(pub u64);

impl HeartbeatNumber {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Reports that a node is alive and lists the partitions that it leads.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// Echoed in the acknowledgment.
    pub number: HeartbeatNumber,
    /// The sender's physical time.
    pub clock: WallTime,
    /// The closed timestamp that the sender intends to announce to other regions for the partitions
    /// it leads.
    pub through: Hlc,
    /// The partitions, with their terms, in which the sender is the leader, can reach a majority
    /// and is not stepping down.
    pub leads: BTreeMap<PartitionId, Term>,
    /// The known region members that the sender can reach. It suspects all other members.
    pub trusts: BTreeSet<MemberId>,
}

/// The response to a heartbeat, which grants a lease. The lease is measured from when the heartbeat
/// was sent, the only time that the sender can be sure precedes the grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgement {
    /// The heartbeat being acknowledged.
    pub number: HeartbeatNumber,
    /// The responder's durable timestamp floor. In the heartbeat's partitions other than `except`,
    /// the responder assigns only higher timestamps and votes for no other node during the lease.
    pub through: Hlc,
    /// Partitions for which no lease is granted, because the responder has voted for another node.
    pub except: BTreeSet<PartitionId>,
}
