//! Object search: conditions, results and the state of the index (decision 0078).

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::model::ids::{Key, Namespace};
use crate::model::limits;
use crate::model::objects::object::CONTENT_TYPE_DEFAULT;
use crate::model::results::ObjectView;
use crate::model::time::WallTime;

/// A searchable property of an object. Values are compared bytewise, so numbers are big-endian.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Attribute {
    Tag(String),
    /// User metadata, with its name in lowercase.
    Metadata(String),
    /// The content type in lowercase.
    ContentType,
    /// The size in bytes.
    Size,
    /// The modification time in seconds since the Unix epoch, which is the precision of S3.
    Modified,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    Equal,
    StartsWith,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

/// A condition on one attribute. An object without the attribute does not match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchCondition {
    pub attribute: Attribute,
    pub comparison: Comparison,
    pub operand: Vec<u8>,
}

impl SearchCondition {
    /// Returns whether a value of the attribute satisfies the condition.
    #[must_use]
    pub fn accepts(&self, value: &[u8]) -> bool {
        let operand = self.operand.as_slice();
        match self.comparison {
            Comparison::Equal => value == operand,
            Comparison::StartsWith => value.starts_with(operand),
            Comparison::Less => value < operand,
            Comparison::AtMost => value <= operand,
            Comparison::Greater => value > operand,
            Comparison::AtLeast => value >= operand,
        }
    }
}

/// A query for the current objects of a bucket that satisfy all conditions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Search {
    pub bucket: Namespace,
    pub conditions: Vec<SearchCondition>,
    /// Restricts the search to keys with this prefix.
    pub prefix: String,
    /// Exclusive lower bound on keys.
    pub after: Option<Key>,
    /// Maximum number of objects to return.
    pub limit: usize,
}

impl Search {
    /// Returns whether the search is within the limits that the API enforces. The API requests one
    /// extra object to detect the last page.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        (1..=limits::OBJECT_LISTING_MAX + 1).contains(&self.limit)
            && self.conditions.len() <= limits::SEARCH_CONDITIONS_MAX
            && self.prefix.len() <= limits::KEY_BYTES_MAX
    }

    /// Returns whether `object` satisfies all conditions.
    #[must_use]
    pub fn matches(&self, object: &FoundObject) -> bool {
        self.conditions.iter().all(|condition| {
            let value = object.value(&condition.attribute);
            value.is_some_and(|value| condition.accepts(&value))
        })
    }
}

/// The searchable attributes of an object's current version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundObject {
    pub key: Key,
    pub size: u64,
    pub content_type: String,
    /// The modification time, rounded down to a second.
    pub modified: WallTime,
    pub tags: BTreeMap<String, String>,
    pub metadata: BTreeMap<String, String>,
    /// The access control list, which is needed for authorization and is not searchable.
    pub acl: Option<String>,
}

impl FoundObject {
    /// Extracts the attributes of a version. Returns `None` for a delete marker.
    #[must_use]
    pub fn new(key: Key, view: ObjectView) -> Option<Self> {
        let version = view.version;
        if version.is_delete_marker {
            return None;
        }
        let header = version.headers.iter().find(|(name, _)| name == "content-type");
        let metadata = version.metadata.iter();
        Some(Self {
            key,
            size: version.size,
            content_type: header
                .map_or(CONTENT_TYPE_DEFAULT, |(_, value)| value.as_str())
                .to_owned(),
            modified: WallTime::from_millis(view.written.hlc.wall().as_millis() / 1000 * 1000),
            tags: view.tags.into_iter().collect(),
            metadata: metadata
                .map(|(name, value)| (name.to_ascii_lowercase(), value.clone()))
                .collect(),
            acl: view.acl,
        })
    }

    fn value(&self, attribute: &Attribute) -> Option<Vec<u8>> {
        Some(match attribute {
            Attribute::Tag(name) => self.tags.get(name)?.clone().into_bytes(),
            Attribute::Metadata(name) => self.metadata.get(name)?.clone().into_bytes(),
            Attribute::ContentType => self.content_type.to_ascii_lowercase().into_bytes(),
            Attribute::Size => self.size.to_be_bytes().to_vec(),
            Attribute::Modified => (self.modified.as_millis() / 1000).to_be_bytes().to_vec(),
        })
    }

