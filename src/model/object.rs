//! Objects: what a version of one says, where its bytes are, and how its rows are named.
//!
//! | record | sub-key of a row | what it holds |
//! |---|---|---|
//! | object | stamp (inverted, 16 hexadecimal digits), `-`, region | a version: newer ones come first |
//! | | `null` | the version of a bucket that keeps none, behind all others |
//! | | `tags/` and one of these | tags that were set after that version was written |
//! | | the same and `/acl` | its access control list, if that was set later |
//! | upload | its id, `/00000` | what the object will be: headers, metadata |
//! | | its id, `/00001` to `/10000` | a part; where there is no `/00000` the upload has ended, and nobody needs it |
//!
//! The current version is the newest one; of equal stamps that of the region which comes first by name. A delete marker hides the object.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use crate::model::chunk::ChunkId;
use crate::model::hlc::Hlc;
use crate::model::ids::{RegionId, SubKey};
use crate::model::limits;
use crate::model::record::Version;
use crate::model::rows::Row;

/// The id of the version of a bucket that keeps none.
pub const NULL_VERSION: &str = "null";

/// What the access control list of a version is called, among its headers and in the row of one that was set later.
pub const ACL: &str = "x-amz-acl";

/// Name under which a multipart upload stores its `x-amz-acl` header, for policy conditions.
pub const CANNED_ACL: &str = "x-amz-canned-acl";

/// Under what an object that was uploaded in parts keeps the id of that upload, among its headers.
pub const UPLOAD: &str = "x-amz-upload-id";

/// About how many bytes a reference to a chunk or manifest takes in a row.
const REFERENCE_BYTES: usize = ChunkId::BYTES + 10;

/// A chunk of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRef {
    pub id: ChunkId,
    /// Its bytes.
    pub len: u32,
}

/// A chunk that names other chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRef {
    pub id: ChunkId,
    /// The bytes of the object that it covers.
    pub len: u64,
}

/// Where the bytes of an object are. The order of the variants is persisted: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectBytes {
    /// In the row.
    Inline(Bytes),
    /// In these chunks, one after the other.
    Chunks(Vec<ChunkRef>),
    /// In the chunks that these name.
    Manifests(Vec<ManifestRef>),
}

impl Default for ObjectBytes {
    fn default() -> Self {
        Self::Inline(Bytes::new())
    }
}

/// A version of an object, the part of an upload, or what an upload will be. Pairs are names and values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectVersion {
    /// It hides the object.
    pub is_delete_marker: bool,
    /// Bytes of the object.
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    /// `content-type`, `cache-control` and so on, as the client gave them; and what [`Self::shown_headers`] leaves out.
    pub headers: Vec<(String, String)>,
    /// What the client has given as `x-amz-meta-*`, without that prefix.
    pub metadata: Vec<(String, String)>,
    /// By algorithm; `type` says whether they are of the whole object, `parts` has those of its parts.
    pub checksums: Vec<(String, String)>,
    /// Of what was uploaded in parts.
    pub part_sizes: Vec<u64>,
    /// As they were when it was written; see [`ObjectTags`].
    pub tags: Vec<(String, String)>,
    pub bytes: ObjectBytes,
}

impl ObjectVersion {
    /// Hides an object.
    #[must_use]
    pub fn delete_marker() -> Self {
        Self {
            is_delete_marker: true,
            ..Self::default()
        }
    }

    /// The chunks that it names itself. Those that a manifest names are the business of who stores that.
    #[must_use]
    pub fn chunks(&self) -> Vec<ChunkId> {
        match &self.bytes {
            ObjectBytes::Inline(_) => Vec::new(),
            ObjectBytes::Chunks(chunks) => chunks.iter().map(|chunk| chunk.id).collect(),
            ObjectBytes::Manifests(manifests) => manifests.iter().map(|manifest| manifest.id).collect(),
        }
    }

