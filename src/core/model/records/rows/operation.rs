//! Client write operations for each record type. The variant order is part of the storage format,
//! so only append.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::causality::{Frontier, VersionVector};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::SubKey;
use crate::model::limits;
use crate::model::objects::ObjectStorage;
use crate::model::objects::bucket::Versioning;
use crate::model::objects::import::ImportChange;
use crate::model::objects::lock::LockChange;
use crate::model::objects::object::{ObjectVersion, null_version, pair_bytes};
use crate::model::records::change::{Content, DOT_BYTES};
use crate::model::records::record::{RecordType, RowId, Version};
use crate::model::records::rows::bounded::BoundedOperation;
use crate::model::records::rows::{Collection, Number, Purge};
use crate::model::time::Hlc;

/// An object version has a main row, and a row each for its tags, ACL and storage class.
const ROWS_PER_VERSION: usize = 4;

// Estimated encoded sizes of changes, without their variable-length fields.
const CHANGE_BYTES: usize = 16;
const VERSION_CHANGE_BYTES: usize = 64;
const TAGS_CHANGE_BYTES: usize = 96;
const ACL_CHANGE_BYTES: usize = 112;
const STORAGE_CHANGE_BYTES: usize = 192;

/// Changes to the fields of a map or the members of a sorted set. They are applied in the order
/// `remove`, `set`, `increment`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FieldUpdate {
    pub remove: Vec<SubKey>,
    /// The values or scores to assign, as JSON text.
    pub set: Vec<(SubKey, Bytes)>,
    /// The amounts to add. A missing field counts as 0.
    pub increment: Vec<(SubKey, Number)>,
}

impl FieldUpdate {
    /// Iterates over the targets of all changes, in the order in which they are applied.
    pub fn parts(&self) -> impl Iterator<Item = &SubKey> {
        let assigned = self.set.iter().map(|(part, _)| part);
        let incremented = self.increment.iter().map(|(part, _)| part);
        self.remove.iter().chain(assigned).chain(incremented)
    }

    /// Returns whether the update neither assigns nor increments.
    #[must_use]
    pub fn only_removes(&self) -> bool {
        self.set.is_empty() && self.increment.is_empty()
    }
}

/// The part of a record whose TTL an operation changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TtlTarget {
    /// The whole record.
    Record,
    /// One member or field.
    Part(SubKey),
    /// A whole collection, even if it is empty. A restore writes the TTL and the members in any
    /// order.
    RestoredCollection,
    /// A whole collection, if it has no TTL and no other member than this one. A restore adds this
    /// change to each write of a member, because the first write to a collection ends its TTL.
    CollectionStartedBy(SubKey),
}

