//! What nodes send each other, in their region and to others: one message is one frame. The tables in docs/internals.md say for
//! each its source, target, meaning and what must be durable before it is sent. The order of the variants is on the wire: append only.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::agreement::{BootstrapAnswer, MemberId};
use crate::model::digest::LeafId;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{
    ClusterName, Incarnation, NodeId, PartitionCount, PartitionId, RegionId, ReplicaId, Seq,
};
use crate::model::partition_set::PartitionSet;
use crate::model::repair::WantedRows;
use crate::model::replication::leadership::Leads;
use crate::model::trace::TraceContext;
use crate::model::vector::{Dot, VersionVector};
use crate::wire::codec::{self, DecodeError};
use crate::wire::heartbeat::{Acknowledgement, NodeHeartbeat};
use crate::wire::snapshot::SnapshotId;

/// The newest protocol that this version speaks.
pub const PROTOCOL_VERSION: u16 = 10;
/// The oldest that it speaks: what is newer is not sent to a node that speaks no other.
pub const PROTOCOL_VERSION_MIN: u16 = 10;
/// A commit, named by its partition and last change, and the spans of traces that it has ended.
pub type TracedCommit = (PartitionId, Dot, Vec<TraceContext>);

const FRAME_FORMAT: u8 = 2;

/// What one request or answer takes in a frame beside its bytes, at most: three numbers of up to 9 bytes, a partition and
/// the tag of a result.
pub const ENVELOPE_BYTES_MAX: usize = 32;

/// Who a node says it is, when a connection begins. The certificate must say the same.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The oldest protocol it speaks.
    pub protocol_min: u16,
    /// The newest protocol it speaks.
    pub protocol_max: u16,
    /// Its software version, for people.
    pub software: String,
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its region.
    pub region: RegionId,
    /// Its node.
    pub node: NodeId,
    /// The partitions of its cluster.
    pub partitions: PartitionCount,
    /// That of its data folder: node and incarnation are the member that the groups of its region know.
    pub incarnation: Incarnation,
    /// Drawn when its process started: connections to another boot of it lead nowhere.
    pub boot_id: u64,
    /// What its `auth.key` is recognised by; none where it has none. Who has another one does not know the same keys of clients.
    pub auth_key: Option<[u8; 32]>,
}

impl Introduction {
    /// Who it is to the groups of its region.
    #[must_use]
    pub fn member(&self) -> MemberId {
        MemberId {
            node: self.node,
            incarnation: self.incarnation,
        }
    }
}

/// Names a request among those of the node that asks, as long as its process lives; counts from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct CallId(pub u64);

impl CallId {
    /// The id after this one.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A short request, about a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRequest {
    /// Answered by it.
    pub id: CallId,
    /// Which.
    pub partition: PartitionId,
    /// How long the sender waits, in milliseconds.
    pub timeout_ms: u32,
    /// What is asked; opaque here.
    pub body: Bytes,
}

/// The answer to a [`CallRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallAnswer {
    /// To this request.
    pub id: CallId,
    /// What is answered, opaque here; or why there is no answer, for people.
    pub result: Result<Bytes, String>,
}

/// A partition's vector.
pub type PartitionVector = (PartitionId, VersionVector);

/// A moment by the clock of a process, which only that process understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// Drawn at its start: ticks of another boot mean nothing.
    pub boot_id: u64,
    /// Microseconds since its start.
    pub tick: u64,
}

/// Why a receiver wants a partition again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewindReason {
    /// Its queue of commits that wait for others is full.
    Full,
    /// A stamp is too far in the future: the link is quarantined until that is no longer so.
    Clock,
    /// Its disk is full or its store failed.
    Storage,
    /// An entry cannot be applied: this partition's lane stops.
    Poison,
    /// Another node of its region leads the partition, or none: it is sent there once that node has told so.
    NotLeader,
}

/// Commits of some partitions, encoded as in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Commits {
    /// In log order inside each partition.
    pub parts: Vec<(PartitionId, Vec<Bytes>)>,
}

