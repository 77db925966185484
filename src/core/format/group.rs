//! Wire formats for a region's Raft groups: RPCs between members, and the leader's proposals. The
//! RPCs are carried inside [`messages`](crate::format::messages) requests.
//!
//! Variant order is part of the wire format, so only append new variants.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::format::raft::{StoredApplied, StoredEntry, StoredLogId, StoredMembers, StoredVote};
use crate::format::snapshot::SnapshotId;
use crate::model::causality::VersionVector;
use crate::model::cluster::LinkPause;
use crate::model::consensus::{
    ChangeNodeError, GroupId, LeaderEpoch, MemberId, Members, NodeChange, RaftIndex, RaftNodeId, Rebuild,
    ReplicaReport, Term,
};
use crate::model::health::NodeHealth;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::partitions::Entry;
use crate::model::time::Hlc;

const REQUEST_FORMAT: u8 = 1;
const RESPONSE_FORMAT: u8 = 1;
const BATCH_FORMAT: u8 = 2;
const ENTRY_FORMAT: u8 = 4;

/// A request from one group member to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupRequest {
    /// From the leader: append entries. An empty list acts as a heartbeat.
    Append {
        group: GroupId,
        /// The leader's vote.
        vote: StoredVote,
        /// The log ID immediately before `entries`.
        previous: Option<StoredLogId>,
        entries: Vec<StoredEntry>,
        /// The last committed entry.
        committed: Option<StoredLogId>,
    },
    /// From a candidate: requests a vote.
    Vote {
        group: GroupId,
        /// The requested vote.
        vote: StoredVote,
        /// The candidate's last log ID.
        last: Option<StoredLogId>,
    },
    /// Requests the read index from the leader. Once a replica has applied that index, its reads
    /// observe all previously acknowledged writes.
    ReadIndex,
    /// To the leader: execute a client write, encoded by [`crate::format::requests`].
    Execute(Bytes),
    /// Announces that the leader is stepping down and releasing its lease, so that the node `next`
    /// can take over.
    Yield {
        group: GroupId,
        /// The epoch that is ending.
        epoch: LeaderEpoch,
        /// The node that should start an election.
        next: NodeId,
    },
    /// From the leader: a chunk of a partition snapshot. Follows [`Self::BeginSnapshot`].
    Snapshot {
        group: GroupId,
        partition: PartitionId,
        id: SnapshotId,
        /// The encoded chunk, or empty to query the next expected chunk number.
        chunk: Bytes,
    },
    /// From the leader: all chunks have been sent, so install the partition snapshot.
    Install {
        group: GroupId,
        id: SnapshotId,
        /// The leader's vote.
        vote: StoredVote,
        /// Position of the partition in the snapshot.
        position: PartitionPosition,
    },
    /// Requests a change to a node's role. Sent to the leader of the Raft group that manages the
    /// region's membership.
    ChangeNode { node: NodeId, change: NodeChange },
    /// Requests the list of the region's members. Sent to the leader of the Raft group that manages
    /// the region's membership.
    Members,
    /// Shares the sender's view of which links operators have paused or resumed. Can be sent to any
    /// node and is not tied to a partition.
    Pauses(Vec<(RegionId, LinkPause)>),
    /// Announces the commit positions of several groups that the sender leads. Each position covers
    /// only entries that the receiver already has.
    Committed(Vec<CommittedUpto>),
    /// Sent to the leader during a home region handover. The leader waits for all in-flight
    /// operations that it started as the home region of any namespace. It then returns the version
    /// vector that the new home region must reach.
    DrainHome,
    /// To the leader: rebroadcast the commit position, because the sender has entries whose commit
    /// status is unknown.
    ResendCommitted,
    /// Requests the membership of the listed Raft groups. The receiver reports only the groups that
    /// it leads. Can be sent to any node and is not tied to a partition.
    Groups(BTreeSet<GroupId>),
    /// Requests the receiver's health status. Can be sent to any node and is not tied to a
    /// partition.
    Health,
    /// Requests the highest timestamp among the receiver's commits that originated in the local
    /// region. Can be sent to any node and is not tied to a partition.
    LocalThrough,
    /// From a restarted node to any node: report the Raft state of these groups.
    Survey(BTreeSet<GroupId>),
    /// To the leader: merge the changes of the sender's replica, which has diverged from the
    /// leader's log.
    Salvage {
        /// The leader's term when the divergence was detected.
        term: Term,
        /// Version vector of the replica.
        vector: VersionVector,
    },
    /// From the leader: starts a group snapshot, for a member that is too far behind to catch up
    /// from the log.
    BeginSnapshot {
        group: GroupId,
        /// The leader's vote.
        vote: StoredVote,
        snapshot: GroupSnapshot,
    },
    /// From the leader: all required partitions have been installed, so continue the log from the
    /// snapshot's checkpoint.
    FinishSnapshot {
        group: GroupId,
        /// The leader's vote.
        vote: StoredVote,
        snapshot: GroupSnapshot,
    },
    /// From the node that coordinates `atoll node recover`: execute one step.
    Recover(RecoveryStep),
    /// From a member with a full disk, to any node: describe the data of this group. Release 1.0.0
    /// responds with an error.
    Contents(GroupId),
    /// Like [`Self::ReadIndex`], for all partitions of a group. Requires feature level 3.
    ReadIndexes(GroupId),
}

