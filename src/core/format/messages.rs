//! Messages between nodes, within and across regions. Each message is one frame.
//!
//! The tables in docs/internals/replication.md list each message's response, stream and
//! purpose. Variant order is part of the wire format, so only append new variants.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::format::heartbeat::{Acknowledgement, NodeHeartbeat, RepeatedHeartbeat};
use crate::format::snapshot::SnapshotId;
use crate::model::TraceContext;
use crate::model::causality::{Dot, VersionVector};
use crate::model::cluster::placement::PlacementId;
use crate::model::cluster::{Announcement, Epoch, FeatureLevel, LevelState, PeerNode, RegionList};
use crate::model::consensus::{BootstrapResponse, MemberId};
use crate::model::ids::{
    ClusterName, Incarnation, NodeId, PartitionCount, PartitionId, RegionId, ReplicaId, Seq,
};
use crate::model::partitions::repair::RowSelection;
use crate::model::partitions::{LeafId, PartitionSet};
use crate::model::replication::leadership::LeadershipClaim;
use crate::model::time::{Hlc, WallTime};

/// The newest supported protocol version.
pub const PROTOCOL_VERSION: u16 = FeatureLevel::LATEST.protocol_version();
/// Links a commit to the trace contexts of the requests that produced it. The commit is identified
/// by its partition and the dot (replica ID and sequence number) of its last change.
pub type TracedCommit = (PartitionId, Dot, Vec<TraceContext>);

const FRAME_FORMAT: u8 = 2;
// Encoded variant indexes of `Message`.
const HELLO_TAG: u8 = 0;
const WELCOME_TAG: u8 = 1;
const STREAM_REQUEST_TAG: u8 = 4;
const RESPONSE_PART_TAG: u8 = 5;

/// Maximum framing overhead per request or response: three integers of up to 9 bytes, a partition
/// ID and a result tag.
pub const ENVELOPE_BYTES_MAX: usize = 32;

/// The identity and capabilities that a node announces on a new connection. The identity must match
/// its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The protocol version of the node's required feature level. This field and `protocol_max`
    /// must remain the first two fields in all releases.
    pub protocol_min: u16,
    /// The newest supported protocol version.
    pub protocol_max: u16,
    /// The software version, for display only.
    pub software: String,
    pub cluster: ClusterName,
    pub region: RegionId,
    pub node: NodeId,
    /// The cluster's partition count.
    pub partitions: PartitionCount,
    /// The incarnation of the node's data directory. Together with `node`, it identifies the Raft
    /// member.
    pub incarnation: Incarnation,
    /// Random ID chosen at process start. Connections to the same node with another boot ID are
    /// stale.
    pub boot_id: u64,
    /// Fingerprint of the node's `auth.key` secret, if configured. Nodes with different secrets
    /// disagree on which access keys are valid.
    pub auth_key: Option<[u8; 32]>,
    /// The region list that the node follows. Set for each handshake.
    pub regions: Option<Arc<RegionList>>,
}

impl Introduction {
    /// Returns the feature level that the node requires of its peers.
    #[must_use]
    pub fn required_level(&self) -> FeatureLevel {
        FeatureLevel::from_protocol_version(self.protocol_min)
    }

    /// Returns the highest feature level that the node's binary supports.
    #[must_use]
    pub fn supported_level(&self) -> FeatureLevel {
        FeatureLevel::from_protocol_version(self.protocol_max)
    }

    /// Returns the node's identity in its region's Raft groups.
    #[must_use]
    pub fn member(&self) -> MemberId {
        MemberId {
            node: self.node,
            incarnation: self.incarnation,
        }
    }
}

/// Identifies a request within the lifetime of the calling process. Starts at 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct CallId(pub u64);

impl CallId {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// A short RPC addressed to a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallRequest {
    /// Echoed in the response.
    pub id: CallId,
    pub partition: PartitionId,
    /// How long the sender waits for the response, in milliseconds.
    pub timeout_ms: u32,
    /// The opaque request payload.
    pub body: Bytes,
}

/// The response to a [`CallRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallResponse {
    /// The ID of the request.
    pub id: CallId,
    /// The opaque response payload, or a human-readable error.
    pub result: Result<Bytes, String>,
}

/// A partition and its version vector.
pub type PartitionVector = (PartitionId, VersionVector);

/// A reading of a process-local clock, meaningful only to that process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ping {
    /// Identifies the process. Ticks from different boots are not comparable.
    pub boot_id: u64,
    /// Microseconds since the process started.
    pub tick: u64,
}

