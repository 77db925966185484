//! Object versions, the location of their data, and the sub-keys of their rows.
//!
//! | record | sub-key | contents |
//! |---|---|---|
//! | object | `TIMESTAMP-REGION` | a version |
//! | | `iPOSITION.ID` | an [imported](super::import) version |
//! | | `null` | the version in an unversioned bucket |
//! | | `tags/VERSION` | tags set after the version was written |
//! | | `tags/VERSION/acl` | an ACL set after the version was written |
//! | | `tags/VERSION/storage` | a storage class or restore set after the version was written |
//! | upload | `ID/00000` | headers and metadata of the future object |
//! | | `ID/00001` to `ID/10000` | a part |
//!
//! The timestamp is inverted and written as 16 hexadecimal digits, so newer versions sort first and
//! `null` sorts last. If an upload has no `/00000` row, it has ended and its parts are garbage.
//!
//! The newest version is the current one. On equal timestamps, the first region by name wins. A
//! delete marker hides the object.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::ids::{RegionId, SubKey};
use crate::model::limits;
pub use crate::model::objects::chunk::ChunkId;
use crate::model::objects::import;
use crate::model::objects::lock::Lock;
use crate::model::objects::sse::{self, Encryption, Segment};
use crate::model::objects::storage_class::{CLASS_HEADER, RESTORE_HEADER};
use crate::model::records::Version;
use crate::model::time::Hlc;

/// Estimated encoded size of the fixed-length fields of an object value.
const FIXED_BYTES: usize = 64;
/// Maximum encoded size of a part's length.
const PART_SIZE_BYTES: usize = 9;
/// Position of the bucket ID in an upload ID, after the time and the random number.
const UPLOAD_BUCKET_DIGITS: std::ops::Range<usize> = 28..44;

/// Version ID of objects in an unversioned bucket.
pub const NULL_VERSION: &str = "null";

/// Name under which a version's ACL is stored, both in its headers and in a separate ACL row.
pub const ACL: &str = "x-amz-acl";

/// Name under which a multipart upload stores its `x-amz-acl` header, for policy conditions.
pub const CANNED_ACL: &str = "x-amz-canned-acl";

/// Name of the internal header that holds the ID of the multipart upload that created the object.
pub const UPLOAD: &str = "x-amz-upload-id";

/// Name of the internal header that holds the version's [`Lock`].
pub(crate) const LOCK: &str = "x-amz-object-lock";

/// Name of the internal header that marks a version as [written by a release](ObjectVersion::is_release).
const RELEASE: &str = "atoll-release";

/// Content type of objects uploaded without one, as in S3.
pub const CONTENT_TYPE_DEFAULT: &str = "binary/octet-stream";
/// Header with which `HeadObject` also checks that the object's data exists. The request has the value
/// `check`, and the response has `present` or `missing`.
pub const DATA_HEADER: &str = "atoll-data";

/// Approximate encoded size of a chunk or manifest reference in a row.
const REFERENCE_BYTES: usize = ChunkId::BYTES + 10;

/// A reference to one chunk of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRef {
    pub id: ChunkId,
    /// Length of the chunk in bytes.
    pub len: u32,
}

/// A reference to a manifest, which is a chunk that lists other chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRef {
    pub id: ChunkId,
    /// Number of object bytes that the manifest covers.
    pub len: u64,
}

/// The location of an object's data. Variant order is persisted, so only append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectBytes {
    /// The data is stored in the row.
    Inline(Bytes),
    /// The data is the concatenation of these chunks.
    Chunks(Vec<ChunkRef>),
    /// The data is in the chunks that these manifests list.
    Manifests(Vec<ManifestRef>),
}

impl ObjectBytes {
    /// Returns the chunks or manifests that a row with this data references directly.
    #[must_use]
    pub fn chunks(&self) -> Vec<ChunkId> {
        match self {
            Self::Inline(_) => Vec::new(),
            Self::Chunks(chunks) => chunks.iter().map(|chunk| chunk.id).collect(),
            Self::Manifests(manifests) => manifests.iter().map(|manifest| manifest.id).collect(),
        }
    }
}

impl Default for ObjectBytes {
    fn default() -> Self {
        Self::Inline(Bytes::new())
    }
}

