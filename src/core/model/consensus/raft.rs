//! Node IDs, terms and log indexes for Raft within a region (decision 0018).
//!
//! This module only defines identifiers. The protocol is implemented by openraft and integrated in
//! `raft/`.

use std::fmt;

use derive_more::derive::Display;
use serde::{Deserialize, Serialize};

use crate::model::consensus::MemberId;
use crate::model::ids::{Incarnation, NodeId};

/// A member ID that also has a default value, which openraft requires. The default identifies no
/// member and sorts before all other IDs. A Raft group uses the default in its initial vote.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct RaftNodeId(Option<MemberId>);

impl RaftNodeId {
    /// Creates the ID of a node whose data directory has the given incarnation.
    #[must_use]
    pub fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self(Some(MemberId { node, incarnation }))
    }

    /// Returns the member, or `None` for the default ID.
    #[must_use]
    pub fn member(&self) -> Option<MemberId> {
        self.0
    }

    /// Returns the node name, or `None` for the default ID.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.0.map(|member| member.node)
    }
}

/// openraft's test suite identifies nodes by number and expects 0 to be the default ID.
#[cfg(any(test, feature = "testing"))]
impl From<u64> for RaftNodeId {
    fn from(number: u64) -> Self {
        match number {
            0 => Self::default(),
            _ => Self::new(
                format!("n{number}").parse().expect("valid node name"),
                Incarnation(1),
            ),
        }
    }
}

impl From<MemberId> for RaftNodeId {
    fn from(member: MemberId) -> Self {
        Self(Some(member))
    }
}

impl fmt::Display for RaftNodeId {
    /// Formats the ID as node and incarnation, for example `n1@1790000000`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Some(member) => fmt::Display::fmt(member, f),
            None => f.write_str("nobody"),
        }
    }
}

impl fmt::Debug for RaftNodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A Raft term; 0 before the first election.
///
/// The last six decimal digits count elections. The digits before them are the incarnation under
/// which the leader of the term writes (decision 0046).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Term(pub u64);

impl Term {
    const PER_INCARNATION: u64 = 1_000_000;

    /// Returns the lowest term of an incarnation.
    #[must_use]
    pub fn first_of(incarnation: Incarnation) -> Self {
        Self(u64::from(incarnation.0) * Self::PER_INCARNATION)
    }

    /// Returns the incarnation under which the leader of this term writes.
    #[must_use]
    pub fn incarnation(self) -> Incarnation {
        Incarnation(u32::try_from(self.0 / Self::PER_INCARNATION).unwrap_or(u32::MAX))
    }
}

/// Index of an entry in a group's Raft log. Starts at 0 and has no gaps. Distinct from the
/// [`LogIndex`](crate::model::ids::LogIndex) of the partition log, which retains commits for
/// longer.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize, Display,
)]
pub struct RaftIndex(pub u64);

impl RaftIndex {
    /// Exclusive upper bound of all indexes. No entry uses it, so every entry has a next index.
    pub const END: Self = Self(u64::MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(node: &str, incarnation: u32) -> RaftNodeId {
        RaftNodeId::new(node.parse().unwrap(), Incarnation(incarnation))
    }

    #[test]
    fn default_id_sorts_first_and_incarnations_are_distinct() {
        let mut ids = [
            id("n2", 1),
            id("n1", 9),
            RaftNodeId::default(),
            id("n1", 0),
            id("n1", 10),
        ];
        ids.sort();
        assert_eq!(
            ids.map(|id| id.to_string()),
            ["nobody", "n1@0", "n1@9", "n1@10", "n2@1"]
        );
        assert_eq!(RaftNodeId::default().node(), None);
        assert_eq!(id("n1", 9).node(), Some("n1".parse().unwrap()));
    }
}
