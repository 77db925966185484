//! Buckets: namespaces of objects. How one is configured, and what is asked of its objects.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::hlc::WallTime;
use crate::model::ids::{Key, Namespace, SubKey};
use crate::model::limits;
use crate::model::object::upload_bucket;

/// Whether a bucket keeps the versions that others have taken the place of.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Versioning {
    /// It never has.
    #[default]
    Off,
    Enabled,
    /// Not any more; those that it has stay.
    Suspended,
}

/// The name of the document that says who may use a bucket: see [`Policy::of_bucket`](crate::model::policy::Policy::of_bucket).
pub const POLICY: &str = "policy";
/// The name of the document that says whom it lets in besides: see [`Acl`](crate::model::policy::Acl).
pub const ACL: &str = "acl";
/// The name of the document that says whether there are such lists, and whose objects are that others write, in S3's words. Without it each has his.
pub const OWNERSHIP: &str = "ownership";
/// See [`OWNERSHIP`]: there are no lists, and all objects are the bucket owner's.
pub const BUCKET_OWNER_ENFORCED: &str = "BucketOwnerEnforced";
/// The name of the document that keeps a bucket from being public. It has those of the next four that are on.
pub const PUBLIC_ACCESS_BLOCK: &str = "public_access_block";
/// Public lists are refused.
pub const BLOCK_PUBLIC_ACLS: &str = "BlockPublicAcls";
/// Public lists count for nothing.
pub const IGNORE_PUBLIC_ACLS: &str = "IgnorePublicAcls";
/// A public policy is refused.
pub const BLOCK_PUBLIC_POLICY: &str = "BlockPublicPolicy";
/// A public policy lets in nobody but keys of the tenant whose bucket it is.
pub const RESTRICT_PUBLIC_BUCKETS: &str = "RestrictPublicBuckets";
/// The name of the document that says when its objects end: see [`Rule`](crate::model::lifecycle::Rule).
pub const LIFECYCLE: &str = "lifecycle";
/// Name of the document that holds the bucket's tags.
pub const TAGS: &str = "tags";

/// How a bucket is configured. Persisted as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bucket {
    /// Random number that distinguishes this bucket from earlier buckets with the same name.
    pub id: u64,
    /// Number of changes to the settings since the bucket was created.
    pub changes: u64,
    pub created: WallTime,
    pub versioning: Versioning,
    pub owner: String,
    /// Policy, rules, tags and so on, by names that the protocol gives them; it alone reads them.
    pub documents: BTreeMap<String, String>,
}

/// Identifies one state of the settings of one bucket (decision 0054).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRevision {
    id: u64,
    changes: u64,
}

impl BucketRevision {
    /// Returns whether `known` is a different bucket, no bucket, or a later revision.
    #[must_use]
    pub fn is_superseded_by(self, known: Option<&Bucket>) -> bool {
        known.is_none_or(|known| known.id != self.id || known.changes > self.changes)
    }
}

impl Bucket {
    #[must_use]
    pub fn revision(&self) -> BucketRevision {
        BucketRevision {
            id: self.id,
            changes: self.changes,
        }
    }

    /// Returns whether a multipart upload was created in another bucket with the same name.
    #[must_use]
    pub fn is_foreign_upload(&self, upload: &str) -> bool {
        upload_bucket(upload).is_some_and(|id| id != self.id)
    }

    /// Whether access control lists count.
    #[must_use]
    pub fn takes_acls(&self) -> bool {
        self.documents
            .get(OWNERSHIP)
            .is_none_or(|ownership| ownership != BUCKET_OWNER_ENFORCED)
    }

    /// Whether its public access block has this one on.
    #[must_use]
    pub fn has_block(&self, name: &str) -> bool {
        let block = self.documents.get(PUBLIC_ACCESS_BLOCK);
        block.is_some_and(|block| block.split(' ').any(|on| on == name))
    }
}

/// What is to be different about a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketChange {
    Create(Bucket),
    /// What is not named stays.
    Change {
        versioning: Option<Versioning>,
        /// None takes a document away.
        documents: BTreeMap<String, Option<String>>,
    },
    Delete,
}