/// An object version, an upload part, or the initial metadata of a multipart upload. All string
/// pairs are `(name, value)`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVersion {
    /// Whether this version is a delete marker, which hides the object.
    pub is_delete_marker: bool,
    /// Object size in bytes, before any encryption.
    pub size: u64,
    /// The entity tag, without quotes.
    pub etag: String,
    /// Client-supplied headers such as `content-type` and `cache-control`, plus the internal
    /// entries that [`Self::visible_headers`] omits.
    pub headers: Vec<(String, String)>,
    /// User-defined `x-amz-meta-*` metadata, without that prefix.
    pub metadata: Vec<(String, String)>,
    /// Checksums by algorithm. The `type` entry indicates whether they cover the full object, and
    /// `parts` holds the per-part checksums.
    pub checksums: Vec<(String, String)>,
    /// Size of each part, for objects created by multipart upload.
    pub part_sizes: Vec<u64>,
    /// Tags at the time of the write. Later updates are stored as [`ObjectTags`].
    pub tags: Vec<(String, String)>,
    pub bytes: ObjectBytes,
    pub encryption: Encryption,
}

impl ObjectVersion {
    /// Creates a delete marker.
    #[must_use]
    pub fn delete_marker() -> Self {
        Self {
            is_delete_marker: true,
            ..Self::default()
        }
    }

    /// Returns the chunks that this version references directly. Chunks listed in a manifest are
    /// tracked when the manifest is stored.
    #[must_use]
    pub fn chunks(&self) -> Vec<ChunkId> {
        self.bytes.chunks()
    }

    /// Returns the segments of an SSE-C or SSE-KMS object, each with the size of its plaintext.
    pub fn segments(&self) -> impl Iterator<Item = (Segment, u64)> {
        let envelope = self.encryption.envelope();
        let segments = envelope.map_or(&[][..], |envelope| &envelope.segments[..]);
        let whole = self.part_sizes.is_empty().then_some(self.size);
        segments
            .iter()
            .copied()
            .zip(self.part_sizes.iter().copied().chain(whole))
    }

    /// Returns the length of the data in [`Self::bytes`], which includes any authentication tags.
    #[must_use]
    pub fn stored_size(&self) -> u64 {
        let sealed = self.segments().map(|(_, size)| sse::sealed_size(size));
        sealed.reduce(u64::saturating_add).unwrap_or(self.size)
    }

    /// Returns whether the segments of an SSE-C or SSE-KMS object cover exactly its size.
    fn has_valid_segments(&self) -> bool {
        self.encryption.envelope().is_none_or(|envelope| {
            let sizes = self.segments().map(|(_, size)| size);
            envelope.segments.len() <= self.part_sizes.len().max(1)
                && sizes.fold(0, u64::saturating_add) == self.size
        })
    }

    /// Returns the headers without the internal entries [`ACL`], [`CANNED_ACL`], [`LOCK`] and
    /// [`UPLOAD`], without the release mark and the [storage class](Self::storage), and without the
    /// encryption headers that a multipart upload stores for policy conditions.
    pub fn visible_headers(&self) -> impl Iterator<Item = &(String, String)> {
        let headers = self
            .headers
            .iter()
            .filter(|(name, _)| !name.starts_with(sse::HEADER));
        headers.filter(|(name, _)| {
            ![
                ACL,
                CANNED_ACL,
                LOCK,
                UPLOAD,
                RELEASE,
                import::MARK,
                CLASS_HEADER,
                RESTORE_HEADER,
            ]
            .contains(&name.as_str())
        })
    }

    /// Returns whether a conditional write created this version or the version that it replaced.
    /// Deleting or overwriting such a version is a release barrier (decision 0102).
    #[must_use]
    pub fn is_release(&self) -> bool {
        self.headers.iter().any(|(name, _)| name == RELEASE)
    }

    /// Makes [`Self::is_release`] return `true`, unless the version is a delete marker.
    pub(crate) fn mark_release(&mut self) {
        if !self.is_delete_marker && !self.is_release() {
            self.headers.push((RELEASE.to_owned(), String::new()));
        }
    }

    fn text_bytes(&self) -> usize {
        let pairs = [&self.headers, &self.metadata, &self.tags];
        self.etag.len() + pairs.into_iter().map(|pairs| pair_bytes(pairs)).sum::<usize>()
    }