/// The reason a receiver requests retransmission of a partition's commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewindReason {
    /// The receiver's queue of commits waiting for dependencies is full.
    Full,
    /// A commit's timestamp is too far ahead of the receiver's clock. The link is quarantined until
    /// the timestamp is back within the allowed range.
    Clock,
    /// The receiver's disk is full or its store failed.
    Storage,
    /// An entry cannot be applied, so the replication lane that carries the partition stops.
    Poison,
    /// The receiver does not lead the partition. Shipping resumes once a node in its region
    /// announces leadership.
    NotLeader,
}

/// Commits from one or more partitions, in their log encoding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct Commits {
    /// Each partition's commits, in log order.
    pub parts: Vec<(PartitionId, Vec<Bytes>)>,
}

/// Optionally compressed [`Commits`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicationBatch {
    /// Uncompressed.
    Plain(Commits),
    /// Encoded, then compressed by Zstandard.
    Zstd {
        /// Length before compression; bounded by the frame limit.
        plain_bytes: u32,
        /// The compressed bytes.
        bytes: Bytes,
    },
}

impl ReplicationBatch {
    /// Returns the size before compression, or `None` for an uncompressed batch.
    #[must_use]
    pub fn plain_bytes(&self) -> Option<u32> {
        match self {
            Self::Plain(_) => None,
            Self::Zstd { plain_bytes, .. } => Some(*plain_bytes),
        }
    }
}

/// The periodic message that a node sends to nodes in other regions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The sender's physical time.
    pub sent_at: WallTime,
    /// Version vectors of the changes that the sender has durably applied. Includes only the
    /// vectors that changed since the last heartbeat on this connection, in
    /// [compressed form](crate::model::replication::vector_stream).
    pub vectors: Vec<PartitionVector>,
    /// The closed timestamp: all future commits from the sender's region will have greater
    /// timestamps. Applies to the partitions that the sender leads, except for the partitions in
    /// `busy`.
    pub through: Hlc,
    /// Partitions that the closed timestamp does not cover, because commits are still being written
    /// or a future leader could assign lower timestamps.
    pub busy: Vec<PartitionId>,
    /// The sender's clock reading, for the receiver to echo.
    pub ping: Ping,
    /// The last ping that the sender received from this peer, if any.
    pub echo: Option<Ping>,
    /// The partitions that the sender leads. The closed timestamp applies only to these partitions.
    /// Always set in a connection's first heartbeat, and `None` in later heartbeats if unchanged.
    pub leads: Option<LeadershipClaim>,
    /// The incarnation of the sender's region, sent only by a single-node region whose incarnation
    /// is confirmed. A multi-node region sends `None`, because its incarnations are part of the
    /// Raft terms in `leads`.
    pub incarnation: Option<Incarnation>,
}

/// A receiver's request to resend the commits of a partition that are not covered by `vector`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    pub partition: PartitionId,
    /// The receiver's durably applied version vector.
    pub vector: VersionVector,
    pub reason: RewindReason,
    /// Human-readable details.
    pub detail: String,
}

/// A node's report of the changes that its region has applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedReport {
    /// Version vectors of the changes that the sender had durably applied when it sent the report.
    /// Covers the partitions that the sender leads, and omits partitions that have no changes.
    pub vectors: Vec<PartitionVector>,
    /// The requested partitions that the sender leads. The report covers no other partitions.
    pub leads: LeadershipClaim,
    /// Partitions that the sender cannot lead yet because they have not completed their initial
    /// resync (decision 0027).
    pub missing: PartitionSet,
}

/// A node's durable feature level, and its view of the cluster's members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LevelReport {
    pub state: LevelState,
    /// Epoch of the node's region list.
    pub epoch: Epoch,
    /// The nodes that the sender's `regions.toml` lists for the sender's region.
    pub nodes: Vec<NodeId>,
}