/// A leader's response to [`GroupRequest::Contents`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupContents {
    /// The leader's vote.
    pub vote: StoredVote,
    /// A recently committed entry.
    pub committed: StoredLogId,
    pub vectors: BTreeMap<PartitionId, VersionVector>,
    /// Size of the group's partitions.
    pub bytes: u64,
}

/// A step of the recovery from a lost quorum.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// To every survivor: permanently reject these members.
    Fence(BTreeSet<MemberId>),
    /// To the leader of the region group: change the roles of these members.
    AssignRoles(Members),
    /// To the survivor with the best replica of a group: become the group's only voter.
    /// To a node that has diverged from that survivor: vote only for logs that include the rebuild.
    Rebuild(GroupId, Rebuild),
}

/// Describes a snapshot of a Raft group. The partitions are transferred separately.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSnapshot {
    /// The leader's checkpoint. Every partition contains all of its entries through this position.
    pub checkpoint: StoredApplied,
    /// Position of each of the group's partitions, in ascending order, read after the checkpoint.
    pub partitions: Vec<PartitionPosition>,
}

/// The Raft entries and changes that a replica of a partition contains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionPosition {
    pub partition: PartitionId,
    /// The last Raft entry applied to the partition.
    pub last: Option<StoredLogId>,
    pub vector: VersionVector,
}

/// A node's response to [`GroupRequest::Survey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRaftReport {
    /// The responding node.
    pub member: MemberId,
    /// One report for each requested group that is running on the node.
    pub replicas: Vec<(GroupId, ReplicaReport)>,
    /// The other nodes from which the responding node receives heartbeats.
    pub reachable: Vec<NodeId>,
}

/// A leader's response to [`GroupRequest::Salvage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SalvageProgress {
    /// The leader has every change of the diverged replica.
    Done,
    /// The leader is merging the replica's rows.
    InProgress,
    /// The leader cannot commit a merge because it has no quorum without the diverged replica.
    NoQuorum {
        /// Number of changes that the replica has and the leader does not.
        missing_changes: u64,
    },
}

/// The state of a Raft group as reported by its leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedGroup {
    pub group: GroupId,
    /// The responding leader's vote.
    pub vote: StoredVote,
    /// The membership. Includes joining and departing nodes until the change is committed.
    pub members: StoredMembers,
}

impl LedGroup {
    /// Returns whether `member` belongs to the group.
    #[must_use]
    pub fn contains(&self, member: MemberId) -> bool {
        self.members.nodes.contains_key(&RaftNodeId::from(member))
    }
}

/// A group's commit position, sent by the leader to a member that has the entries up to that
/// position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedUpto {
    pub group: GroupId,
    /// The leader's vote.
    pub vote: StoredVote,
    /// The last committed entry.
    pub upto: StoredLogId,
}

/// The result of an append request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All entries are durable.
    All,
    /// Only the entries up to this log ID were appended.
    Upto(Option<StoredLogId>),
    /// The follower does not have the preceding entry.
    Conflict,
    /// The follower has seen a higher vote.
    HigherVote(StoredVote),
}

