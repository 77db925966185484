//! Entries of the listing index, which are derived from a record's rows.

use serde::{Deserialize, Serialize};

use crate::model::ids::SubKey;
use crate::model::objects::ObjectStorage;
use crate::model::objects::import::imported_id;
use crate::model::objects::object::{NULL_VERSION, is_version, version_id};
use crate::model::records::change::has_expired;
use crate::model::records::record::{RecordType, RowId, Version};
use crate::model::records::rows::Row;
use crate::model::time::WallTime;

/// Listing metadata of a register version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedVersion {
    pub size_bytes: u64,
    pub content_type: String,
    pub version: Version,
    /// Expiration time, after which the version no longer appears in listings. `None` if the
    /// version never expires.
    pub expires_at: Option<WallTime>,
}

impl ListedVersion {
    pub fn is_expired(&self, now: WallTime) -> bool {
        has_expired(self.expires_at, now)
    }
}

/// A record's entry in the listing index, derived from its rows. The variant order is part of the
/// storage format, so only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Summary {
    /// A register that has a value. The newest version comes first, followed by the older versions
    /// that take its place as newer versions expire. Never empty.
    Register(Vec<ListedVersion>),
    /// An existing record other than a register or object.
    Parts {
        /// Number of set members, map fields or upload parts. 0 for single-row records.
        count: u64,
    },
    /// The current version of an object.
    Object(ObjectSummary),
    /// Like [`Self::Parts`], for a record with TTLs or a drop marker. Only the rows show whether
    /// such a record still exists.
    Transient {
        /// Number of stored members or fields, visible or not. 0 for single-row records.
        count: u64,
        /// Number of [transient](Row::is_transient) rows. Never 0.
        transient: u64,
    },
}

/// The number of parts and the number of transient rows in a multi-row record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct PartCounts {
    parts: u64,
    transient: u64,
}

impl PartCounts {
    /// Returns the counts for one row. `None` represents an absent row.
    #[must_use]
    pub(crate) fn for_row(row: Option<&Row>) -> Self {
        let is_part = |row: &Row| match row {
            Row::Dropped(_) => false,
            // The floors of a removed field keep its row.
            Row::Field(_) | Row::Score(_) => row.has_value(),
            _ => true,
        };
        Self {
            parts: row.is_some_and(is_part).into(),
            transient: row.is_some_and(Row::is_transient).into(),
        }
    }
}

impl Summary {
    /// The summary of a single-row record that never expires.
    pub(super) const PERMANENT_ROW: Self = Self::Parts { count: 0 };

    /// Returns the summary of an existing counter or flag.
    pub(super) fn single_row(has_ttl: bool) -> Self {
        if has_ttl {
            Self::Transient {
                count: 0,
                transient: 1,
            }
        } else {
            Self::PERMANENT_ROW
        }
    }

    /// Returns the summary of a set, map or upload after the counts of one row have changed.
    #[must_use]
    pub(crate) fn with_counts(summary: Option<&Self>, before: PartCounts, after: PartCounts) -> Option<Self> {
        let (count, transient) = match summary {
            Some(Self::Parts { count }) => (*count, 0),
            Some(Self::Transient { count, transient }) => (*count, *transient),
            _ => (0, 0),
        };
        let count = count.saturating_add(after.parts).saturating_sub(before.parts);
        match transient
            .saturating_add(after.transient)
            .saturating_sub(before.transient)
        {
            0 => (count > 0).then_some(Self::Parts { count }),
            transient => Some(Self::Transient { count, transient }),
        }
    }

    /// Returns whether a delete marker hides the record from ordinary listings.
    #[must_use]
    pub fn is_hidden(&self) -> bool {
        matches!(self, Self::Object(current) if current.is_delete_marker)
    }

    /// Folds one row into `summary`, to rebuild a summary while scanning all rows of a record.
    #[must_use]
    pub fn with_row(summary: Option<Self>, id: &RowId, row: &Row) -> Option<Self> {
        let record_type = id.record.record_type;
        if !record_type.has_parts() {
            return row.summary();
        }
        let (RecordType::Object, Some(part)) = (record_type, &id.sub_key) else {
            return Self::with_counts(
                summary.as_ref(),
                PartCounts::default(),
                PartCounts::for_row(Some(row)),
            );
        };
        let current = match summary {
            Some(Self::Object(current)) => Some(current),
            _ => None,
        };
        let versions = ObjectSummary::from_row(part, row).into_iter().chain(current);
        ObjectSummary::newest(versions).map(Self::Object)
    }
}

/// The fields of an object version that appear in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectSummary {
    pub id: SubKey,
    /// Timestamp and region of the write.
    pub version: Version,
    pub is_delete_marker: bool,
    pub size: u64,
    pub etag: String,
    /// The storage class. The listing index has the original class, and listings the current class.
    pub storage: ObjectStorage,
}

impl ObjectSummary {
    /// Summarizes the visible value of an object row. Returns `None` if that value is not a
    /// version.
    #[must_use]
    pub fn from_row(id: &SubKey, row: &Row) -> Option<Self> {
        let Row::Object(row) = row else { return None };
        let visible = row.visible().filter(|_| is_version(id))?;
        let version = visible.value.version()?;
        Some(Self {
            id: id.clone(),
            version: visible.version(),
            is_delete_marker: version.is_delete_marker,
            size: version.size,
            etag: version.etag.clone(),
            storage: version.storage(),
        })
    }

    /// Returns a key that sorts an object's versions newest first. The key is normally the version
    /// ID. For the `null` version, it is derived from the write timestamp.
    #[must_use]
    pub fn sort_key(&self) -> SubKey {
        match self.id.as_str() {
            NULL_VERSION if self.version.is_imported() => {
                imported_id(self.version.hlc, NULL_VERSION).expect("null is a usable version ID")
            }
            NULL_VERSION => version_id(self.version),
            _ => self.id.clone(),
        }
    }

    #[must_use]
    pub fn newest(versions: impl IntoIterator<Item = Self>) -> Option<Self> {
        versions.into_iter().min_by_key(Self::sort_key)
    }
}
