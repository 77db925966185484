//! Operator-facing reasons why a node's bootstrap has failed or is still waiting.

use std::collections::BTreeSet;
use std::fmt;

use derive_more::derive::Display;

use crate::model::consensus::bootstrap::BootstrapRecord;
use crate::model::consensus::member::MemberId;
use crate::model::ids::NodeId;

/// A fatal bootstrap error. Each message includes recovery steps.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The nodes in the bootstrap record differ from the configured nodes.
    #[error(
        "this region is being bootstrapped with the nodes {}, but regions.toml lists {}: revert \
         regions.toml until the bootstrap is complete", comma_separated(.bootstrapped), comma_separated(.configured)
    )]
    NodeSetMismatch {
        bootstrapped: BTreeSet<NodeId>,
        configured: BTreeSet<NodeId>,
    },
    /// The data directory's incarnation has changed, so acknowledged writes may have been lost.
    #[error(
        "the data directory of {local} joined its region as {previous}: its identity has changed \
         since, so it may be missing entries that it acknowledged. The other nodes continue \
         without it; run `atoll node remove {}` on one of them, move this data directory aside, start \
         this node and run `atoll node add {}`", local.node, local.node
    )]
    IncarnationMismatch {
        /// This node's current member ID.
        local: MemberId,
        /// The member ID under which this node joined.
        previous: MemberId,
    },
    /// The record of an unfinished bootstrap names a different incarnation of this node's data
    /// directory.
    #[error(
        "the bootstrap of this region with {} cannot be finished because the disk of {local} was \
         replaced; nothing was written to the region yet: stop all of its nodes, empty their data \
         directories and restart them", comma_separated(.members)
    )]
    CannotFinish {
        /// This node's current member ID.
        local: MemberId,
        /// The members in the record.
        members: BTreeSet<MemberId>,
    },
    /// This node promised to accept a bootstrap record from only one incarnation of the initiator,
    /// but found a record from a different incarnation.
    #[error(
        "node {source_node} has a bootstrap record with the members {}, but this node only \
         accepts a record from {promised}, whose disk was replaced during the bootstrap; nothing \
         was written to the region yet: stop all of its nodes, empty their data directories and \
         restart them", comma_separated(.members)
    )]
    InitiatorReplaced {
        /// The node that holds the record.
        source_node: NodeId,
        /// The members in the record.
        members: BTreeSet<MemberId>,
        /// The only incarnation of the initiator from which this node accepts a bootstrap record.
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
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum BootstrapWaitReason {
    /// The peer has not responded recently.
    #[display("it is not responding")]
    NoResponse,
    /// The peer is configured with a different set of nodes.
    #[display(
        "its regions.toml has the nodes {}: configure the same nodes everywhere",
        comma_separated(_0)
    )]
    NodeSetMismatch(BTreeSet<NodeId>),
    /// The peer is the initiator and has not created the record yet.
    #[display("it will bootstrap the region once it has reached all nodes")]
    RecordNotCreated,
    /// The peer has not stored the record yet.
    #[display("it has not stored the bootstrap record yet")]
    RecordNotStored,
    /// This node is the initiator, but the peer has promised to accept a bootstrap record only from
    /// a higher incarnation of this node.
    #[display(
        "it is waiting for {_0}, a previous data directory of this node that was \
         created with a later clock time: correct the clock, empty this node's data \
         directory and restart it"
    )]
    InitiatorMismatch(MemberId),
    /// The peer's disk was replaced after the record was created.
    #[display(
        "it is now {_0}, but the bootstrap record names its previous disk: stop all \
         nodes of the region, empty their data directories (nothing was written yet) and \
         restart them"
    )]
    MemberMismatch(MemberId),
    /// The peer belongs to a running region to which this node has not been added.
    #[display("the region is running without this node: run `atoll node add {_0}`")]
    NotAdded(NodeId),
}

/// Joins items with commas for display.
pub(super) fn comma_separated<T: fmt::Display>(items: &BTreeSet<T>) -> String {
    let items: Vec<String> = items.iter().map(T::to_string).collect();
    items.join(", ")
}