    /// Returns the approximate encoded size in a row.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let bytes = match &self.bytes {
            ObjectBytes::Inline(bytes) => bytes.len(),
            ObjectBytes::Chunks(chunks) => chunks.len() * REFERENCE_BYTES,
            ObjectBytes::Manifests(manifests) => manifests.len() * REFERENCE_BYTES,
        };
        self.text_bytes()
            + pair_bytes(&self.checksums)
            + self.part_sizes.len() * PART_SIZE_BYTES
            + bytes
            + self.envelope_bytes()
            + FIXED_BYTES
    }

    fn envelope_bytes(&self) -> usize {
        self.encryption.envelope().map_or(0, sse::Envelope::size_bytes)
    }

    /// Describes the first size limit or consistency check that this version violates, or returns
    /// `None` if it is valid. Every API rejects invalid versions.
    #[must_use]
    pub fn validation_error(&self) -> Option<&'static str> {
        let (size, is_bounded) = match &self.bytes {
            ObjectBytes::Inline(bytes) => {
                (bytes.len() as u64, bytes.len() <= limits::OBJECT_INLINE_BYTES_MAX)
            }
            ObjectBytes::Chunks(chunks) => (
                chunks.iter().map(|chunk| u64::from(chunk.len)).sum(),
                chunks.len() <= limits::OBJECT_CHUNKS_MAX,
            ),
            ObjectBytes::Manifests(manifests) => (
                // Lengths supplied by a peer could overflow the sum.
                manifests
                    .iter()
                    .fold(0, |sum: u64, manifest| sum.saturating_add(manifest.len)),
                manifests.len() <= limits::OBJECT_MANIFESTS_MAX,
            ),
        };
        let lock_bytes = usize::from(self.lock() != Lock::default()) * limits::OBJECT_LOCK_BYTES_MAX;
        let mark_bytes = usize::from(self.is_release()) * (RELEASE.len() + 2);
        if !is_bounded {
            Some("its inline data or chunk references exceed the row limit")
        } else if size != self.stored_size() || !self.has_valid_segments() {
            Some("its declared size does not match its data")
        } else if self.part_sizes.len() > limits::UPLOAD_PARTS_MAX {
            Some("it has too many parts")
        } else if self.text_bytes() > limits::OBJECT_TEXT_BYTES_MAX + lock_bytes + mark_bytes {
            Some("its headers, metadata and tags are too long")
        } else if pair_bytes(&self.checksums) > limits::OBJECT_CHECKSUMS_BYTES_MAX {
            Some("its checksums are too long")
        } else if self.envelope_bytes() > limits::OBJECT_ENVELOPE_BYTES_MAX {
            Some("its encryption metadata is too long")
        } else {
            None
        }
    }
}

/// Returns the approximate encoded size of name-value pairs.
#[must_use]
pub fn pair_bytes(pairs: &[(String, String)]) -> usize {
    pairs
        .iter()
        .map(|(name, value)| name.len() + value.len() + 2)
        .sum()
}

/// Tags, an [`ACL`] or a storage class set after a version was written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectTags {
    /// Timestamp of the object version that the tags belong to. The tags are ignored if that
    /// version's timestamp changes, which happens when the `null` version is overwritten.
    pub version: Version,
    pub tags: Vec<(String, String)>,
}

/// The value in an object row. Variant order is persisted, so only append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectValue {
    Version(Arc<ObjectVersion>),
    Tags(ObjectTags),
    /// Marks the `null` version as deleted. The tombstone wins over concurrent writes with older
    /// timestamps (decision 0055).
    Tombstone {
        /// Timestamp of the version that a lifecycle rule expired, or `None` for a client's delete.
        expired: Option<Version>,
    },
}

impl ObjectValue {
    /// Returns the object version, or `None` if this value holds tags or a tombstone.
    #[must_use]
    pub fn version(&self) -> Option<&Arc<ObjectVersion>> {
        match self {
            Self::Version(version) => Some(version),
            Self::Tags(_) | Self::Tombstone { .. } => None,
        }
    }

    /// Returns the approximate encoded size in a row.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Version(version) => version.size_bytes(),
            Self::Tags(tags) => pair_bytes(&tags.tags) + FIXED_BYTES,
            Self::Tombstone { .. } => FIXED_BYTES,
        }
    }
}

/// Returns the object version ID for a write with the given timestamp and region.
#[must_use]
pub fn version_id(version: Version) -> SubKey {
    let id = format!("{:016x}-{}", !version.hlc.0, version.region);
    SubKey::new(&id).expect("a timestamp and a region name fit in a sub-key")
}