/// An operation on one record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Writes a register.
    PutRegister {
        content: Content,
        /// Versions that the client has read and wants to replace. `None` replaces all versions
        /// applied in the region. If an applied version was written under `lww` and is not listed,
        /// it loses to this write and is recorded in the conflict log.
        context: Option<Vec<Version>>,
    },
    /// Deletes a register. Succeeds even if the register is absent.
    DeleteRegister {
        /// Versions to delete, or `None` for all applied versions. Unlisted versions remain unless
        /// they were written under `lww`.
        context: Option<Vec<Version>>,
    },
    /// Adds to a counter.
    AddCounter {
        /// Amount to add. May be negative.
        amount: i64,
    },
    /// Resets a counter to zero. Additions that this region has not yet observed still count when
    /// they arrive.
    ResetCounter,
    /// Adds and removes members of a set.
    UpdateSet {
        add: Vec<SubKey>,
        /// Members to remove. `add` takes precedence for a member in both lists.
        remove: Vec<SubKey>,
    },
    /// Sets and removes fields of a map.
    UpdateMap {
        /// Fields to set, with their values as JSON text.
        set: Vec<(SubKey, Bytes)>,
        /// Fields to remove. `set` takes precedence for a field in both lists.
        remove: Vec<SubKey>,
    },
    /// Writes a flag.
    PutFlag { enabled: bool },
    /// Deletes a flag. Succeeds even if the flag is absent.
    DeleteFlag,
    /// Writes a new current version of an object. Any precondition is checked against the version
    /// that was current before the write.
    PutObject {
        version: Arc<ObjectVersion>,
        /// Whether to add a version instead of replacing the `null` version.
        keeps_versions: bool,
    },
    /// Removes an object version with its tags and access control list. A precondition applies to
    /// that version. Removing the `null` version leaves a tombstone.
    RemoveObjectVersion {
        /// Version ID.
        id: SubKey,
    },
    /// Replaces the tags of an object version. Has no effect if the version no longer exists.
    TagObject {
        /// Version ID.
        id: SubKey,
        /// Expected timestamp of the version.
        timestamp: Version,
        /// The complete new tag set.
        tags: Vec<(String, String)>,
    },
    /// Sets and removes parts of uploads.
    UpdateUpload {
        /// Parts to set, keyed by [`upload_part`](crate::model::objects::object::upload_part).
        set: Vec<(SubKey, Arc<ObjectVersion>)>,
        /// Parts to remove. `set` takes precedence for a part in both lists.
        remove: Vec<SubKey>,
    },
    /// Replaces the access control list of an object version, with the same semantics as
    /// [`Self::TagObject`].
    SetObjectAcl {
        /// Version ID.
        id: SubKey,
        /// Expected timestamp of the version.
        timestamp: Version,
        /// The access control list in its stored encoding.
        acl: String,
    },
    /// Expires an object version under a lifecycle rule. The current version in a versioned bucket
    /// is hidden by a delete marker. Any other version is removed.
    ///
    /// Has no effect if the version has been overwritten, no longer matches `is_current`, or is a
    /// delete marker that hides other versions.
    ExpireVersion {
        /// Version ID.
        id: SubKey,
        /// Expected timestamp of the version.
        timestamp: Version,
        /// Whether the version was current when the rule was evaluated.
        is_current: bool,
        /// Whether the bucket is versioned.
        keeps_versions: bool,
    },
    /// Removes all members of a set or all fields of a map. Additions that this region has not yet
    /// observed remain.
    Drop(Collection),
    /// Purges dropped values or a drop marker. Only a partition's leader issues this operation.
    Sweep(Purge),
    /// Removes the values of one row that were written before an erasure, as described in
    /// [`Row::erasure`](super::Row::erasure). Only the node that leads the partition submits it.
    Erase {
        record_type: RecordType,
        /// The row's sub-key.
        part: Option<SubKey>,
        /// Covers the changes whose values are removed.
        cutoff: VersionVector,
    },
    /// Writes an object version from a backup, with its original ID and timestamp.
    RestoreObject {
        id: SubKey,
        hlc: Hlc,
        version: Arc<ObjectVersion>,
    },
    /// Changes a bounded counter.
    Bounded(BoundedOperation),
    /// Changes the retention or the legal hold of an object version. Has no effect if the version
    /// does not exist.
    LockObject {
        /// Version ID.
        id: SubKey,
        change: LockChange,
    },
    /// Changes the storage class or the restore of an object version, with the same semantics as
    /// [`Self::TagObject`].
    SetObjectStorage {
        /// Version ID.
        id: SubKey,
        /// Expected timestamp of the version.
        timestamp: Version,
        storage: ObjectStorage,
    },
    /// Makes the transaction a release barrier: every region applies these changes before the
    /// transaction's commit. Must be the last operation, and has no result. Requires feature level 3.
    Release(Arc<Frontier>),
    /// Changes an object version for an import. Requires feature level 3.
    Import {
        /// ID of the bucket's import.
        import: u64,
        /// Sub-key of the version.
        id: SubKey,
        change: Box<ImportChange>,
    },
    /// Changes a sorted set, or a map with increments. Requires feature level 3.
    UpdateFields(Collection, Box<FieldUpdate>),
    /// Sets the TTL of an existing value to [`WriteRequest::expires_at`], where `None` removes the
    /// TTL. Has no effect if the target does not exist. Requires feature level 3.
    ///
    /// [`WriteRequest::expires_at`]: crate::model::request::WriteRequest::expires_at
    Expire(RecordType, TtlTarget),
}

impl Operation {
    /// Returns the operation that deletes the value of a row.
    #[must_use]
    pub(crate) fn deleting(id: &RowId) -> Self {
        let mut remove = Vec::from_iter(id.sub_key.clone());
        match id.record.record_type {
            RecordType::Register => Self::DeleteRegister { context: None },
            RecordType::Counter => Self::ResetCounter,
            RecordType::BoundedCounter => Self::Bounded(BoundedOperation::Delete),
            RecordType::Flag => Self::DeleteFlag,
            RecordType::Set => Self::UpdateSet {
                add: Vec::new(),
                remove,
            },
            RecordType::Map => Self::UpdateMap {
                set: Vec::new(),
                remove,
            },
            RecordType::SortedSet => Self::update_fields(
                Collection::SortedSet,
                FieldUpdate {
                    remove,
                    ..FieldUpdate::default()
                },
            ),
            RecordType::Upload => Self::UpdateUpload {
                set: Vec::new(),
                remove,
            },
            RecordType::Object => Self::RemoveObjectVersion {
                id: remove.pop().unwrap_or_else(null_version),
            },
        }
    }

