//! Plain data types for query results and region state, used by the API, other nodes, `status` and
//! metrics.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::context::overview::{Leaderless, RegionNodeStatus};
use crate::model::bucket::ObjectPosition;
use crate::model::digest::DigestSum;
pub use crate::model::health::RegionState;
use crate::model::hlc::WallTime;
use crate::model::idempotency::WriteResult;
use crate::model::ids::{ClusterName, Incarnation, NodeId, PartitionId, RegionId, SubKey};
use crate::model::namespace::NamespaceConfiguration;
use crate::model::object::ObjectVersion;
use crate::model::record::{RecordId, Version};
use crate::model::rows::{LossReason, ObjectSummary, Row};
use crate::model::usage::NamespaceUsage;
use crate::model::vector::VersionVector;
use crate::ports::link::Credentials;

/// The protocol-independent result of a request.
#[derive(Debug, Serialize, Deserialize)]
pub enum QueryResult {
    /// The outcome of the request's writes.
    Written(WriteResult),
    /// A register, counter, set member or map field.
    Row(Row),
    /// Members of a set.
    Members(MemberPage),
    /// Fields of a map.
    Fields(FieldPage),
    /// Keys of one record type.
    Keys(ListingPage),
    /// A namespace's configuration.
    Configuration(NamespaceConfiguration),
    /// Storage usage of every namespace that is configured or holds data.
    Namespaces(NamespaceUsage),
    /// Conflict log entries, oldest first.
    Conflicts {
        /// Keys and values in their stored encoding.
        entries: Vec<(Bytes, Bytes)>,
        /// Whether more entries follow.
        is_truncated: bool,
    },
    /// The digest and version vector of each partition.
    Digests(Vec<(PartitionId, DigestSum, VersionVector)>),
    /// An object version, which may be a delete marker. `None` if it does not exist.
    Object(Option<ObjectView>),
    /// A multipart upload with a page of its parts.
    Upload(UploadView),
    /// A page of a bucket listing.
    Objects(ObjectPage),
    /// A barrier request completed. It returns no data other than the session token in the
    /// response.
    Barrier,
}

/// A version of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectView {
    /// The version ID, which may be `null`.
    pub id: SubKey,
    /// Timestamp and origin of the write.
    pub written: Version,
    /// The object version as it was written.
    pub version: Arc<ObjectVersion>,
    /// The current tags.
    pub tags: Vec<(String, String)>,
    /// The current access control list, or `None` if it was never set.
    pub acl: Option<String>,
}

/// A multipart upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadView {
    /// The timestamp and origin of the upload's start, and the metadata for the object being
    /// uploaded. `None` if the upload does not exist or has ended, even if parts remain.
    pub initiated: Option<(Version, Arc<ObjectVersion>)>,
    /// Parts sorted by number.
    pub parts: Vec<UploadPartView>,
    /// Part number after which the next page starts. `None` on the last page.
    pub next: Option<u32>,
}

/// A part of a multipart upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadPartView {
    /// Part number, starting at 1.
    pub number: u32,
    /// Timestamp and origin of the write.
    pub written: Version,
    pub part: Arc<ObjectVersion>,
}

/// A page of a bucket listing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPage {
    /// Entries sorted by name, with the versions of each key newest first.
    pub entries: Vec<ObjectEntry>,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<ObjectPosition>,
}

/// An entry in a bucket listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectEntry {
    /// Position in the listing, which includes the key or common prefix.
    pub position: ObjectPosition,
    pub item: ListedObject,
}

/// The content of a bucket listing entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListedObject {
    /// A group of keys that share a prefix.
    CommonPrefix,
    /// A version of an object.
    Version {
        summary: ObjectSummary,
        /// Whether this is the object's current version.
        is_current: bool,
    },
    /// A multipart upload. Its ID is part of the entry's position.
    Upload {
        /// Timestamp and origin of the upload's start, or `None` if the upload has ended. Ended
        /// uploads are listed so that their leftover parts can be cleaned up.
        initiated: Option<Version>,
    },
}

/// A page of set members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPage {
    /// Members in byte order.
    pub members: Vec<String>,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// A page of map fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldPage {
    /// Field names and their JSON-encoded values, in byte order of the names.
    pub fields: Vec<(String, Bytes)>,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// A key in a listing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedKey {
    pub key: String,
    /// Value size in bytes for a register, element count for a set or map, and 0 for a counter.
    pub size: u64,
    /// A register's content type.
    pub content_type: Option<String>,
    /// A register's version.
    pub version: Option<Version>,
}

/// A page of keys of one record type in a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListingPage {
    /// Keys in byte order.
    pub keys: Vec<ListedKey>,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// An entry in the conflict log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictView {
    pub record: RecordId,
    /// The affected field, if the record is a map.
    pub field: Option<SubKey>,
    /// The version that won the conflict.
    pub winner: Version,
    /// The version that was superseded.
    pub losing_version: Version,
    /// Time at which this region resolved the conflict.
    pub lost_at: WallTime,
    pub reason: LossReason,
    /// The losing value, or `None` if the losing write was a delete.
    pub value: Option<Bytes>,
}

