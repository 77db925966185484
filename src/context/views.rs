//! What a region shows of itself: plain data for the API, other nodes, `status` and metrics.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::context::overview::{Leaderless, RegionNodeStatus};
use crate::model::bucket::ObjectPlace;
use crate::model::digest::DigestSum;
pub use crate::model::health::RegionState;
use crate::model::hlc::WallTime;
use crate::model::idempotency::WriteResult;
use crate::model::ids::{ClusterName, Incarnation, NodeId, PartitionId, RegionId, SubKey};
use crate::model::namespace::NamespaceConfiguration;
use crate::model::object::{ObjectSummary, ObjectVersion};
use crate::model::record::{RecordId, Version};
use crate::model::rows::{LossReason, Row};
use crate::model::usage::NamespaceUsage;
use crate::model::vector::VersionVector;
use crate::ports::link::Credentials;

/// What a request is answered, before a protocol shows it.
#[derive(Debug, Serialize, Deserialize)]
pub enum Answer {
    /// What became of its writes.
    Written(WriteResult),
    /// A register, a counter, a member of a set or a field of a map.
    Row(Row),
    /// Members of a set.
    Members(MemberPage),
    /// Fields of a map.
    Fields(FieldPage),
    /// Keys of one type.
    Keys(ListingPage),
    /// How a namespace is configured.
    Configuration(NamespaceConfiguration),
    /// The namespaces that were configured or hold data, and how much they take.
    Namespaces(NamespaceUsage),
    /// Entries of the conflict ledger, oldest first: keys and values as they are stored.
    Conflicts {
        /// They.
        entries: Vec<(Bytes, Bytes)>,
        /// There are more.
        is_cut: bool,
    },
    /// By partition: the sum of its rows, and what it covers.
    Digests(Vec<(PartitionId, DigestSum, VersionVector)>),
    /// A version of an object, be it a delete marker; none if it is not there.
    Object(Option<ObjectView>),
    /// An upload with some of its parts.
    Upload(UploadView),
    /// A listing of a bucket.
    Objects(ObjectPage),
    /// A barrier was reached. The response's session token is the result.
    Barrier,
}

/// A version of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectView {
    /// Its id, which may be `null`.
    pub id: SubKey,
    /// When it was written, and where.
    pub written: Version,
    /// What was written.
    pub version: Arc<ObjectVersion>,
    /// Its tags as they are now.
    pub tags: Vec<(String, String)>,
    /// The same of its access control list; none where it was never given one.
    pub acl: Option<String>,
}

/// An upload of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadView {
    /// When it was begun, and what the object will be. None if there is no such upload, or none any more, whatever parts are left.
    pub begun: Option<(Version, Arc<ObjectVersion>)>,
    /// In the order of their numbers.
    pub parts: Vec<UploadPartView>,
    /// The number behind which it goes on; none at the end.
    pub next: Option<u32>,
}

/// A part of an upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadPartView {
    /// From 1 on.
    pub number: u32,
    /// When it was written, and where.
    pub written: Version,
    /// What it is.
    pub part: Arc<ObjectVersion>,
}

/// Some entries of a listing of a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPage {
    /// In the order of their places: by name, and of versions of one key the newest first.
    pub entries: Vec<ObjectEntry>,
    /// Where to go on; none at the end.
    pub next: Option<ObjectPlace>,
}

/// An entry of a listing of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectEntry {
    /// Its name says the key or common prefix.
    pub place: ObjectPlace,
    /// What is there.
    pub shown: ListedObject,
}

/// What a listing of a bucket shows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListedObject {
    /// Keys that begin alike.
    CommonPrefix,
    /// A version of an object.
    Version {
        /// What it is.
        summary: ObjectSummary,
        /// Whether it is the current one.
        is_current: bool,
    },
    /// An upload, whose id is that of the place.
    Upload {
        /// When it was begun, and where. None of one that has ended and has left parts behind, for whoever tidies up.
        begun: Option<Version>,
    },
}

/// Members of a set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPage {
    /// In byte order.
    pub members: Vec<String>,
    /// Where to go on; none at the end.
    pub next: Option<String>,
}

/// Fields of a map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldPage {
    /// In byte order; values are JSON texts.
    pub fields: Vec<(String, Bytes)>,
    /// Where to go on; none at the end.
    pub next: Option<String>,
}

/// A key in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedKey {
    /// The key.
    pub key: String,
    /// Bytes of a register's value; members of a set or fields of a map; 0 for counters.
    pub size: u64,
    /// A register's content type.
    pub content_type: Option<String>,
    /// A register's version.
    pub version: Option<Version>,
}

/// Keys of one type in a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingPage {
    /// In byte order.
    pub keys: Vec<ListedKey>,
    /// Where to go on; none at the end.
    pub next: Option<String>,
}

/// An entry of the conflict ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictView {
    /// The record.
    pub record: RecordId,
    /// The field, of a map.
    pub field: Option<SubKey>,
    /// What is visible instead.
    pub winner: Version,
    /// What is not.
    pub loser: Version,
    /// When this region decided.
    pub lost_at: WallTime,
    /// Why.
    pub reason: LossReason,
    /// The bytes that lost; none if a delete lost.
    pub value: Option<Bytes>,
}