    /// Returns the operation that applies `update` to a map or a sorted set. The operation needs
    /// feature level 3 only for increments and for sorted sets.
    #[must_use]
    pub fn update_fields(collection: Collection, update: FieldUpdate) -> Self {
        if collection == Collection::Map && update.increment.is_empty() {
            let FieldUpdate { set, remove, .. } = update;
            return Self::UpdateMap { set, remove };
        }
        Self::UpdateFields(collection, Box::new(update))
    }

    /// Returns the feature level that must be active before a client may submit the operation.
    #[must_use]
    pub fn required_level(&self) -> FeatureLevel {
        match self {
            Self::UpdateFields(..) | Self::Expire(..) | Self::Drop(Collection::SortedSet) => FeatureLevel::V3,
            _ => FeatureLevel::OLDEST,
        }
    }

    /// Returns whether the operation's changes can contain stored values or totals, so that their
    /// size is unknown until the operation executes.
    pub(crate) fn repeats_stored_data(&self) -> bool {
        matches!(self, Self::UpdateFields(..) | Self::Expire(..))
    }

    /// Adapts an object write to the bucket's versioning state. In a bucket that has never been
    /// versioned, writing a delete marker becomes removing the object.
    #[must_use]
    pub fn with_versioning(self, versioning: Versioning) -> Self {
        match self {
            Self::PutObject { version, .. } if version.is_delete_marker && versioning == Versioning::Off => {
                Self::RemoveObjectVersion { id: null_version() }
            }
            Self::PutObject { version, .. } => Self::PutObject {
                version,
                keeps_versions: versioning == Versioning::Enabled,
            },
            other => other,
        }
    }

