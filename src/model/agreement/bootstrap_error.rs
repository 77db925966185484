//! Operator-facing reasons why a node's bootstrap has failed or is still waiting.

use std::collections::BTreeSet;
use std::fmt;

use crate::model::agreement::bootstrap::BootstrapRecord;
use crate::model::agreement::member::MemberId;
use crate::model::ids::NodeId;

/// A fatal bootstrap error. Each message includes recovery steps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The nodes in the bootstrap record differ from the configured nodes.
    #[error(
        "this region is being bootstrapped with the nodes {}, but regions.toml lists {}: revert \
         regions.toml until the bootstrap is complete", listed(.bootstrapped), listed(.configured)
    )]
    OtherNodes {
        bootstrapped: BTreeSet<NodeId>,
        configured: BTreeSet<NodeId>,
    },
    /// The data directory's incarnation has changed, so acknowledged writes may have been lost.
    #[error(
        "the data directory of {own} joined its region as {was}: its identity has changed since, \
         so it may be missing entries that it acknowledged. The other nodes continue without it; \
         run `atoll node remove {}` on one of them, empty this data directory, start this node \
         and run `atoll node add {}`", own.node, own.node
    )]
    OtherIncarnation {
        /// This node's current member ID.
        own: MemberId,
        /// The member ID under which this node joined.
        was: MemberId,
    },
    /// The record of an unfinished bootstrap names a different incarnation of this node's data
    /// directory.
    #[error(
        "the bootstrap of this region with {} cannot be finished because the disk of {own} was \
         replaced; nothing was written to the region yet: stop all of its nodes, empty their data \
         directories and restart them", listed(.members)
    )]
    CannotFinish {
        /// This node's current member ID.
        own: MemberId,
        /// The members in the record.
        members: BTreeSet<MemberId>,
    },
    /// The record comes from a different incarnation of the initiator than the one this node made
    /// its promise to.
    #[error(
        "node {source_node} has a bootstrap record with the members {}, but this node only \
         accepts a record from {promised}, whose disk was replaced during the bootstrap; nothing \
         was written to the region yet: stop all of its nodes, empty their data directories and \
         restart them", listed(.members)
    )]
    Overtaken {
        /// The node that holds the record.
        source_node: NodeId,
        /// The members in the record.
        members: BTreeSet<MemberId>,
        /// The initiator incarnation to which this node made its promise.
        promised: MemberId,
    },
    /// The region has two different bootstrap records.
    #[error(
        "this region has two bootstrap records: {first} and {second}, the second on node \
         {source_node}. This should never happen, and continuing could assign the same ID to \
         different changes: leave all data directories untouched, and check which nodes belong to \
         another region or use a copied data directory"
    )]
    Conflict {
        first: BootstrapRecord,
        second: BootstrapRecord,
        /// The node that holds the second record.
        source_node: NodeId,
    },
}

/// The reason why the bootstrap is waiting for a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Waiting {
    /// The peer has not responded recently.
    NoAnswer,
    /// The peer is configured with a different set of nodes.
    OtherNodes(BTreeSet<NodeId>),
    /// The peer is the initiator and has not created the record yet.
    ToBootstrap,
    /// The peer has not stored the record yet.
    ToStore,
    /// The peer made its promise to a higher incarnation of this initiator.
    OtherInitiator(MemberId),
    /// The peer's disk was replaced after the record was created.
    OtherMember(MemberId),
    /// The peer belongs to a running region to which this node has not been added.
    ToAdd(NodeId),
}

impl fmt::Display for Waiting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAnswer => f.write_str("it is not responding"),
            Self::OtherNodes(nodes) => write!(
                f,
                "its regions.toml has the nodes {}: configure the same nodes everywhere",
                listed(nodes)
            ),
            Self::ToBootstrap => f.write_str("it will bootstrap the region once it has reached all nodes"),
            Self::OtherInitiator(member) => write!(
                f,
                "it is waiting for {member}, a previous data directory of this node that was \
                 created with a later clock time: correct the clock, empty this node's data \
                 directory and restart it"
            ),
            Self::ToAdd(own) => write!(
                f,
                "the region is running without this node: run `atoll node add {own}`"
            ),
            Self::ToStore => f.write_str("it has not stored the bootstrap record yet"),
            Self::OtherMember(member) => write!(
                f,
                "it is now {member}, but the bootstrap record names its previous disk: stop all \
                 nodes of the region, empty their data directories (nothing was written yet) and \
                 restart them"
            ),
        }
    }
}

/// Joins items with commas for display.
pub(super) fn listed<T: fmt::Display>(all: &BTreeSet<T>) -> String {
    let all: Vec<String> = all.iter().map(T::to_string).collect();
    all.join(", ")
}