/// Why a bucket is not changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BucketRefusal {
    #[error("the bucket already exists")]
    Exists,
    #[error("the bucket does not exist")]
    Absent,
    #[error("the bucket's configuration documents would total {0} bytes, which exceeds the limit of {max}", max = limits::BUCKET_DOCUMENTS_BYTES_MAX)]
    TooLarge(usize),
}

impl BucketChange {
    /// The bucket with the change made; none if there is none then.
    ///
    /// # Errors
    /// [`BucketRefusal`].
    pub fn applied_to(&self, current: Option<&Bucket>) -> Result<Option<Bucket>, BucketRefusal> {
        let bucket = match (self, current) {
            (Self::Create(_), Some(_)) => return Err(BucketRefusal::Exists),
            (Self::Create(bucket), None) => bucket.clone(),
            (_, None) => return Err(BucketRefusal::Absent),
            (Self::Delete, Some(_)) => return Ok(None),
            (
                Self::Change {
                    versioning,
                    documents,
                },
                Some(current),
            ) => {
                let mut bucket = current.clone();
                bucket.changes = bucket.changes.saturating_add(1);
                bucket.versioning = versioning.unwrap_or(bucket.versioning);
                for (name, text) in documents {
                    match text {
                        Some(text) => bucket.documents.insert(name.clone(), text.clone()),
                        None => bucket.documents.remove(name),
                    };
                }
                bucket
            }
        };
        let documents = bucket.documents.iter();
        let bytes: usize = documents.map(|(name, text)| name.len() + text.len()).sum();
        // `>`: what is exactly as large still fits.
        if bytes > limits::BUCKET_DOCUMENTS_BYTES_MAX {
            return Err(BucketRefusal::TooLarge(bytes));
        }
        Ok(Some(bucket))
    }
}

/// What is asked of the objects of a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ObjectQuery {
    /// A version of an object, with the tags that it has now: that of this id, or the current one.
    Version {
        bucket: Namespace,
        key: Key,
        id: Option<SubKey>,
    },
    /// An upload, and a page of its parts.
    Upload {
        bucket: Namespace,
        key: Key,
        id: String,
        /// Only parts with greater numbers.
        after: u32,
        /// At most so many parts.
        limit: usize,
        /// The part that comes with its bytes where these are in its row; 0 for none. All of them are too many for a page.
        whole: u32,
    },
    Listing(ObjectListing),
}

impl ObjectQuery {
    #[must_use]
    pub fn bucket(&self) -> &Namespace {
        match self {
            Self::Version { bucket, .. } | Self::Upload { bucket, .. } => bucket,
            Self::Listing(listing) => &listing.bucket,
        }
    }

    /// The only key that it is about; none of a listing.
    #[must_use]
    pub fn key(&self) -> Option<&Key> {
        match self {
            Self::Version { key, .. } | Self::Upload { key, .. } => Some(key),
            Self::Listing(_) => None,
        }
    }

    /// Whether it asks for no more than a surface lets clients ask for.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        let is_page = |limit: usize| (1..=limits::OBJECT_LISTING_MAX).contains(&limit);
        let is_name = |text: &str| text.len() <= limits::KEY_BYTES_MAX;
        match self {
            Self::Version { .. } => true,
            Self::Upload { id, limit, .. } => is_page(*limit) && is_name(id),
            Self::Listing(listing) => {
                let after = listing.after.iter();
                let mut after = after.flat_map(|place| [Some(&place.name), place.id.as_ref()]);
                is_page(listing.limit)
                    && is_name(&listing.prefix)
                    && is_name(&listing.delimiter)
                    && after.all(|text| text.is_none_or(|text| is_name(text)))
            }
        }
    }
}

/// What a listing shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Listed {
    /// The current version of each object that is there.
    Objects,
    /// All versions, delete markers among them.
    Versions,
    /// Uploads that were begun and are not finished.
    Uploads,
}

/// Which part of a bucket is listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectListing {
    pub bucket: Namespace,
    pub what: Listed,
    /// Only keys that begin with this.
    pub prefix: String,
    /// Keys that have this behind the prefix are listed as one entry: what they have in common, up to the end of the first one. Empty for
    /// none.
    pub delimiter: String,
    /// Only what comes after this: also after all keys with a common prefix, if it is one of this listing.
    pub after: Option<ObjectPlace>,
    /// At most so many entries.
    pub limit: usize,
}