/// A message of the peer protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Message {
    /// The dialing node's first message on the control stream.
    Hello(Introduction),
    /// Response to `Hello`.
    Welcome(Introduction),
    /// A batch of queued requests on a stream for short RPCs.
    Requests(Vec<CallRequest>),
    /// A batch of responses on the same stream as their requests, in any order.
    Responses(Vec<CallResponse>),
    /// An opaque request on behalf of a client or an operator (see
    /// [`requests`](crate::format::requests)). Sent on its own request stream.
    StreamRequest(Bytes),
    /// An opaque part of the response on a request stream.
    ResponsePart(Bytes),
    /// Ends the response on a request stream, with success or a human-readable error.
    ResponseEnd(Result<(), String>),
    /// Periodic heartbeat on the control stream within a region.
    NodeHeartbeat(Arc<NodeHeartbeat>),
    /// Response to `NodeHeartbeat`, on the control stream.
    AcknowledgeHeartbeat(Acknowledgement),
    /// Requests the bootstrap record of a node in the same region. Sent on its own request stream.
    /// If the requester is the node whose name sorts first in the region, a response of "no record"
    /// is binding on the responder.
    GetBootstrap,
    /// The bootstrap state returned for a bootstrap record request.
    Bootstrap(BootstrapResponse),
    /// Periodic heartbeat on the control stream between regions.
    Heartbeat(Heartbeat),
    /// Opens a lane, which is a stream that replicates commits to another region. Always the first
    /// message on that stream.
    OpenLane {
        /// The lane number. The express lane is 254 and the bulk lane is 255.
        lane: u8,
    },
    /// Commits from the sender's region, sent on a lane.
    Batch(ReplicationBatch),
    /// Acknowledges commits on a replication lane by reporting the version vectors that the
    /// receiver has durably applied. Also sent as the first reply on the control stream, where it
    /// covers every partition with applied changes. The vectors on a lane are
    /// [compressed](crate::model::replication::vector_stream).
    Acknowledge(Vec<PartitionVector>),
    /// Requests retransmission of commits. Sent by the receiving side of a replication lane.
    Rewind(Rewind),
    /// Requests commits that the sender is missing. Sent on its own request stream.
    Fetch {
        partition: PartitionId,
        /// The origin of the commits, which may be any replica.
        replica: ReplicaId,
        /// The first requested sequence number.
        first_seq: Seq,
        /// The last requested sequence number, inclusive.
        last_seq: Seq,
    },
    /// Response to `Fetch`: the requested commits that are still in the log, followed by
    /// [`Message::FetchEnd`].
    Fetched(ReplicationBatch),
    /// No more commits follow.
    FetchEnd {
        /// Whether the log had all requested commits.
        complete: bool,
    },
    /// Requests the receiver's durably applied version vectors. Sent on its own request stream.
    GetVectors {
        /// The partitions to report. Empty means all partitions.
        partitions: Vec<PartitionId>,
    },
    /// Response to `GetVectors`.
    Vectors(AppliedReport),
    /// The sender's partition digests, taken at the version vectors in the preceding heartbeat.
    /// Sent on the control stream directly after a heartbeat that carries all version vectors.
    Digests {
        /// Each partition's digest, truncated to 64 bits.
        sums: Vec<(PartitionId, u64)>,
    },
    /// Trace contexts for commits in the next batch on a lane. Sent only for commits from traced
    /// requests.
    Traced(Vec<TracedCommit>),
    /// Requests a partition's rows when log shipping cannot supply them. Sent on its own request
    /// stream. The response parts are the chunks of a row snapshot, in order.
    GetRows {
        partition: PartitionId,
        /// The snapshot's ID, chosen by the requester.
        snapshot: SnapshotId,
        /// Selects the rows to send.
        wanted: RowSelection,
    },
    /// Requests that the receiver compare its digest of a partition with `sums` and return the
    /// parts that differ. Sent on its own request stream.
    GetDigest {
        partition: PartitionId,
        /// The requester's digest, as one sum per group of adjacent leaves, truncated to 64 bits.
        /// `None` excludes a group from the comparison.
        sums: Vec<Option<u64>>,
        /// Whether the requester has already found rows that differ. If so, the receiver starts its
        /// own comparison, because its rows may be the corrupt copy.
        has_differed: bool,
    },
    /// Successful response to `GetDigest`.
    Digest {
        /// The version vector at which the digest was taken.
        vector: VersionVector,
        /// The responder's digest leaves in each group whose sum did not match the request. Leaf
        /// sums are truncated to 64 bits.
        leaves: Vec<(LeafId, u64)>,
    },
    /// A `StreamRequest` was not executed because the node's partitions have not started yet.
    Starting,
    /// The members of the sender's region that were declared lost. Sent on its own request stream.
    /// The receiver responds with [`Message::ResponseEnd`] once it has stored them.
    Fenced(BTreeSet<MemberId>),
    /// The sender's region list. On its own request stream, the receiver adopts the list if it is
    /// newer, and responds with its durable list. Also sent instead of `Welcome` if the list is the
    /// reason for rejecting the dialing node.
    Regions(Arc<RegionList>),
    /// The sender's routes and subscriptions. In a cluster with hubs, sent on the control stream
    /// between neighbors whenever the content changes.
    Routes(Announcement),
    /// Makes a new connection one hop of a tunnel. Lists the dialing node, the hubs and the target.
    /// The handshake follows on the next stream.
    OpenTunnel(Vec<PeerNode>),
    /// Response to `OpenTunnel`, once all further hops are connected.
    TunnelOpened {
        /// Round-trip time between the sender and the target.
        round_trip_micros: u32,
        /// Expiry of the target's certificate in Unix seconds. `None` if the sender is the target.
        certificate_expires: Option<u32>,
    },
    /// Replaces `Heartbeat` on the first hop of a tunnel. The hub adds the other fields.
    Echo { ping: Ping, echo: Option<Ping> },
    /// Requests the state of a placement's engine. As the first message of a connection or tunnel,
    /// also passes the connection to that engine, whose handshake follows on the next stream.
    Placement(PlacementId),
    /// Response to `Placement`: whether the engine can serve requests.
    PlacementReady(bool),
    /// An encrypted [`ProxiedRequest`](crate::format::relay::ProxiedRequest), on its own stream.
    Proxy(Bytes),
    /// The sender's feature level, which the receiver merges into its own. Sent on its own request
    /// stream, and only to a peer that supports feature level 2.
    Level(LevelState),
    /// Response to `Level`.
    LevelReport(LevelReport),
    /// On a stream that the accepting node opens, requests another connection from the dialing node.
    /// As the first message of that connection, swaps the roles of the two nodes. Sent only to a peer
    /// that supports feature level 3.
    Callback,
    /// Requests that a hub relay a partition ahead of other backlogs, because a write in `origin` is
    /// waiting for a majority. Sent on a lane, from feature level 3.
    Expedite {
        partition: PartitionId,
        origin: RegionId,
    },
    /// Replaces a `NodeHeartbeat` whose lists are unchanged, from feature level 3.
    RepeatedHeartbeat(RepeatedHeartbeat),
}