    /// Returns the record type that the operation applies to.
    #[must_use]
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::PutRegister { .. } | Self::DeleteRegister { .. } => RecordType::Register,
            Self::AddCounter { .. } | Self::ResetCounter => RecordType::Counter,
            Self::Bounded(_) => RecordType::BoundedCounter,
            Self::UpdateSet { .. } => RecordType::Set,
            Self::UpdateMap { .. } => RecordType::Map,
            Self::PutFlag { .. } | Self::DeleteFlag => RecordType::Flag,
            Self::PutObject { .. }
            | Self::RemoveObjectVersion { .. }
            | Self::TagObject { .. }
            | Self::SetObjectAcl { .. }
            | Self::SetObjectStorage { .. }
            | Self::RestoreObject { .. }
            | Self::LockObject { .. }
            | Self::Import { .. }
            | Self::Release(_)
            | Self::ExpireVersion { .. } => RecordType::Object,
            Self::UpdateUpload { .. } => RecordType::Upload,
            Self::Drop(collection) | Self::UpdateFields(collection, _) => collection.record_type(),
            Self::Sweep(purge) => purge.record_type,
            Self::Erase { record_type, .. } | Self::Expire(record_type, _) => *record_type,
        }
    }

    /// Returns the target member, field, version or part if there is exactly one. Returns `None`
    /// otherwise, and for single-row records.
    #[must_use]
    pub fn only_part(&self) -> Option<&SubKey> {
        match self {
            Self::UpdateSet { add, remove } => single_distinct(add.iter().chain(remove)),
            Self::UpdateMap { set, remove } => {
                single_distinct(set.iter().map(|(field, _)| field).chain(remove))
            }
            Self::UpdateUpload { set, remove } => {
                single_distinct(set.iter().map(|(part, _)| part).chain(remove))
            }
            Self::RemoveObjectVersion { id }
            | Self::TagObject { id, .. }
            | Self::SetObjectAcl { id, .. }
            | Self::SetObjectStorage { id, .. }
            | Self::LockObject { id, .. }
            | Self::ExpireVersion { id, .. } => Some(id),
            Self::Erase { part, .. } => part.as_ref(),
            Self::UpdateFields(_, update) => single_distinct(update.parts()),
            Self::Expire(_, TtlTarget::Part(part)) => Some(part),
            _ => None,
        }
    }

    /// Returns the maximum number of changes that the operation can produce, excluding one change
    /// that maintains the TTL of a collection.
    #[must_use]
    pub fn changes_max(&self) -> usize {
        match self {
            Self::UpdateSet { add, remove } => add.len() + remove.len(),
            Self::UpdateMap { set, remove } => set.len() + remove.len(),
            Self::UpdateUpload { set, remove } => set.len() + remove.len(),
            Self::UpdateFields(_, update) => update.parts().count(),
            // The version, its tags, its ACL and its storage class.
            Self::RemoveObjectVersion { .. }
            | Self::RestoreObject { .. }
            | Self::Import { .. }
            | Self::ExpireVersion { .. } => ROWS_PER_VERSION,
            Self::Release(_) => 0,
            _ => 1,
        }
    }

    /// Estimates the size of the changes that the operation can produce, excluding the record ID.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let sizes = |keys: &[SubKey]| {
            keys.iter()
                .map(|key| key.as_str().len() + CHANGE_BYTES)
                .sum::<usize>()
        };
        let dots = |context: &Option<Vec<Version>>| context.as_ref().map_or(0, Vec::len) * DOT_BYTES;
        match self {
            Self::PutRegister { content, context } => {
                dots(context) + content.payload.len() + content.content_type.len()
            }
            Self::DeleteRegister { context } => dots(context) + CHANGE_BYTES,
            Self::UpdateSet { add, remove } => sizes(add) + sizes(remove),
            Self::UpdateMap { set, remove } => {
                set.iter()
                    .map(|(field, value)| field.as_str().len() + value.len() + CHANGE_BYTES)
                    .sum::<usize>()
                    + sizes(remove)
            }
            Self::PutObject { version, .. } => version.size_bytes() + VERSION_CHANGE_BYTES,
            Self::RestoreObject { id, version, .. } => {
                version.size_bytes() + ROWS_PER_VERSION * id.as_str().len() + VERSION_CHANGE_BYTES
            }
            Self::RemoveObjectVersion { id } | Self::ExpireVersion { id, .. } => {
                ROWS_PER_VERSION * id.as_str().len() + VERSION_CHANGE_BYTES
            }
            // The change repeats the version. A version with 10,000 parts takes less than 1 MiB.
            Self::LockObject { .. } => limits::COMMIT_BYTES_MAX / 4,
            Self::TagObject { id, tags, .. } => id.as_str().len() + pair_bytes(tags) + TAGS_CHANGE_BYTES,
            Self::SetObjectStorage { id, .. } => id.as_str().len() + STORAGE_CHANGE_BYTES,
            Self::SetObjectAcl { id, acl, .. } => id.as_str().len() + acl.len() + ACL_CHANGE_BYTES,
            Self::UpdateUpload { set, remove } => {
                set.iter()
                    .map(|(part, version)| part.as_str().len() + version.size_bytes() + CHANGE_BYTES)
                    .sum::<usize>()
                    + sizes(remove)
            }
            Self::Sweep(purge) => {
                purge.part.as_ref().map_or(0, |part| part.as_str().len()) + purge.expired.len() * DOT_BYTES
            }
            Self::Erase { part, .. } => {
                part.as_ref().map_or(0, |part| part.as_str().len()) + VERSION_CHANGE_BYTES
            }
            // The delta has up to one balance per region.
            Self::Bounded(_) => limits::REGIONS_MAX * DOT_BYTES,
            Self::Import { id, change, .. } => {
                let value_bytes = match &**change {
                    ImportChange::Put { version, .. } => version.size_bytes(),
                    // Like a lock change, a refresh repeats the version.
                    ImportChange::Refresh { .. } => limits::COMMIT_BYTES_MAX / 4,
                    ImportChange::Prune { .. } | ImportChange::Exclude => VERSION_CHANGE_BYTES,
                };
                value_bytes + ROWS_PER_VERSION * id.as_str().len() + VERSION_CHANGE_BYTES
            }
            Self::UpdateFields(_, update) => {
                let names: usize = update
                    .parts()
                    .map(|part| part.as_str().len() + CHANGE_BYTES)
                    .sum();
                let values: usize = update.set.iter().map(|(_, value)| value.len()).sum();
                names + values
            }
            Self::Expire(_, TtlTarget::Part(part) | TtlTarget::CollectionStartedBy(part)) => {
                part.as_str().len() + CHANGE_BYTES
            }
            Self::Release(frontier) => frontier.size_bytes(),
            _ => CHANGE_BYTES,
        }
    }
}

/// Returns the first subkey if all subkeys are equal.
fn single_distinct<'a>(mut parts: impl Iterator<Item = &'a SubKey>) -> Option<&'a SubKey> {
    let first = parts.next()?;
    parts.all(|part| part == first).then_some(first)
}