/// [`Commits`], compressed or not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Batch {
    /// As they are.
    Plain(Commits),
    /// Encoded, then compressed by Zstandard.
    Zstd {
        /// Length before compression; bounded by the frame limit.
        plain_bytes: u32,
        /// The compressed bytes.
        bytes: Bytes,
    },
}

impl Batch {
    /// Bytes before compression; none of what is not compressed.
    #[must_use]
    pub fn plain_bytes(&self) -> Option<u32> {
        match self {
            Self::Plain(_) => None,
            Self::Zstd { plain_bytes, .. } => Some(*plain_bytes),
        }
    }
}

/// What a node tells those of other regions at intervals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender's physical time.
    pub sent_at: WallTime,
    /// What it has durably applied: vectors that changed since the last heartbeat on this connection.
    pub vectors: Vec<PartitionVector>,
    /// The clock promise: in what the sender leads, later commits of its region have greater stamps, but for `busy`.
    pub through: Hlc,
    /// Partitions of which nothing is promised: commits of the sender are on their way to its disk, or a later leader
    /// could still give lower stamps.
    pub busy: Vec<PartitionId>,
    /// The sender's own time, to be sent back.
    pub own: Ping,
    /// The last that the sender has heard from the receiver; none yet.
    pub heard: Option<Ping>,
    /// What the sender leads in its region, for which alone it can promise; none when it is what it has told last on this
    /// connection. Always told first.
    pub leads: Option<Leads>,
    /// The incarnation of a single-node region, once it is confirmed. A multi-node region sends
    /// `None`, because the terms in `leads` contain its incarnations.
    pub name: Option<Incarnation>,
}

/// A receiver wants a partition again, from a vector on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// Which.
    pub partition: PartitionId,
    /// What is durably applied of it.
    pub vector: VersionVector,
    /// Why.
    pub reason: RewindReason,
    /// For people.
    pub detail: String,
}

/// What a node says of its region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedThere {
    /// What was durably applied when it was sent, in what the sender leads. Partitions without changes are left out.
    pub vectors: Vec<PartitionVector>,
    /// What the sender leads of what was asked for: it answers for nothing else.
    pub leads: Leads,
    /// What it would lead if its region had it: it does not have what others had when it began (decision 0027).
    pub missing: PartitionSet,
}