    /// Returns each attribute of the object with its value.
    pub fn values(&self) -> impl Iterator<Item = (Attribute, Vec<u8>)> {
        [Attribute::ContentType, Attribute::Size, Attribute::Modified]
            .into_iter()
            .chain(self.tags.keys().cloned().map(Attribute::Tag))
            .chain(self.metadata.keys().cloned().map(Attribute::Metadata))
            .filter_map(move |attribute| self.value(&attribute).map(|value| (attribute, value)))
    }

    /// Returns the approximate size in memory.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let pairs: usize = self
            .tags
            .iter()
            .chain(&self.metadata)
            .map(|(name, value)| name.len() + value.len() + 2 * size_of::<String>())
            .sum();
        pairs + self.key.as_str().len() + self.content_type.len() + self.acl.as_ref().map_or(0, String::len)
    }
}

/// A page of search results, before authorization.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchPage {
    /// All matches up to and including `next`, sorted by key.
    pub objects: Vec<FoundObject>,
    /// The key at which the search stopped. `None` on the last page.
    pub next: Option<Key>,
    /// The object at `next`, if known. Determines whether a client may receive that key.
    pub next_object: Option<Box<FoundObject>>,
    /// Whether the search used the index instead of scanning the bucket.
    pub is_indexed: bool,
}

impl SearchPage {
    /// Merges pages for disjoint sets of partitions into one page of at most `limit` objects.
    #[must_use]
    pub fn merge(mut self, other: Self, limit: usize) -> Self {
        // The merged page is complete only up to the lower cursor.
        if other.next.is_some() && (self.next.is_none() || other.next < self.next) {
            self.next = other.next;
            self.next_object = other.next_object;
        }
        self.is_indexed &= other.is_indexed;
        self.objects.extend(other.objects);
        self.objects.sort_by(|left, right| left.key.cmp(&right.key));
        if let Some(next) = &self.next {
            self.objects.retain(|object| object.key <= *next);
        }
        if self.objects.len() > limit {
            self.objects.truncate(limit);
            self.next = self.objects.last().map(|last| last.key.clone());
            self.next_object = None;
        }
        self
    }
}

/// The state of a bucket's index in one replica. Only the variant is persisted: a cursor contains
/// an object key, which must not outlive an erasure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexState {
    /// Writes update the index. Rows from the storage key `from` onward have yet to be indexed.
    Building { from: Vec<u8> },
    /// The index is complete. `since` distinguishes the index from an earlier build.
    Ready { since: WallTime },
    /// Writes only delete entries. Entries from the storage key `from` onward remain.
    Removing { from: Vec<u8> },
}

impl IndexState {
    #[must_use]
    pub fn is_ready(&self) -> bool {
        matches!(self, Self::Ready { .. })
    }
}

/// The indexes of one replica, by the stored name of the bucket. Cloned with every entry, so clones
/// share their data and an empty value does not allocate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SearchIndexes(Option<Arc<BTreeMap<Namespace, IndexState>>>);

impl SearchIndexes {
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    #[must_use]
    pub fn get(&self, bucket: &Namespace) -> Option<&IndexState> {
        self.0.as_ref()?.get(bucket)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Namespace, &IndexState)> {
        self.0.iter().flat_map(|states| states.iter())
    }

    /// Sets the state of a bucket's index. `None` means that the bucket has no index.
    pub fn set(&mut self, bucket: &Namespace, state: Option<IndexState>) {
        let states = Arc::make_mut(self.0.get_or_insert_default());
        match state {
            Some(state) => states.insert(bucket.clone(), state),
            None => states.remove(bucket),
        };
        self.0.take_if(|states| states.is_empty());
    }

    /// Returns whether a bucket's index is complete if it is enabled, or absent if it is not.
    #[must_use]
    pub fn is_settled(&self, bucket: &Namespace, is_enabled: bool) -> bool {
        if is_enabled {
            self.is_ready(bucket)
        } else {
            self.get(bucket).is_none()
        }
    }

    /// Returns whether the index of `bucket` is completely built.
    #[must_use]
    pub fn is_ready(&self, bucket: &Namespace) -> bool {
        self.get(bucket).is_some_and(IndexState::is_ready)
    }
}
