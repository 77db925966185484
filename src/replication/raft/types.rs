//! Openraft type configuration and aliases.

use atoll_core::model::consensus::{LeaderEpoch, NodeRole, RaftNodeId};
use bytes::Bytes;

/// Openraft type configuration for a region's Raft groups.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupTypes;

impl openraft::RaftTypeConfig for GroupTypes {
    type D = EncodedProposal;
    type R = EntryApplied;
    type NodeId = RaftNodeId;
    // Addresses come from regions.toml, and the log must not override them.
    type Node = NodeRole;
    type Entry = openraft::Entry<Self>;
    type SnapshotData = SnapshotData;
    type AsyncRuntime = super::GroupRuntime;
    type Responder = openraft::impls::OneshotResponder<Self>;
}

/// Payload of a Raft entry: an encoded [`ProposalBatch`](atoll_core::format::group::ProposalBatch). Opaque
/// to openraft and to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EncodedProposal(pub Bytes);

/// Signals that an entry was applied. Carries no data, because the proposer computed each write's
/// result when building the batch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EntryApplied;

/// Openraft's placeholder for a group snapshot. The actual data is read when it is sent, and
/// installed before openraft is notified.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SnapshotData(pub Bytes);

pub(super) type LogId = openraft::LogId<RaftNodeId>;
pub(super) type OpenraftVote = openraft::Vote<RaftNodeId>;
pub(super) type OpenraftEntry = openraft::Entry<GroupTypes>;
pub(super) type OpenraftMembership = openraft::Membership<RaftNodeId, NodeRole>;
pub(super) type StorageError = openraft::StorageError<RaftNodeId>;
pub(super) type StorageIoError = openraft::StorageIOError<RaftNodeId>;

/// Returns the epoch that a vote is for, or `None` for a group's initial vote.
pub(super) fn epoch_of(vote: &OpenraftVote) -> Option<LeaderEpoch> {
    let leader = vote.leader_id.node_id.member()?;
    let term = vote.leader_id.term;
    Some(LeaderEpoch { term, leader })
}