    /// Returns the headers without the internal entries [`ACL`], [`CANNED_ACL`] and [`UPLOAD`].
    pub fn shown_headers(&self) -> impl Iterator<Item = &(String, String)> {
        let headers = self.headers.iter();
        headers.filter(|(name, _)| ![ACL, CANNED_ACL, UPLOAD].contains(&name.as_str()))
    }

    fn text_bytes(&self) -> usize {
        let pairs = [&self.headers, &self.metadata, &self.tags];
        self.etag.len() + pairs.into_iter().map(|pairs| pair_bytes(pairs)).sum::<usize>()
    }

    /// About how many bytes it takes in a row.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let bytes = match &self.bytes {
            ObjectBytes::Inline(bytes) => bytes.len(),
            ObjectBytes::Chunks(chunks) => chunks.len() * REFERENCE_BYTES,
            ObjectBytes::Manifests(manifests) => manifests.len() * REFERENCE_BYTES,
        };
        self.text_bytes() + pair_bytes(&self.checksums) + self.part_sizes.len() * 9 + bytes + 64
    }

    /// What no surface lets through; none if nothing is wrong.
    #[must_use]
    pub fn fault(&self) -> Option<&'static str> {
        let (size, is_bounded) = match &self.bytes {
            ObjectBytes::Inline(bytes) => {
                (bytes.len() as u64, bytes.len() <= limits::OBJECT_INLINE_BYTES_MAX)
            }
            ObjectBytes::Chunks(chunks) => (
                chunks.iter().map(|chunk| u64::from(chunk.len)).sum(),
                chunks.len() <= limits::OBJECT_CHUNKS_MAX,
            ),
            ObjectBytes::Manifests(manifests) => (
                // Sums of a peer's numbers may be too large for any number.
                manifests
                    .iter()
                    .fold(0, |sum: u64, manifest| sum.saturating_add(manifest.len)),
                manifests.len() <= limits::OBJECT_MANIFESTS_MAX,
            ),
        };
        if !is_bounded {
            Some("its inline data or chunk references exceed the row limit")
        } else if size != self.size {
            Some("its declared size does not match its data")
        } else if self.part_sizes.len() > limits::UPLOAD_PARTS_MAX {
            Some("it has too many parts")
        } else if self.text_bytes() > limits::OBJECT_TEXT_BYTES_MAX {
            Some("its headers, metadata and tags are too long")
        } else if pair_bytes(&self.checksums) > limits::OBJECT_CHECKSUMS_BYTES_MAX {
            Some("its checksums are too long")
        } else {
            None
        }
    }
}

/// About how many bytes pairs of texts take.
#[must_use]
pub fn pair_bytes(pairs: &[(String, String)]) -> usize {
    let pairs = pairs.iter();
    pairs.map(|(name, value)| name.len() + value.len() + 2).sum()
}

/// Tags that were set after a version was written, or its [`ACL`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectTags {
    /// The stamp of that version. They count only while its row shows it: the `null` version may be another one by then.
    pub of: Version,
    pub tags: Vec<(String, String)>,
}

/// What a row of an object holds. The order of the variants is persisted: append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectValue {
    Version(Arc<ObjectVersion>),
    Tags(ObjectTags),
    /// The `null` version was deleted. Beats older concurrent writes (decision 0055).
    Tombstone {
        /// Timestamp of the version that a lifecycle rule expired, or `None` for a client's delete.
        expired: Option<Version>,
    },
}

impl ObjectValue {
    /// Returns `None` for tags and tombstones.
    #[must_use]
    pub fn version(&self) -> Option<&Arc<ObjectVersion>> {
        match self {
            Self::Version(version) => Some(version),
            Self::Tags(_) | Self::Tombstone { .. } => None,
        }
    }

    /// About how many bytes it takes in a row.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Version(version) => version.size_bytes(),
            Self::Tags(tags) => pair_bytes(&tags.tags) + 64,
            Self::Tombstone { .. } => 64,
        }
    }
}