/// Decodes the timestamp and region from a version ID. Returns `None` for the `null` version.
#[must_use]
pub fn version_from_id(id: &SubKey) -> Option<Version> {
    let inverted: Version = id.as_str().parse().ok()?;
    let hlc = Hlc(!inverted.hlc.0);
    Some(Version { hlc, ..inverted })
}

/// Returns the ID for a delete marker that is only just newer than `version`. The marker hides
/// `version` but never a later version, even one that has not yet arrived from another region.
#[must_use]
pub(crate) fn delete_marker_id(version: Version) -> SubKey {
    // A write in any region can have the next timestamp. The highest possible region name loses
    // that tie, and does not collide with the ID of the write.
    let region = "z"
        .repeat(limits::LABEL_BYTES_MAX)
        .parse()
        .expect("the name has valid characters and a valid length");
    let hlc = version.hlc.plus(1);
    version_id(Version { hlc, region })
}

/// Returns [`NULL_VERSION`] as a sub-key.
#[must_use]
pub fn null_version() -> SubKey {
    SubKey::new(NULL_VERSION).expect("the null version ID is a valid sub-key")
}

/// Returns whether two writes to the row `id` are the same object version. A lock change rewrites a
/// version with its original timestamp, but possibly in another region.
#[must_use]
pub fn is_same_version(id: &SubKey, one: Version, other: Version) -> bool {
    one.hlc == other.hlc && (one.region == other.region || id.as_str() != NULL_VERSION)
}

/// Parses a client-supplied version ID. Returns `None` if it is malformed.
#[must_use]
pub fn parse_version_id(text: &str) -> Option<SubKey> {
    // A version ID has the same syntax as a `Version`, with the timestamp inverted.
    let is_id = text == NULL_VERSION || text.parse::<Version>().is_ok();
    SubKey::new(text).ok().filter(|_| is_id)
}

/// Returns whether a sub-key identifies a version row rather than a tags or ACL row.
#[must_use]
pub fn is_version(part: &SubKey) -> bool {
    part.as_str() <= NULL_VERSION
}

/// Returns the sub-key of a version's tags row, or `None` if `id` is too long.
#[must_use]
pub fn tags_sub_key(id: &SubKey) -> Option<SubKey> {
    SubKey::new(&format!("tags/{id}")).ok()
}

/// Returns the sub-key of a version's ACL row, or `None` if `id` is too long.
#[must_use]
pub fn acl_sub_key(id: &SubKey) -> Option<SubKey> {
    SubKey::new(&format!("tags/{id}/acl")).ok()
}

/// Returns the sub-key of the row with a version's storage class, or `None` if `id` is too long.
#[must_use]
pub fn storage_sub_key(id: &SubKey) -> Option<SubKey> {
    SubKey::new(&format!("tags/{id}/storage")).ok()
}

/// Returns whether a sub-key of an object is from [`storage_sub_key`].
#[must_use]
pub fn is_storage_sub_key(part: &SubKey) -> bool {
    part.as_str().ends_with("/storage")
}

/// Returns the ID of the version that a row belongs to, given the sub-key of the version or of one
/// of its attributes.
#[must_use]
pub fn owning_version(part: &SubKey) -> SubKey {
    let id = part.as_str().split('/').nth(1);
    id.and_then(|id| SubKey::new(id).ok())
        .unwrap_or_else(|| part.clone())
}

/// Returns the sub-key of an upload part, or `None` if the upload ID is too long. Part 0 holds the
/// metadata of the object being uploaded.
#[must_use]
pub fn upload_part(upload: &str, number: u32) -> Option<SubKey> {
    SubKey::new(&format!("{upload}/{number:05}")).ok()
}

/// Splits a sub-key from [`upload_part`] into upload ID and part number. Returns `None` if it is
/// malformed.
#[must_use]
pub fn parse_upload_part(part: &SubKey) -> Option<(&str, u32)> {
    let (upload, number) = part.as_str().rsplit_once('/')?;
    Some((upload, number.parse().ok()?))
}

/// Builds a multipart upload ID that embeds the bucket ID and the region. Upload IDs sort by
/// creation time.
#[must_use]
pub fn upload_id(now_ms: u64, random: u64, bucket: u64, region: RegionId) -> String {
    format!("{now_ms:012x}{random:016x}{bucket:016x}-{region}")
}

/// Returns the ID of the bucket in which an upload was created.
#[must_use]
pub(crate) fn upload_bucket(upload: &str) -> Option<u64> {
    u64::from_str_radix(upload.get(UPLOAD_BUCKET_DIGITS)?, 16).ok()
}