/// The response to a [`GroupRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupResponse {
    /// Response to `Append`.
    Appended(Appended),
    /// Response to `Vote`.
    Voted {
        /// The voter's current vote.
        vote: StoredVote,
        is_granted: bool,
        /// The voter's last log ID.
        last: Option<StoredLogId>,
        voter: MemberId,
        /// The voter's closed timestamp floor. Every timestamp that a future leader assigns must be
        /// greater than this value.
        floor: Hlc,
    },
    /// Response to `ReadIndex`.
    ReadAt(RaftIndex),
    /// Response to `Execute`, encoded by [`crate::format::requests`].
    Executed(Bytes),
    /// Response to `ReadIndex`, `DrainHome`, `ChangeNode` or `Members` from a node that is not the
    /// leader. Nothing was changed.
    NotLeader(Option<NodeId>),
    /// Response to `Yield`.
    Released,
    /// Response to `Snapshot`: the next expected chunk number, or `None` once all chunks have
    /// arrived.
    NextSnapshotChunk(Option<u32>),
    /// Response to `Install`.
    Installed,
    /// Response to `ChangeNode`.
    NodeChanged(Result<(), ChangeNodeError>),
    /// Response to `Members`.
    Members(Members),
    /// Response to `Pauses`: the responder's link pause states, after merging in the states from
    /// the request.
    Pauses(Vec<(RegionId, LinkPause)>),
    /// Response to `Committed`: the groups that rejected the commit position. A group rejects the
    /// position if the group is not running, has a newer leader or is missing the committed entry.
    CommittedRejected(Vec<GroupId>),
    /// Response to `DrainHome`: the partition's version vector.
    HomeDrained(VersionVector),
    /// Response to `ResendCommitted`.
    CommittedResent,
    /// Response to `Groups`. Includes only the requested groups in which the responder is the
    /// confirmed leader.
    Groups(Vec<LedGroup>),
    /// Response to `Health`.
    Health(NodeHealth),
    /// Response to `LocalThrough`.
    LocalThrough(Hlc),
    /// The request was not executed because the node's Raft groups have not started yet. Any
    /// request can receive this response.
    Starting,
    /// Response to `Survey`.
    Surveyed(NodeRaftReport),
    /// Response to `Salvage`.
    Salvage(SalvageProgress),
    /// Response to `BeginSnapshot`: the partitions that the leader must send.
    PartitionsNeeded(BTreeSet<PartitionId>),
    /// Response to `FinishSnapshot`, or to an earlier step if the snapshot is unnecessary or the
    /// leader is deposed. Carries the responder's current vote.
    SnapshotFinished(StoredVote),
    /// Response to `Recover`: success once the step is durable, or a human-readable error.
    Recovered(Result<(), String>),
    /// Response to `Contents`. `None` unless the responder is the leader and reaches all members.
    Contents(Option<GroupContents>),
    /// Response to `ReadIndexes`. Omits the partitions that the responder does not lead.
    ReadAtEach(BTreeMap<PartitionId, RaftIndex>),
}

/// The payload of a Raft entry proposed by a leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposalBatch {
    /// The epoch in which the proposals were created. They have no effect in any other epoch.
    pub epoch: LeaderEpoch,
    /// Boot ID of the proposing process.
    pub boot_id: u64,
    /// At most one proposal per partition.
    pub proposals: Vec<(PartitionId, PartitionProposal)>,
}

/// The epoch and boot ID of a batch, and the partition, number and entry length of each proposal.
/// The entries follow the header, so that they can be decoded without copying.
pub type BatchHeader = (LeaderEpoch, u64, Vec<(PartitionId, u64, Option<usize>)>);

/// One partition's part of a [`ProposalBatch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionProposal {
    /// Sequence number of the proposal, per process and partition.
    pub number: u64,
    /// The entry, encoded by [`encode_entry`]. `None` for a new leader's initial proposal.
    pub entry: Option<Bytes>,
}