/// What a listing shows of a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectSummary {
    pub id: SubKey,
    /// When it was written, and where.
    pub version: Version,
    pub is_delete_marker: bool,
    pub size: u64,
    pub etag: String,
}

impl ObjectSummary {
    /// What the row of an object shows; none if that is no version.
    #[must_use]
    pub fn of(id: &SubKey, row: &Row) -> Option<Self> {
        let Row::Object(row) = row else { return None };
        let shown = row.shown().filter(|_| is_version(id))?;
        let version = shown.value.version()?;
        Some(Self {
            id: id.clone(),
            version: shown.version(),
            is_delete_marker: version.is_delete_marker,
            size: version.size,
            etag: version.etag.clone(),
        })
    }

    /// Among the versions of an object the least is the newest: it is the id, and of the `null` version the one that its stamp would have.
    #[must_use]
    pub fn order(&self) -> SubKey {
        match self.id.as_str() {
            NULL_VERSION => version_id(self.version),
            _ => self.id.clone(),
        }
    }

    #[must_use]
    pub fn newest(versions: impl IntoIterator<Item = Self>) -> Option<Self> {
        versions.into_iter().min_by_key(Self::order)
    }
}

/// The id of the version that a change with this stamp writes.
#[must_use]
pub fn version_id(version: Version) -> SubKey {
    let id = format!("{:016x}-{}", !version.hlc.0, version.region);
    SubKey::new(&id).expect("a timestamp and a region name fit in a sub-key")
}

/// The stamp that the id of a version tells; none of the `null` version.
#[must_use]
pub fn stamp_of(id: &SubKey) -> Option<Version> {
    let inverted: Version = id.as_str().parse().ok()?;
    let hlc = Hlc(!inverted.hlc.0);
    Some(Version { hlc, ..inverted })
}

/// The id of a delete marker that hides this version, and none that was written later, be it in a region of which nobody here has heard yet.
#[must_use]
pub fn marker_above(version: Version) -> SubKey {
    let hlc = version.hlc.plus(1);
    version_id(Version { hlc, ..version })
}

/// See [`NULL_VERSION`].
#[must_use]
pub fn null_version() -> SubKey {
    SubKey::new(NULL_VERSION).expect("the null version ID is a valid sub-key")
}

/// The id that a client names; none if no version can have it.
#[must_use]
pub fn parse_version_id(text: &str) -> Option<SubKey> {
    // It is written as versions are, but for the inverted stamp.
    let is_id = text == NULL_VERSION || text.parse::<Version>().is_ok();
    SubKey::new(text).ok().filter(|_| is_id)
}

/// Whether a row of an object holds a version, and no tags.
#[must_use]
pub fn is_version(part: &SubKey) -> bool {
    part.as_str() <= NULL_VERSION
}

/// The row of the tags of a version; none where its id is longer than any is.
#[must_use]
pub fn tags_of(id: &SubKey) -> Option<SubKey> {
    SubKey::new(&format!("tags/{id}")).ok()
}

/// The same of its access control list.
#[must_use]
pub fn acl_of(id: &SubKey) -> Option<SubKey> {
    SubKey::new(&format!("tags/{id}/acl")).ok()
}

/// The row of a part of an upload, 0 for what the object will be; none where the id of the upload is too long.
#[must_use]
pub fn upload_part(upload: &str, number: u32) -> Option<SubKey> {
    SubKey::new(&format!("{upload}/{number:05}")).ok()
}

/// The upload and the number of a part; none of what [`upload_part`] has not made.
#[must_use]
pub fn parse_upload_part(part: &SubKey) -> Option<(&str, u32)> {
    let (upload, number) = part.as_str().rsplit_once('/')?;
    Some((upload, number.parse().ok()?))
}

/// Builds an upload ID that sorts by creation time and names the bucket's ID and the region.
#[must_use]
pub fn upload_id(now_ms: u64, random: u64, bucket: u64, region: RegionId) -> String {
    format!("{now_ms:012x}{random:016x}{bucket:016x}-{region}")
}

