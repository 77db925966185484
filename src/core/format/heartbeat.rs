//! Heartbeats between the nodes of a region, used for failure detection, leader leases and closed
//! timestamps.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::consensus::{GroupId, MemberId, SplitLevel, Term};
use crate::model::health::NodeHealth;
use crate::model::time::{Hlc, WallTime};

/// Sequence number of a heartbeat within its connection, starting at 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct HeartbeatNumber(pub u64);

impl HeartbeatNumber {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Reports that a node is alive and lists the groups that it leads.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeHeartbeat {
    /// Echoed in the acknowledgment.
    pub number: HeartbeatNumber,
    /// The sender's physical time.
    pub clock: WallTime,
    /// The closed timestamp that the sender intends to announce to other regions for the groups
    /// it leads.
    pub through: Hlc,
    /// The groups that the sender leads, each with its Raft term. Excludes groups in which
    /// the sender is stepping down or cannot reach a majority.
    pub leads: BTreeMap<GroupId, Term>,
    /// The region members that the sender can reach. The sender suspects that all other members
    /// have failed.
    pub trusts: BTreeSet<MemberId>,
    /// The sender's split level. A receiver at a lower level splits its groups to match.
    pub level: SplitLevel,
}

/// A heartbeat with the same `leads` and `level` as the last [`NodeHeartbeat`] on its connection.
/// Its size does not depend on the size of the region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepeatedHeartbeat {
    pub number: HeartbeatNumber,
    /// The sender's physical time.
    pub clock: WallTime,
    /// Replaces [`NodeHeartbeat::through`].
    pub through: Hlc,
    /// Time that the sender may add to the heartbeat interval before its next heartbeat.
    pub pause_ms: u64,
    pub needs_acknowledgement: bool,
    /// The sender's latest health sample, unless an earlier heartbeat has carried that sample.
    pub health: Option<HealthSample>,
    /// The members that have entered or left [`NodeHeartbeat::trusts`] since the previous heartbeat.
    pub trust_changes: BTreeSet<MemberId>,
}

/// The health of a node, which the node samples once per second.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthSample {
    pub health: NodeHealth,
    /// Changes whenever the node's conditions, detected losses or intact backups change. Versions
    /// from different connections are not comparable.
    pub conditions_version: u64,
}

/// Acknowledges a heartbeat and grants its sender a leader lease. The leader measures the lease
/// from when it sent the heartbeat, because only that time is certain to precede the grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acknowledgement {
    /// The heartbeat being acknowledged.
    pub number: HeartbeatNumber,
    /// The responder's durable timestamp floor. The responder guarantees that it will assign only
    /// higher timestamps, and that it will not vote for another node during the lease. Both
    /// guarantees cover the groups listed in the heartbeat, minus the groups in `except`.
    pub through: Hlc,
    /// Groups for which no lease is granted, because the responder has voted for another node.
    pub except: BTreeSet<GroupId>,
}