impl Message {
    /// Encodes the message as a frame.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_versioned(FRAME_FORMAT, self).into()
    }

    /// Returns the bytes that precede `request` in the frame of a [`Self::StreamRequest`].
    #[must_use]
    pub fn stream_request_prefix(request: &[u8]) -> Vec<u8> {
        codec::encode_versioned(FRAME_FORMAT, &(STREAM_REQUEST_TAG, request.len()))
    }

    /// Decodes a frame.
    ///
    /// # Errors
    /// [`DecodeError`] if the frame is malformed.
    pub fn decode(frame: &[u8]) -> Result<Self, DecodeError> {
        let message = codec::decode_versioned("a frame", FRAME_FORMAT, frame)
            .map_err(|error| newer_introduction(frame).unwrap_or(error))?;
        match &message {
            Self::Bootstrap(response) if !response.state.is_valid() => {
                Err(DecodeError::new("a frame", "its bootstrap record is not valid"))
            }
            Self::Regions(list)
            | Self::Hello(Introduction {
                regions: Some(list), ..
            })
            | Self::Welcome(Introduction {
                regions: Some(list), ..
            }) if !list.is_valid() => Err(DecodeError::new("a frame", "its region list is not valid")),
            _ => Ok(message),
        }
    }

    /// Like [`Self::decode`], but does not copy the payload of a stream request or response part,
    /// which can be a whole chunk.
    ///
    /// # Errors
    /// [`DecodeError`] if the frame is malformed.
    pub fn decode_shared(frame: &Bytes) -> Result<Self, DecodeError> {
        if let [
            FRAME_FORMAT,
            tag @ (STREAM_REQUEST_TAG | RESPONSE_PART_TAG),
            rest @ ..,
        ] = &frame[..]
            && let Ok((len, prefix)) = codec::decode_prefix::<usize>("a frame", rest)
            && len == rest.len() - prefix
        {
            let payload = frame.slice(frame.len() - len..);
            return Ok(match *tag {
                STREAM_REQUEST_TAG => Self::StreamRequest(payload),
                _ => Self::ResponsePart(payload),
            });
        }
        Self::decode(frame)
    }

    /// Returns the message's name, for use in errors.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.into()
    }
}

/// Explains why a frame is undecodable if it is a `Hello` or `Welcome` of an unsupported level.
fn newer_introduction(frame: &[u8]) -> Option<DecodeError> {
    let [FRAME_FORMAT, HELLO_TAG | WELCOME_TAG, fields @ ..] = frame else {
        return None;
    };
    let (version, _) = codec::decode_prefix("a frame", fields).ok()?;
    let required = FeatureLevel::from_protocol_version(version);
    let detail = format!("it requires feature level {required}: upgrade the node that reports this error");
    (required > FeatureLevel::LATEST).then(|| DecodeError::new("the peer's handshake", detail))
}

#[cfg(test)]
#[path = "messages_test.rs"]
mod tests;