/// A page of the conflict log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictPage {
    /// Entries, oldest first.
    pub conflicts: Vec<ConflictView>,
    /// Opaque cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// The state of a link to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LinkState {
    /// The link is connected and replicating.
    Up,
    /// There is no connection.
    Down,
    /// An operator has paused the link on either side.
    Paused,
    /// One side sent timestamps that are too far in the future. No changes are accepted until the
    /// clocks agree again.
    Quarantined,
    /// The peer needs a resync because the entries it is missing are no longer in the log.
    Resync,
}

impl LinkState {
    /// Returns the name used in API responses.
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

/// The state of a peer region as observed by this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerView {
    pub region: RegionId,
    /// The peer's health as observed from this region.
    pub state: RegionState,
    pub link: LinkState,
    /// Round-trip time, or `None` while disconnected.
    pub rtt_ms: Option<f64>,
    /// Replication lag of this region behind the peer. 0 when idle and caught up.
    pub lag_ms: u64,
    /// Number of changes that the peer has reported and this region has not applied.
    pub behind_changes: u64,
    /// Estimated time to catch up, based on the last few seconds. `None` if already caught up or if
    /// the gap is not shrinking.
    pub catch_up_ms: Option<u64>,
    /// Number of local changes that the peer has not acknowledged.
    pub backlog_changes: u64,
    /// Phi accrual suspicion level: a gap this long between messages has probability 10^-phi.
    /// `None` before the first message.
    pub phi: Option<f64>,
    /// Expiry time of the peer's certificate, if known.
    pub certificate_expires: Option<std::time::SystemTime>,
    /// The most recent error on the link.
    pub last_error: Option<String>,
}

/// The state of a node and its links.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StatusView {
    pub cluster: ClusterName,
    pub region: RegionId,
    /// The region's incarnation.
    pub incarnation: u32,
    pub node: NodeId,
    /// The node's software version.
    pub version: String,
    /// The region's health state.
    pub state: RegionState,
    /// Time spent in the current state.
    pub state_for_ms: u64,
    /// Reasons why the region is not healthy.
    pub reasons: Vec<String>,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// Total size of the partition logs.
    pub log_bytes: u64,
    /// Estimated number of referenced chunks that are missing on this node.
    pub missing_chunks: u64,
    /// Estimated total size of the missing chunks.
    pub missing_bytes: u64,
    /// This node's certificate and trusted CAs.
    pub credentials: Credentials,
    /// The nodes of this region, as observed by this node.
    pub nodes: Vec<RegionNodeStatus>,
    /// Partitions without a leader in this region.
    pub leaderless: Vec<Leaderless>,
    /// The other regions.
    pub peers: Vec<PeerView>,
}

/// The digest of a region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestView {
    /// Root hash over all partitions.
    pub root: [u8; 32],
    /// The digest and version vector of each partition.
    pub partitions: Vec<(DigestSum, VersionVector)>,
}

/// The reason why low-priority requests are being shed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shedding {
    /// The region's state.
    pub state: RegionState,
    /// Minimum time until load shedding can end.
    pub retry_after_seconds: u64,
}

/// Health report for probes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthView {
    /// Whether this node is serving requests.
    pub ready: bool,
    /// Whether this region should receive traffic.
    pub region_serves: bool,
    /// Whether this node is about to shut down. It completes in-flight requests but should receive
    /// no new ones.
    pub is_leaving: bool,
    /// The region's state.
    pub state: RegionState,
    /// Reasons why service is unavailable or degraded.
    pub reasons: Vec<String>,
}

/// The membership state of a node in its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// The node is a full member. It is a voter for its assigned partitions and may become their
    /// leader.
    Active,
    /// The node leads no partitions.
    Drained,
    /// The node is being removed.
    Leaving,
    /// The node is configured but has not been added to the region.
    NotAdded,
}

impl NodeState {
    /// Returns the name used in API responses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Drained => "drained",
            Self::Leaving => "leaving",
            Self::NotAdded => "not_added",
        }
    }
}

/// A node's membership state and partition counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionNodeView {
    pub node: NodeId,
    pub state: NodeState,
    /// Incarnation of the member's data directory, or `None` if the node is not a member.
    pub incarnation: Option<Incarnation>,
    /// Whether the node is reachable from the responding node.
    pub is_reachable: bool,
    /// Number of partitions that the node holds or is receiving.
    pub replicas: u16,
    /// Number of partitions in which the node is a voter.
    pub votes: u16,
    /// Number of partitions that the node leads, according to the responding node.
    pub leads: u16,
}

/// The nodes of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodesView {
    pub region: RegionId,
    /// Target number of voters per partition.
    pub replication_factor: usize,
    /// Number of partitions in the cluster.
    pub partitions: u16,
    /// Number of partitions whose membership matches the target placement.
    pub settled: u16,
    /// Nodes sorted by ID.
    pub nodes: Vec<RegionNodeView>,
}