/// A page of the conflict ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictPage {
    /// Oldest first.
    pub conflicts: Vec<ConflictView>,
    /// Where to go on (opaque); none at the end.
    pub next: Option<String>,
}

/// The state of a link to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkState {
    /// Changes flow.
    Up,
    /// There is no connection.
    Down,
    /// An operator has stopped it, here or there.
    Paused,
    /// Stamps are too far in the future: nothing is taken until clocks agree again.
    Quarantined,
    /// The log no longer has what the peer needs: it must be brought up by a resync.
    Resync,
}

impl LinkState {
    /// The name in answers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Down => "down",
            Self::Paused => "paused",
            Self::Quarantined => "quarantined",
            Self::Resync => "resync",
        }
    }
}

/// A peer region, as seen from here.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerView {
    /// The peer.
    pub region: RegionId,
    /// What it is worth, as far as this region can tell.
    pub state: RegionState,
    /// The link to it.
    pub link: LinkState,
    /// Round-trip time; none while there is no connection.
    pub rtt_ms: Option<f64>,
    /// How far this region's view of the peer is behind; 0 when idle and caught up.
    pub lag_ms: u64,
    /// Changes of the peer that it has told of and this region has not applied.
    pub behind_changes: u64,
    /// How long it takes until they are applied, at the pace of the last seconds; none when nothing is missing or it does
    /// not become less.
    pub catch_up_ms: Option<u64>,
    /// Changes of this region that the peer has not acknowledged.
    pub backlog_changes: u64,
    /// How improbable the peer's silence is: 10^-phi; none while it was never heard.
    pub phi: Option<f64>,
    /// When the peer's certificate expires, if it was seen.
    pub certificate_expires: Option<std::time::SystemTime>,
    /// The last thing that went wrong on the link.
    pub last_error: Option<String>,
}

/// The state of a node and its links.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatusView {
    /// The cluster.
    pub cluster: ClusterName,
    /// This region.
    pub region: RegionId,
    /// Its incarnation.
    pub incarnation: u32,
    /// This node.
    pub node: NodeId,
    /// Its software version.
    pub version: String,
    /// What it is worth.
    pub state: RegionState,
    /// For how long it has been so.
    pub state_for_ms: u64,
    /// Why it is not healthy.
    pub reasons: Vec<String>,
    /// Partitions of the cluster.
    pub partitions: u16,
    /// Bytes that the partition logs hold.
    pub log_bytes: u64,
    /// About how many chunks of objects it lacks that its rows need.
    pub missing_chunks: u64,
    /// About how many bytes these have.
    pub missing_bytes: u64,
    /// What this node shows to others, and whom it trusts.
    pub credentials: Credentials,
    /// The nodes of this region, as this one sees them.
    pub nodes: Vec<RegionNodeStatus>,
    /// The partitions that no node of this region leads.
    pub leaderless: Vec<Leaderless>,
    /// The other regions.
    pub peers: Vec<PeerView>,
}

/// The digest of a region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestView {
    /// Over all partitions.
    pub root: [u8; 32],
    /// By partition: the sum of its rows, and what it covers.
    pub partitions: Vec<(DigestSum, VersionVector)>,
}

/// Why requests that clients mark as less important are refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shedding {
    /// The region's state.
    pub state: RegionState,
    /// When to try again, in seconds: sooner it cannot be over.
    pub retry_after_seconds: u64,
}

/// Health, for probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthView {
    /// This node serves requests.
    pub ready: bool,
    /// This region should receive traffic.
    pub region_serves: bool,
    /// This node is about to shut down: it finishes what it has, and should get nothing more.
    pub is_leaving: bool,
    /// The region's state.
    pub state: RegionState,
    /// Why not, or why only in part.
    pub reasons: Vec<String>,
}

/// What a node of a region is, to the region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// It votes and leads where it is placed.
    Active,
    /// It leads nothing.
    Drained,
    /// It is being removed.
    Leaving,
    /// The configuration has it, and the region does not.
    NotAdded,
}

impl NodeState {
    /// Its name in answers.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Drained => "drained",
            Self::Leaving => "leaving",
            Self::NotAdded => "not_added",
        }
    }
}

/// A node of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionNodeView {
    /// Which.
    pub node: NodeId,
    /// What it is to the region.
    pub state: NodeState,
    /// The incarnation of its data folder that is a member; none of those that are none.
    pub incarnation: Option<Incarnation>,
    /// Whether the node that answers hears it.
    pub is_reached: bool,
    /// Partitions that it has, or is getting.
    pub copies: u16,
    /// Partitions in which it votes.
    pub votes: u16,
    /// Partitions that it leads, as far as the node that answers knows.
    pub leads: u16,
}

/// The nodes of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodesView {
    /// Which region.
    pub region: RegionId,
    /// How many nodes are to vote for each partition.
    pub replication_factor: usize,
    /// Partitions of the cluster.
    pub partitions: u16,
    /// Partitions whose members are as they should be.
    pub settled: u16,
    /// In the order of their names.
    pub nodes: Vec<RegionNodeView>,
}
