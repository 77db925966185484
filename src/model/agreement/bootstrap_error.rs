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
        "this region is being bootstrapped with the nodes {} and regions.toml gives it {}: set regions.toml back until it is bootstrapped", listed(.bootstrapped), listed(.configured)
    )]
    OtherNodes {
        /// The nodes of the record.
        bootstrapped: BTreeSet<NodeId>,
        /// Those of the configuration.
        configured: BTreeSet<NodeId>,
    },
    /// The data folder says that it is of another incarnation, in which acknowledged writes may have been lost.
    #[error(
        "the data folder of {own} was a member of its region as {was}: its identity has changed since, so it may be missing entries that it acknowledged. The other nodes go on without it; `atoll node remove {}` on one of them, empty this data folder, start this node and `atoll node add {}`", own.node, own.node
    )]
    OtherIncarnation {
        /// This node.
        own: MemberId,
        /// What it was.
        was: MemberId,
    },
    /// The record names another incarnation of this node's data folder, before the region was in use.
    #[error(
        "the bootstrap of this region with {} cannot be finished, since {own} has another disk than then; nothing was written to the region yet: stop all of its nodes, empty their data folders and start them again", listed(.members)
    )]
    CannotFinish {
        /// This node.
        own: MemberId,
        /// Those of the record.
        members: BTreeSet<MemberId>,
    },
    /// The record is of another incarnation of the initiator than the one for which this node waits.
    #[error(
        "node {source_node} has a bootstrap record of {}, and this node has promised to be bootstrapped by {promised}, whose disk was replaced in between; nothing was written to the region yet: stop all of its nodes, empty their data folders and start them again", listed(.members)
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
        "this region has two bootstrap records: {first} and {second}, the second at node {source_node}. This must not happen, and going on would let the region give out the same changes twice: keep all data folders as they are, and find out which nodes are of another region or were copied from another folder"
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
            Self::NoAnswer => f.write_str("it does not answer"),
            Self::OtherNodes(nodes) => write!(
                f,
                "its regions.toml has the nodes {}: make them equal",
                listed(nodes)
            ),
            Self::ToBootstrap => f.write_str("it bootstraps the region when it has seen all nodes"),
            Self::OtherInitiator(member) => write!(
                f,
                "it waits for {member}, an earlier disk of this node whose clock was ahead: correct the clock, empty this node's data folder and start it again"
            ),
            Self::ToAdd(own) => write!(
                f,
                "its region is in use without this node: `atoll node add {own}`"
            ),
            Self::ToStore => f.write_str("it has not stored the bootstrap record yet"),
            Self::OtherMember(member) => write!(
                f,
                "it is {member} now, and the bootstrap record names an earlier disk of it: stop all nodes of the region, empty their data folders (nothing was written yet) and start them again"
            ),
        }
    }
}

/// For messages.
pub(super) fn listed<T: fmt::Display>(all: &BTreeSet<T>) -> String {
    let all: Vec<String> = all.iter().map(T::to_string).collect();
    all.join(", ")
}