/// One message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// First on the control stream, from the dialler.
    Hello(Introduction),
    /// The answer.
    Welcome(Introduction),
    /// On a stream for short requests: whatever waited.
    Requests(Vec<CallRequest>),
    /// On the same stream, back: whatever was ready, in any order.
    Answers(Vec<CallAnswer>),
    /// First and only on a request stream: what the receiver shall answer for a client or an operator
    /// ([`requests`](crate::wire::requests)); opaque here.
    Question(Bytes),
    /// An answer on a request stream: some of its bytes, opaque here.
    AnswerPart(Bytes),
    /// The end of such an answer: that was all of it; or why there is none, for people.
    AnswerEnd(Result<(), String>),
    /// In a region, on the control stream, at intervals.
    NodeHeartbeat(Arc<NodeHeartbeat>),
    /// In a region, on the control stream, back.
    AcknowledgeHeartbeat(Acknowledgement),
    /// In a region, first and only on a request stream: do you have a bootstrap record? To the first node of the region by name "no" is
    /// a promise.
    AskBootstrap,
    /// The answer.
    Bootstrap(BootstrapAnswer),
    /// To another region, on the control stream, at intervals.
    Heartbeat(Heartbeat),
    /// First on a lane.
    OpenLane {
        /// Which of them.
        lane: u8,
    },
    /// On a lane: commits of the sender's region.
    Batch(Batch),
    /// On a lane, back: durably applied up to these vectors. Also the first on the control stream, back, with those of every partition
    /// that has applied something.
    Acknowledge(Vec<PartitionVector>),
    /// On a lane, back: send this partition again from its vector on.
    Rewind(Rewind),
    /// First and only on a request stream: commits that the asker misses.
    Fetch {
        /// Of this partition.
        partition: PartitionId,
        /// Of this replica, which may be any.
        replica: ReplicaId,
        /// From here.
        first_seq: Seq,
        /// To here.
        last_seq: Seq,
    },
    /// The answer, before the stream ends: as far as the log has them, then [`Message::FetchEnd`].
    Fetched(Batch),
    /// No more commits follow.
    FetchEnd {
        /// Whether the log had everything that was asked for.
        complete: bool,
    },
    /// First and only on a request stream: what have you durably applied?
    AskVectors {
        /// Of these partitions; of all, if none is named.
        partitions: Vec<PartitionId>,
    },
    /// The answer.
    Vectors(AppliedThere),
    /// On the control stream, right after a heartbeat that tells all vectors: the digests at these vectors.
    Digests {
        /// By partition, cut to 64 bits.
        sums: Vec<(PartitionId, u64)>,
    },
    /// On a lane, before the batch with these commits: requests that are followed have made them. Sent for nothing else.
    Traced(Vec<TracedCommit>),
    /// First and only on a request stream: rows of a partition, as no log brings them. The parts of the answer are chunks of a snapshot
    /// with rows, in order, until the last.
    AskRows {
        /// Which.
        partition: PartitionId,
        /// What the answer is called, drawn by the asker.
        snapshot: SnapshotId,
        /// Which of its rows.
        wanted: WantedRows,
    },
    /// First and only on a request stream: where does the digest of a partition differ from this one?
    AskDigest {
        /// Which.
        partition: PartitionId,
        /// The sums of neighbouring leaves, cut to 64 bits; none of those that are not asked about.
        sums: Vec<Option<u64>>,
        /// The asker has found other rows there. Whoever is asked may be the one who is wrong, and compares them, too.
        has_differed: bool,
    },
    /// The answer, unless there is none.
    Digest {
        /// Which changes are in the rows.
        vector: VersionVector,
        /// The leaves under the sums that differ, cut to 64 bits.
        leaves: Vec<(LeafId, u64)>,
    },
    /// Instead of the answer to a `Question`: the node has no partitions yet, and has done nothing.
    Starting,
}

impl Message {
    /// The frame of this message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(FRAME_FORMAT, self).into()
    }

    /// The message of a frame.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn decode(frame: &[u8]) -> Result<Self, DecodeError> {
        let message = codec::decode_versioned("a frame", FRAME_FORMAT, frame)?;
        match &message {
            Self::Bootstrap(answer) if !answer.state.is_valid() => {
                Err(DecodeError::new("a frame", "its bootstrap record is not valid"))
            }
            _ => Ok(message),
        }
    }

    /// What it is, for errors.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Hello(_) => "hello",
            Self::Welcome(_) => "welcome",
            Self::Requests(_) => "requests",
            Self::Answers(_) => "answers",
            Self::Question(_) => "question",
            Self::AnswerPart(_) => "answer-part",
            Self::AnswerEnd(_) => "answer-end",
            Self::Starting => "starting",
            Self::NodeHeartbeat(_) => "node-heartbeat",
            Self::AcknowledgeHeartbeat(_) => "acknowledge-heartbeat",
            Self::AskBootstrap => "ask-bootstrap",
            Self::Bootstrap(_) => "bootstrap",
            Self::Heartbeat(_) => "heartbeat",
            Self::OpenLane { .. } => "open-lane",
            Self::Batch(_) => "batch",
            Self::Acknowledge(_) => "acknowledge",
            Self::Rewind(_) => "rewind",
            Self::Fetch { .. } => "fetch",
            Self::Fetched(_) => "fetched",
            Self::FetchEnd { .. } => "fetch-end",
            Self::AskVectors { .. } => "ask-vectors",
            Self::Vectors(_) => "vectors",
            Self::Digests { .. } => "digests",
            Self::Traced(_) => "traced",
            Self::AskRows { .. } => "ask-rows",
            Self::AskDigest { .. } => "ask-digest",
            Self::Digest { .. } => "digest",
        }
    }
}

#[cfg(test)]
#[path = "messages_test.rs"]
mod tests;
