//! Identifiers for Raft group members and leadership epochs.

use std::fmt;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::ids::{Incarnation, NodeId};

/// Identifies a member of a Raft group. A node that loses its data returns as a different member,
/// so it cannot vote twice under the same identity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{node}@{}", incarnation.0)]
pub struct MemberId {
    pub node: NodeId,
    /// Incarnation of the node's data directory.
    pub incarnation: Incarnation,
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a period of leadership by its Raft term and leader. Epochs are ordered like
/// openraft's votes and log IDs, so a later epoch compares greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaderEpoch {
    /// The term of the vote.
    pub term: u64,
    /// The member that received the vote. A term can have several successive leaders.
    pub leader: MemberId,
}