/// Returns the region that initiated an upload and manages its records. The region name follows the
/// first `-` in the upload ID.
#[must_use]
pub fn upload_region(upload: &str) -> Option<RegionId> {
    let (_, region) = upload.split_once('-')?;
    region.parse().ok()
}

/// Returns a sub-key that sorts after all rows of a multipart upload. It ends in `~`, which sorts
/// after the digits of any part number.
#[must_use]
pub fn upload_upper_bound(upload: &str) -> Option<SubKey> {
    SubKey::new(&format!("{upload}/~")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::records::rows::ObjectSummary;

    fn version(hlc: u64, region: &str) -> Version {
        Version {
            hlc: Hlc(hlc),
            region: region.parse().unwrap(),
        }
    }

    #[test]
    fn version_ids_sort_newest_first_and_null_last() {
        let ids = [
            version_id(version(u64::MAX, "z")),
            version_id(version(7 << 32, "eu")),
            version_id(version(7 << 32, "us")),
            version_id(version(0, "a")),
            null_version(),
        ];
        assert!(ids.is_sorted());
        for id in &ids {
            assert_eq!(parse_version_id(id.as_str()).as_ref(), Some(id));
            let tags = tags_sub_key(id).unwrap();
            assert!(is_version(id) && !is_version(&tags));
        }
        assert_eq!(version_from_id(&ids[1]), Some(version(7 << 32, "eu")));
        assert_eq!(version_from_id(&ids[4]), None);
        for other in ["", "nul", "tags/null", "0000000000000007", "0000000000000007-EU"] {
            assert_eq!(parse_version_id(other), None, "{other}");
        }
    }

    #[test]
    fn null_version_is_ordered_by_timestamp() {
        let summary = |id: &SubKey, version| ObjectSummary {
            id: id.clone(),
            version,
            is_delete_marker: false,
            size: 0,
            etag: String::new(),
            storage: Default::default(),
        };
        let versioned = |timestamp| summary(&version_id(version(timestamp, "eu")), version(timestamp, "eu"));
        let unversioned = summary(&null_version(), version(5, "eu"));
        let newest = |others: [u64; 2]| {
            let all = others.map(versioned).into_iter().chain([unversioned.clone()]);
            ObjectSummary::newest(all).unwrap().version.hlc.0
        };
        assert_eq!((newest([3, 4]), newest([3, 6])), (5, 6));
    }

    #[test]
    fn upload_parts_are_ordered_and_contiguous() {
        let parts = [0, 1, 9, 10, 10_000].map(|number| upload_part("u/1", number).unwrap());
        assert!(parts.is_sorted() && parts.last() < upload_upper_bound("u/1").as_ref());
        assert!(upload_upper_bound("u/1") < upload_part("u/2", 0));
        assert_eq!(parse_upload_part(&parts[3]), Some(("u/1", 10)));
        assert_eq!(upload_part(&"u".repeat(limits::KEY_BYTES_MAX), 0), None);
        assert_eq!(upload_region("01af-us-east"), "us-east".parse().ok());
        assert_eq!(upload_region("01af"), None);
    }

    #[test]
    fn inconsistent_or_oversized_version_is_invalid() {
        let chunk = |len| ChunkRef {
            id: ChunkId::in_default_scope(b"x"),
            len,
        };
        let validate = |size, bytes| {
            let version = ObjectVersion {
                size,
                bytes,
                ..ObjectVersion::default()
            };
            version.validation_error()
        };
        assert_eq!(ObjectVersion::delete_marker().validation_error(), None);
        assert_eq!(validate(9, ObjectBytes::Chunks(vec![chunk(4), chunk(5)])), None);
        assert!(validate(8, ObjectBytes::Chunks(vec![chunk(4), chunk(5)])).is_some());
        assert!(validate(17, ObjectBytes::Chunks(vec![chunk(1); 17])).is_some());
        let max_len = limits::OBJECT_INLINE_BYTES_MAX;
        let inline = |len: usize| validate(len as u64, ObjectBytes::Inline(vec![7; len].into()));
        assert!(inline(max_len).is_none() && inline(max_len + 1).is_some());
        let manifest = ManifestRef {
            id: ChunkId::in_default_scope(b"x"),
            len: u64::MAX,
        };
        assert_eq!(
            validate(u64::MAX, ObjectBytes::Manifests(vec![manifest; 2])),
            None,
            "the sum saturates instead of overflowing"
        );
    }
}
