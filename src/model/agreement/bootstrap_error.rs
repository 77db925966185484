//! Why a node is not bootstrapped with its region, or not yet: for people.

use std::collections::BTreeSet;
use std::fmt;

use crate::model::agreement::bootstrap::BootstrapRecord;
use crate::model::agreement::member::MemberId;
use crate::model::ids::NodeId;

/// Why a node does not go on. Each says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The record has other nodes than the configuration.
    #[error(
        "this region is being bootstrapped with the nodes {}, but regions.toml lists {}: revert \
         regions.toml until the bootstrap is complete", listed(.bootstrapped), listed(.configured)
    )]
    OtherNodes {
        /// The nodes of the record.
        bootstrapped: BTreeSet<NodeId>,
        /// Those of the configuration.
        configured: BTreeSet<NodeId>,
    },
    /// The data folder says that it is of another incarnation, in which acknowledged writes may have been lost.
    #[error(
        "the data directory of {own} joined its region as {was}: its identity has changed since, \
         so it may be missing entries that it acknowledged. The other nodes continue without it; \
         run `atoll node remove {}` on one of them, empty this data directory, start this node \
         and run `atoll node add {}`", own.node, own.node
    )]
    OtherIncarnation {
        /// This node.
        own: MemberId,
        /// What it was.
        was: MemberId,
    },
    /// The record names another incarnation of this node's data folder, before the region was in use.
    #[error(
        "the bootstrap of this region with {} cannot be finished because the disk of {own} was \
         replaced; nothing was written to the region yet: stop all of its nodes, empty their data \
         directories and restart them", listed(.members)
    )]
    CannotFinish {
        /// This node.
        own: MemberId,
        /// Those of the record.
        members: BTreeSet<MemberId>,
    },
    /// The record is of another incarnation of the initiator than the one for which this node waits.
    #[error(
        "node {source_node} has a bootstrap record with the members {}, but this node only \
         accepts a record from {promised}, whose disk was replaced during the bootstrap; nothing \
         was written to the region yet: stop all of its nodes, empty their data directories and \
         restart them", listed(.members)
    )]
    Overtaken {
        /// Who has the record.
        source_node: NodeId,
        /// The members in it.
        members: BTreeSet<MemberId>,
        /// The incarnation of the initiator that was promised.
        promised: MemberId,
    },
    /// Two records.
    #[error(
        "this region has two bootstrap records: {first} and {second}, the second on node \
         {source_node}. This should never happen, and continuing could assign the same ID to \
         different changes: leave all data directories untouched, and check which nodes belong to \
         another region or use a copied data directory"
    )]
    Conflict {
        /// One.
        first: BootstrapRecord,
        /// The other.
        second: BootstrapRecord,
        /// Who has it.
        source_node: NodeId,
    },
}

/// Why another node is waited for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Waiting {
    /// It has not answered lately.
    NoAnswer,
    /// Its configuration has other nodes.
    OtherNodes(BTreeSet<NodeId>),
    /// It is the initiator, and has not bootstrapped yet.
    ToBootstrap,
    /// It does not have the record yet.
    ToStore,
    /// It waits for another incarnation of this initiator, which began later.
    OtherInitiator(MemberId),
    /// It has another disk than when the region was bootstrapped.
    OtherMember(MemberId),
    /// It is in the region, which does not have this node yet.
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

/// For messages.
pub(super) fn listed<T: fmt::Display>(all: &BTreeSet<T>) -> String {
    let all: Vec<String> = all.iter().map(T::to_string).collect();
    all.join(", ")
}
