//! What the members of a partition's group ask each other, inside the requests of [`messages`](crate::wire::messages), and what a
//! leader proposes. The order of the variants is on the wire: append only.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::agreement::recovery::ReplicaReport;
use crate::model::agreement::{ChangeNodeError, Epoch, MemberId, Members, NodeChange};
use crate::model::entry::Entry;
use crate::model::health::NodeHealth;
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::partition_set::PartitionSet;
use crate::model::pauses::LinkPause;
use crate::model::raft::{RaftIndex, RaftNodeId, Term};
use crate::model::vector::VersionVector;
use crate::wire::codec::{self, DecodeError};
use crate::wire::raft::{StoredApplied, StoredEntry, StoredLogId, StoredMembers, StoredVote};
use crate::wire::snapshot::SnapshotId;

const REQUEST_FORMAT: u8 = 1;
const ANSWER_FORMAT: u8 = 1;
const PROPOSAL_FORMAT: u8 = 1;
const ENTRY_FORMAT: u8 = 3;

/// A request of one member to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupRequest {
    /// From the leader: entries to append, or none to show that it leads.
    Append {
        /// By which it leads.
        vote: StoredVote,
        /// The entry before the first.
        previous: Option<StoredLogId>,
        /// They.
        entries: Vec<StoredEntry>,
        /// How far entries are agreed on.
        committed: Option<StoredLogId>,
    },
    /// From a candidate: vote for it.
    Vote {
        /// The vote that it asks for.
        vote: StoredVote,
        /// Its last entry.
        last: Option<StoredLogId>,
    },
    /// To the leader: how far must be applied for a read that begins now to see all that was answered before?
    ReadIndex,
    /// To the leader: make the write of a client, as [`crate::wire::requests`] encodes it.
    Execute(Bytes),
    /// From the leader: it gives up the group, and nobody is bound to it any more. `next` should lead.
    Yield {
        /// In which it has led.
        epoch: Epoch,
        /// Who should stand for election.
        next: NodeId,
    },
    /// From the leader: a part of the partition as it is there, for a member that is too far behind for entries.
    Snapshot {
        /// Which snapshot.
        id: SnapshotId,
        /// A chunk of it; empty to ask which one is due.
        chunk: Bytes,
    },
    /// From the leader: all chunks are there; put them into the place of what the partition has.
    Install {
        /// Which snapshot.
        id: SnapshotId,
        /// By which the sender leads.
        vote: StoredVote,
        /// How far the group is with it.
        applied: StoredApplied,
        /// Version vector of the snapshot.
        vector: VersionVector,
    },
    /// To the leader of the region's group: change what a node is for.
    ChangeNode {
        /// Which.
        node: NodeId,
        /// To what.
        change: NodeChange,
    },
    /// To the leader of the region's group: who are the members of the region?
    Members,
    /// To any node, of no partition: the links that operators have paused and resumed, as far as the sender knows.
    Pauses(Vec<(RegionId, LinkPause)>),
    /// From the leader of several partitions, of none of them alone: what each group has agreed on, of entries that the member has.
    Committed(Vec<CommittedUpto>),
    /// To the leader: the region hands over the home of a namespace. When all has ended that you have begun as the home of any, what
    /// does the partition have, which the new home must have?
    DrainHome,
    /// To the leader: the asker has entries of which it has not heard whether they are agreed on. Tell everybody again how far they are.
    TellAgain,
    /// To any node, of no partition: who is in the groups of these partitions, as far as you lead them?
    Groups(PartitionSet),
    /// To any node, of no partition: how are you?
    Health,
    /// To any node, of no partition: what is the highest stamp of an own commit that you have?
    OwnThrough,
    /// From a restarted node to any node: report the Raft state of these partitions.
    Survey(PartitionSet),
    /// To the leader: merge the changes of the sender's replica, which has diverged from the
    /// leader's log.
    Salvage {
        /// The leader's term when the divergence was detected.
        term: Term,
        /// Version vector of the replica.
        vector: VersionVector,
    },
}

/// A node's response to [`GroupRequest::Survey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The responding node.
    pub member: MemberId,
    /// One report for each requested group that is running on the node.
    pub replicas: Vec<(PartitionId, ReplicaReport)>,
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
    /// The leader cannot commit a merge until the diverged replica has been replaced.
    NoQuorum {
        /// Number of changes that the replica has and the leader does not.
        missing_changes: u64,
    },
}

/// A group as its leader has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedGroup {
    /// Whose group.
    pub partition: PartitionId,
    /// By which the one who answers leads it.
    pub vote: StoredVote,
    /// Who is in it. Who is to come or has left is among the nodes, too, as long as that is not agreed on.
    pub members: StoredMembers,
}

impl LedGroup {
    /// Whether a member is in it.
    #[must_use]
    pub fn has(&self, member: MemberId) -> bool {
        self.members.nodes.contains_key(&RaftNodeId::from(member))
    }
}