/// Returns the ID of the bucket in which an upload was created.
#[must_use]
pub fn upload_bucket(upload: &str) -> Option<u64> {
    u64::from_str_radix(upload.get(28..44)?, 16).ok()
}

/// The region in which an upload was begun, and which keeps its records: the id ends with its name, behind the first `-`.
#[must_use]
pub fn upload_region(upload: &str) -> Option<RegionId> {
    upload.split_once('-')?.1.parse().ok()
}

/// Behind all rows of an upload, which end in digits.
#[must_use]
pub fn behind_upload(upload: &str) -> Option<SubKey> {
    SubKey::new(&format!("{upload}/~")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(hlc: u64, region: &str) -> Version {
        Version {
            hlc: Hlc(hlc),
            region: region.parse().unwrap(),
        }
    }

    #[test]
    fn newer_versions_come_first_and_the_one_of_a_bucket_that_keeps_none_last() {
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
            let tags = tags_of(id).unwrap();
            assert!(is_version(id) && !is_version(&tags));
        }
        assert_eq!(stamp_of(&ids[1]), Some(version(7 << 32, "eu")));
        assert_eq!(stamp_of(&ids[4]), None);
        for other in ["", "nul", "tags/null", "0000000000000007", "0000000000000007-EU"] {
            assert_eq!(parse_version_id(other), None, "{other}");
        }
    }

    #[test]
    fn the_null_version_has_its_place_by_its_stamp() {
        let summary = |id: &SubKey, version| ObjectSummary {
            id: id.clone(),
            version,
            is_delete_marker: false,
            size: 0,
            etag: String::new(),
        };
        let kept = |stamp| summary(&version_id(version(stamp, "eu")), version(stamp, "eu"));
        let unversioned = summary(&null_version(), version(5, "eu"));
        let newest = |others: [u64; 2]| {
            let all = others.map(kept).into_iter().chain([unversioned.clone()]);
            ObjectSummary::newest(all).unwrap().version.hlc.0
        };
        assert_eq!((newest([3, 4]), newest([3, 6])), (5, 6));
    }

    #[test]
    fn parts_of_an_upload_are_in_order_and_together() {
        let parts = [0, 1, 9, 10, 10_000].map(|number| upload_part("u/1", number).unwrap());
        assert!(parts.is_sorted() && parts.last() < behind_upload("u/1").as_ref());
        assert!(behind_upload("u/1") < upload_part("u/2", 0));
        assert_eq!(parse_upload_part(&parts[3]), Some(("u/1", 10)));
        assert_eq!(upload_part(&"u".repeat(limits::KEY_BYTES_MAX), 0), None);
        assert_eq!(upload_region("01af-us-east"), "us-east".parse().ok());
        assert_eq!(upload_region("01af"), None);
    }

    #[test]
    fn what_does_not_add_up_is_a_fault() {
        let chunk = |len| ChunkRef {
            id: ChunkId::of(b"x"),
            len,
        };
        let of = |size, bytes| {
            let version = ObjectVersion {
                size,
                bytes,
                ..ObjectVersion::default()
            };
            version.fault()
        };
        assert_eq!(ObjectVersion::delete_marker().fault(), None);
        assert_eq!(of(9, ObjectBytes::Chunks(vec![chunk(4), chunk(5)])), None);
        assert!(of(8, ObjectBytes::Chunks(vec![chunk(4), chunk(5)])).is_some());
        assert!(of(17, ObjectBytes::Chunks(vec![chunk(1); 17])).is_some());
        let most = limits::OBJECT_INLINE_BYTES_MAX;
        let inline = |len: usize| of(len as u64, ObjectBytes::Inline(vec![7; len].into()));
        assert!(inline(most).is_none() && inline(most + 1).is_some());
        let manifest = ManifestRef {
            id: ChunkId::of(b"x"),
            len: u64::MAX,
        };
        assert_eq!(
            of(u64::MAX, ObjectBytes::Manifests(vec![manifest; 2])),
            None,
            "the sum saturates instead of overflowing"
        );
    }
}
