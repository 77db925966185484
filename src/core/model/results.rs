//! Protocol-independent results of requests, as returned to the API and to other nodes.

mod typed;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::causality::{Lineage, VersionVector};
use crate::model::ids::{Namespace, PartitionId, SubKey};
use crate::model::namespaces::NamespaceConfiguration;
use crate::model::namespaces::usage::{NamespaceUsage, Quota};
use crate::model::objects::bucket::ObjectPosition;
use crate::model::objects::object::ObjectVersion;
use crate::model::objects::{SearchPage, StorageClass};
use crate::model::partitions::DigestSum;
use crate::model::records::idempotency::WriteResult;
use crate::model::records::rows::{LossReason, ObjectSummary, Row};
use crate::model::records::{MergeHandler, RecordId, RecordType, Version};
use crate::model::request::Order;
use crate::model::time::WallTime;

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
    Digests(Vec<PartitionDigest>),
    /// An object version, which may be a delete marker. `None` if it does not exist.
    Object(Option<ObjectView>),
    /// A multipart upload with a page of its parts.
    Upload(UploadView),
    /// A page of a bucket listing.
    Objects(ObjectPage),
    /// A barrier request completed. It returns no data other than the session token in the
    /// response.
    Barrier,
    /// A page of search results.
    Search(SearchPage),
    /// The configured namespaces.
    Summaries(BTreeMap<Namespace, NamespaceSummary>),
    /// A part of a set, map or sorted set.
    Collection(CollectionPage),
    /// Records of one type.
    Records(RecordPage),
    /// The requested rows, in the order of the request. `None` for rows in partitions that the
    /// responding node was not queried for.
    Rows(Vec<Option<Row>>),
}

/// A page of a set, map or sorted set, or its size.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CollectionPage {
    pub entries: Vec<CollectionEntry>,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<String>,
    /// Number of members or fields in the whole collection, if only the size was requested.
    pub size: Option<u64>,
    /// Expiration time of the whole collection.
    pub expires_at: Option<WallTime>,
}

/// A member or field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectionEntry {
    pub name: String,
    /// The value of a field or the score of a member, as JSON text. Empty for a set member.
    pub json: Bytes,
    /// Expiration time of this member or field alone.
    pub expires_at: Option<WallTime>,
}

impl CollectionPage {
    /// Returns the expiration times of the members or fields that have their own TTL.
    #[must_use]
    pub fn expirations(&self) -> BTreeMap<String, WallTime> {
        let expiration = |entry: &CollectionEntry| entry.expires_at.map(|at| (entry.name.clone(), at));
        self.entries.iter().filter_map(expiration).collect()
    }

    /// Converts the page to the result of `Query::Parts`.
    #[must_use]
    pub fn into_parts(self, record_type: RecordType) -> QueryResult {
        let expirations = self.expirations();
        let next = self.next;
        let entries = self.entries.into_iter();
        if record_type == RecordType::Map {
            let fields = entries.map(|entry| (entry.name, entry.json)).collect();
            return QueryResult::Fields(FieldPage {
                fields,
                expirations,
                next,
            });
        }
        let members = entries.map(|entry| entry.name).collect();
        QueryResult::Members(MemberPage {
            members,
            expirations,
            next,
        })
    }

    /// Converts the result of `Query::Parts`.
    fn from_parts(
        parts: impl IntoIterator<Item = (String, Bytes)>,
        expirations: &BTreeMap<String, WallTime>,
        next: Option<String>,
    ) -> Self {
        let entry = |(name, json): (String, Bytes)| CollectionEntry {
            expires_at: expirations.get(&name).copied(),
            name,
            json,
        };
        Self {
            entries: parts.into_iter().map(entry).collect(),
            next,
            ..Self::default()
        }
    }
}

/// A page of records of one type in a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPage {
    /// The records, each with its row if rows were requested.
    pub records: Vec<(ListedKey, Option<Row>)>,
    pub order: Order,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

impl From<ListingPage> for RecordPage {
    fn from(page: ListingPage) -> Self {
        Self {
            records: page.keys.into_iter().map(|listed| (listed, None)).collect(),
            order: Order::Ascending,
            next: page.next,
        }
    }
}

impl From<RecordPage> for ListingPage {
    fn from(page: RecordPage) -> Self {
        Self {
            keys: page.records.into_iter().map(|(listed, _)| listed).collect(),
            next: page.next,
        }
    }
}

/// Encoded conflict log entries in key order. A newest-first page has inverted keys.
#[derive(Debug)]
pub struct RawConflictPage {
    pub entries: Vec<(Bytes, Bytes)>,
    /// Whether more entries follow.
    pub is_truncated: bool,
}

/// The settings of a namespace that listings show. They contain no keys, so they may leave the
/// namespace's placement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamespaceSummary {
    pub quota: Quota,
    pub bucket: Option<BucketSummary>,
    pub merge_handler: Option<MergeHandler>,
}

impl NamespaceSummary {
    /// Returns whether the namespace is a bucket with Object Lock.
    #[must_use]
    pub fn has_object_lock(&self) -> bool {
        self.bucket.as_ref().is_some_and(|bucket| bucket.has_object_lock)
    }
}

/// An entry in the list of buckets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSummary {
    pub created: WallTime,
    /// The location constraint with which the bucket was created.
    pub location: Option<String>,
    pub has_object_lock: bool,
}

/// A version of an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectView {
    /// The version ID, which may be `null`.
    pub id: SubKey,
    /// Timestamp and origin of the write.
    pub written: Version,
    /// The object version as it was written, but with its current lock and storage class.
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
        class: StorageClass,
    },
}

/// A page of set members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPage {
    /// Members in byte order.
    pub members: Vec<String>,
    /// Expiration times of the members that have a TTL.
    pub expirations: BTreeMap<String, WallTime>,
    /// Cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// A page of map fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldPage {
    /// Field names and their JSON-encoded values, in byte order of the names.
    pub fields: Vec<(String, Bytes)>,
    /// Expiration times of the fields that have a TTL.
    pub expirations: BTreeMap<String, WallTime>,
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
    /// Identifies the entry within its region.
    pub id: String,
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
    /// Content type of the losing value, if the record is a register.
    pub content_type: Option<String>,
}

/// A page of the conflict log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConflictPage {
    pub conflicts: Vec<ConflictView>,
    /// Opaque cursor for the next page. `None` on the last page.
    pub next: Option<String>,
}

/// The digest of a region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestView {
    /// Root hash over all partitions.
    pub root: [u8; 32],
    /// All partitions, in order.
    pub partitions: Vec<PartitionDigest>,
}

/// The digest of a partition, and the changes that it reflects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDigest {
    pub partition: PartitionId,
    pub root: DigestSum,
    pub vector: VersionVector,
    pub lineage: Lineage,
}