/// How far a group has agreed, as its leader tells a member that has so much.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedUpto {
    /// Whose group.
    pub partition: PartitionId,
    /// By which the sender leads.
    pub vote: StoredVote,
    /// The last entry that was agreed on.
    pub upto: StoredLogId,
}

/// What the leader hears of its entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All are durable.
    All,
    /// Up to this one.
    Upto(Option<StoredLogId>),
    /// The entry before them is not there.
    Conflict,
    /// Somebody else has a later vote.
    HigherVote(StoredVote),
}

/// The answer to a [`GroupRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupAnswer {
    /// To `Append`.
    Appended(Appended),
    /// To `Vote`.
    Voted {
        /// The latest vote of the one who answers.
        vote: StoredVote,
        /// Whether it is what was asked for.
        is_granted: bool,
        /// Its last entry.
        last: Option<StoredLogId>,
        /// Who answers.
        voter: MemberId,
        /// It has promised that no later leader gives a stamp up to this one.
        floor: Hlc,
    },
    /// To `ReadIndex`.
    ReadAt(RaftIndex),
    /// To `Execute`, as [`crate::wire::requests`] encodes it.
    Executed(Bytes),
    /// To `ReadIndex`, `DrainHome`, `ChangeNode` and `Members`: the one who was asked does not lead. Nothing was done.
    NotLeader(Option<NodeId>),
    /// To `Yield`.
    Freed,
    /// To `Snapshot`: the number of the chunk that is due; none when all are there.
    SnapshotDue(Option<u32>),
    /// To `Install`: it is in its place. The latest vote of the one who answers.
    Installed(StoredVote),
    /// To `ChangeNode`.
    NodeChanged(Result<(), ChangeNodeError>),
    /// To `Members`.
    Members(Members),
    /// To `Pauses`: what is known with what was told.
    Pauses(Vec<(RegionId, LinkPause)>),
    /// To `Committed`: the groups that have not taken it, since they do not run, have a later leader or lack the entry.
    NotTaken(Vec<PartitionId>),
    /// To `DrainHome`: what the partition has.
    HomeDrained(VersionVector),
    /// To `TellAgain`: it is told.
    ToldAgain,
    /// To `Groups`: those of them that the one who was asked leads for sure.
    Groups(Vec<LedGroup>),
    /// To `Health`.
    Health(NodeHealth),
    /// To `OwnThrough`.
    OwnThrough(Hlc),
    /// To any: the node has no groups yet, and has done nothing.
    Starting,
    /// To `Survey`.
    Surveyed(NodeReport),
    /// To `Salvage`.
    Salvage(SalvageProgress),
}

/// What a leader proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// In which it was made: under another one it takes no effect.
    pub epoch: Epoch,
    /// Of the process that has made it.
    pub boot_id: u64,
    /// Counts the proposals of that process in this partition.
    pub number: u64,
    /// What to do, as [`encode_entry`] writes it; none of the entry with which a leader begins.
    pub entry: Option<Bytes>,
}

impl GroupRequest {
    /// In whose name it speaks: that of a leader or a candidate, which must have sent it itself.
    #[must_use]
    pub fn speaker(&self) -> Option<RaftNodeId> {
        match self {
            Self::Append { vote, .. } | Self::Vote { vote, .. } | Self::Install { vote, .. } => {
                Some(vote.leader)
            }
            Self::Yield { epoch, .. } => Some(epoch.leader.into()),
            // Each group that it names is looked at by itself.
            Self::Committed(_)
            | Self::ReadIndex
            | Self::Execute(_)
            | Self::Snapshot { .. }
            | Self::ChangeNode { .. }
            | Self::Members
            | Self::Pauses(_)
            | Self::DrainHome
            | Self::TellAgain
            | Self::Groups(_)
            | Self::Health
            | Self::Survey(_)
            | Self::Salvage { .. }
            | Self::OwnThrough => None,
        }
    }

    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(REQUEST_FORMAT, self).into()
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a group request", REQUEST_FORMAT, bytes)
    }
}

impl GroupAnswer {
    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(ANSWER_FORMAT, self).into()
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a group response", ANSWER_FORMAT, bytes)
    }
}

impl Proposal {
    /// The bytes.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(PROPOSAL_FORMAT, self).into()
    }

    /// Reads what [`Self::encode`] wrote.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode_versioned("a proposal", PROPOSAL_FORMAT, bytes)
    }
}

/// What the nodes of a region agree on, as they store and send it.
pub fn encode_entry(entry: &Entry) -> Vec<u8> {
    codec::encode_versioned(ENTRY_FORMAT, entry)
}

/// Reads what [`encode_entry`] wrote.
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, DecodeError> {
    codec::decode_versioned("an entry", ENTRY_FORMAT, bytes)
}

#[cfg(test)]
#[path = "group_test.rs"]
mod tests;