impl GroupRequest {
    /// Returns the Raft group that the request addresses, or `None` if the request addresses a
    /// partition or a node.
    #[must_use]
    pub fn group(&self) -> Option<GroupId> {
        match self {
            Self::Append { group, .. }
            | Self::Vote { group, .. }
            | Self::Yield { group, .. }
            | Self::BeginSnapshot { group, .. }
            | Self::Snapshot { group, .. }
            | Self::Install { group, .. }
            | Self::FinishSnapshot { group, .. } => Some(*group),
            _ => None,
        }
    }

    /// Returns the leader or candidate that the request claims to come from. It must match the
    /// actual sender.
    #[must_use]
    pub fn claimed_sender(&self) -> Option<RaftNodeId> {
        match self {
            Self::Append { vote, .. }
            | Self::Vote { vote, .. }
            | Self::BeginSnapshot { vote, .. }
            | Self::Install { vote, .. }
            | Self::FinishSnapshot { vote, .. } => Some(vote.leader),
            Self::Yield { epoch, .. } => Some(epoch.leader.into()),
            // The sender of `Committed` is checked separately for each group.
            Self::Committed(_)
            | Self::ReadIndex
            | Self::ReadIndexes(_)
            | Self::Execute(_)
            | Self::Snapshot { .. }
            | Self::ChangeNode { .. }
            | Self::Members
            | Self::Pauses(_)
            | Self::DrainHome
            | Self::ResendCommitted
            | Self::Groups(_)
            | Self::Health
            | Self::Survey(_)
            | Self::Recover(_)
            | Self::Salvage { .. }
            | Self::Contents(_)
            | Self::LocalThrough => None,
        }
    }

    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(REQUEST_FORMAT, self).into()
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a group request", REQUEST_FORMAT, bytes)
    }
}

impl GroupResponse {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(RESPONSE_FORMAT, self).into()
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a group response", RESPONSE_FORMAT, bytes)
    }
}

impl ProposalBatch {
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let listed = self
            .proposals
            .iter()
            .map(|(partition, PartitionProposal { number, entry })| {
                (*partition, *number, entry.as_ref().map(Bytes::len))
            });
        let header: BatchHeader = (self.epoch, self.boot_id, listed.collect());
        let mut bytes = codec::encode_versioned(BATCH_FORMAT, &header);
        let entries = self
            .proposals
            .iter()
            .filter_map(|(_, proposal)| proposal.entry.as_ref());
        bytes.reserve_exact(entries.clone().map(Bytes::len).sum());
        entries.for_each(|entry| bytes.extend_from_slice(entry));
        bytes.into()
    }

    /// Decodes the output of [`Self::encode`]. The entries share the buffer of `bytes`.
    ///
    /// # Errors
    /// [`DecodeError`] if the input is malformed or lists a partition twice.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        const SUBJECT: &str = "a proposal batch";
        let malformed = |detail: &str| DecodeError::new(SUBJECT, detail);
        let body = bytes
            .strip_prefix(&[BATCH_FORMAT])
            .ok_or_else(|| malformed("its format is unknown"))?;
        let ((epoch, boot_id, listed), used) = codec::decode_prefix::<BatchHeader>(SUBJECT, body)?;
        let mut rest = bytes.slice(1 + used..);
        let mut proposals = Vec::with_capacity(listed.len());
        let mut seen = BTreeSet::new();
        for (partition, number, len) in listed {
            if !seen.insert(partition) {
                return Err(malformed("it lists a partition twice"));
            }
            if len > Some(rest.len()) {
                return Err(malformed("an entry is truncated"));
            }
            let entry = len.map(|len| rest.split_to(len));
            proposals.push((partition, PartitionProposal { number, entry }));
        }
        if rest.is_empty() {
            Ok(Self {
                epoch,
                boot_id,
                proposals,
            })
        } else {
            Err(malformed("it has trailing bytes"))
        }
    }
}

/// Encodes an entry for storage and replication within a region.
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    codec::encode_versioned(ENTRY_FORMAT, entry)
}

/// Decodes the output of [`encode_entry`].
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, DecodeError> {
    codec::decode_versioned("an entry", ENTRY_FORMAT, bytes)
}

#[cfg(test)]
#[path = "group_test.rs"]
mod tests;