impl ObjectListing {
    /// What is listed in place of a key: what it has in common with others.
    #[must_use]
    pub fn common_prefix<'a>(&self, key: &'a str) -> Option<&'a str> {
        if self.delimiter.is_empty() {
            return None;
        }
        let rest = key.strip_prefix(self.prefix.as_str())?;
        let end = self.prefix.len() + rest.find(&self.delimiter)? + self.delimiter.len();
        Some(&key[..end])
    }
}

/// A place in a listing: behind a key or common prefix, or in the midst of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectPlace {
    /// The key or common prefix.
    pub name: String,
    /// The version or upload of the key; none is behind all of them. Opaque: of the `null` version it says where that stands.
    pub id: Option<String>,
}

impl ObjectPlace {
    /// Behind all that has this name.
    #[must_use]
    pub fn behind(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            id: None,
        }
    }

    fn rank(&self) -> (&str, bool, Option<&str>) {
        (&self.name, self.id.is_none(), self.id.as_deref())
    }
}

impl Ord for ObjectPlace {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl PartialOrd for ObjectPlace {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_made_once_and_changed_in_parts() {
        let bucket = Bucket {
            owner: "ada".to_owned(),
            documents: [("cors", "1"), ("policy", "2")]
                .map(|(name, text)| (name.to_owned(), text.to_owned()))
                .into(),
            ..Bucket::default()
        };
        let create = BucketChange::Create(bucket.clone());
        assert_eq!(create.applied_to(None), Ok(Some(bucket.clone())));
        assert_eq!(create.applied_to(Some(&bucket)), Err(BucketRefusal::Exists));
        let document = |text: Option<String>| BucketChange::Change {
            versioning: Some(Versioning::Enabled),
            documents: [("cors".to_owned(), text)].into(),
        };
        let changed = document(None).applied_to(Some(&bucket)).unwrap().unwrap();
        assert_eq!(
            (changed.versioning, changed.owner.as_str()),
            (Versioning::Enabled, "ada")
        );
        assert!(changed.documents.keys().eq(["policy"]));
        let large = "x".repeat(limits::BUCKET_DOCUMENTS_BYTES_MAX);
        let refused = document(Some(large)).applied_to(Some(&bucket));
        assert!(matches!(refused, Err(BucketRefusal::TooLarge(_))));
        assert_eq!(BucketChange::Delete.applied_to(Some(&bucket)), Ok(None));
        for change in [document(None), BucketChange::Delete] {
            assert_eq!(change.applied_to(None), Err(BucketRefusal::Absent));
        }
    }

    #[test]
    fn keys_have_in_common_what_ends_with_the_first_delimiter_behind_the_prefix() {
        let common = |prefix: &str, delimiter: &str, key| {
            let listing = ObjectListing {
                bucket: "photos".parse().unwrap(),
                what: Listed::Objects,
                prefix: prefix.to_owned(),
                delimiter: delimiter.to_owned(),
                after: None,
                limit: 1,
            };
            listing.common_prefix(key)
        };
        for (prefix, delimiter, key, expected) in [
            ("", "/", "a/b/c", Some("a/")),
            ("a/", "/", "a/b/c", Some("a/b/")),
            ("a", "/", "a/b/c", Some("a/")),
            ("a/b", "/", "a/b", None),
            ("", "bo", "foobobar", Some("foobo")),
            ("", "é", "caféé", Some("café")),
            ("", "", "a/b", None),
            ("b", "/", "a/b", None),
        ] {
            assert_eq!(
                common(prefix, delimiter, key),
                expected,
                "{prefix} {delimiter} {key}"
            );
        }
    }

    #[test]
    fn a_place_behind_a_key_is_behind_all_its_versions() {
        let place = |name: &str, id: Option<&str>| ObjectPlace {
            name: name.to_owned(),
            id: id.map(str::to_owned),
        };
        let places = [
            place("a", Some("1")),
            place("a", Some("2")),
            place("a", None),
            place("b", Some("0")),
        ];
        assert!(places.is_sorted());
    }
}
