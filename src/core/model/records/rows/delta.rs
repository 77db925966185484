//! CRDT deltas that are replicated between regions. The variant order is part of the storage
//! format, so only append.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::ids::{ReplicaId, SubKey};
use crate::model::objects::object::{ObjectValue, ObjectVersion};
use crate::model::records::change::{ConflictPolicy, Content, DOT_BYTES, Replaces};
use crate::model::records::record::RecordType;
use crate::model::records::rows::bounded::BoundedDelta;
use crate::model::records::rows::counter::{CounterExpiration, CounterFold};
use crate::model::records::rows::{Collection, CounterDelta, FieldDelta, Purge, RegisterRenewal, TtlDelta};
use crate::model::time::{Hlc, WallTime};

/// Estimated encoded size of a replica ID with its counter totals.
const REPLICA_TOTALS_BYTES: usize = 48;
/// Estimated encoded size of counter totals with an expiration time.
const EXPIRING_TOTALS_BYTES: usize = 24;
/// Estimated encoded size of a delta without a variable-length value.
const SMALL_DELTA_BYTES: usize = 16;

/// A change to one row of a record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Delta {
    /// Writes or deletes a register.
    Register {
        /// The namespace's conflict policy in the origin region at the time of the write.
        policy: ConflictPolicy,
        /// The versions that this write supersedes.
        replaces: Replaces,
        /// New content, or `None` for a delete.
        content: Option<Content>,
    },
    /// The origin replica's cumulative counter totals after an addition. Sending totals instead of
    /// the added amount makes the delta idempotent.
    CounterTotals {
        /// Sum of all increments by the origin.
        increments: u64,
        /// Sum of all decrements by the origin.
        decrements: u64,
        /// Whether the totals restart from zero, because the origin has no earlier additions that
        /// still count.
        is_first: bool,
        /// Set if the counter has a TTL.
        expiration: Option<CounterExpiration>,
    },
    /// Resets a counter by canceling the additions that the origin region had observed from each
    /// replica.
    CounterFloors {
        /// `(replica, increments, decrements)` tuples, sorted by replica.
        floors: Vec<(ReplicaId, u64, u64)>,
    },
    /// Adds a member to a set.
    MemberAdd { member: SubKey },
    /// Removes a member from a set. Cancels only the additions of that member that the origin
    /// region had observed.
    MemberRemove { member: SubKey },
    /// Sets a map field.
    FieldPut {
        field: SubKey,
        /// JSON text.
        value: Bytes,
    },
    /// Removes the values of a map field that the origin had observed.
    FieldRemove { field: SubKey },
    /// Sets a flag, superseding the writes that the origin had observed.
    FlagPut { enabled: bool },
    /// Removes the flag writes that the origin had observed.
    FlagRemove,
    /// Writes a row of an object.
    ObjectPut {
        /// Subkey of the version, or of its tags or ACL.
        part: SubKey,
        value: ObjectValue,
    },
    /// Removes the values of an object row that the origin had observed.
    ObjectRemove {
        /// Subkey of the version, or of its tags or ACL.
        part: SubKey,
    },
    /// Writes a part of a multipart upload.
    UploadPut { part: SubKey, value: Arc<ObjectVersion> },
    /// Removes the values of an upload part that the origin had observed.
    UploadRemove { part: SubKey },
    /// Purges tombstones and expired values from a row of any type.
    Purge(Purge),
    /// Removes all members of a set, or all fields of a map, that the origin had observed.
    Drop(Collection),
    /// Like [`Self::MemberAdd`], with a TTL.
    MemberAddUntil { member: SubKey, expires_at: WallTime },
    /// Like [`Self::FieldPut`], with a TTL.
    FieldPutUntil {
        field: SubKey,
        value: Bytes,
        expires_at: WallTime,
    },
    /// Like [`Self::FlagPut`], with a TTL.
    FlagPutUntil { enabled: bool, expires_at: WallTime },
    /// Combines the additions of a region's retired incarnations. Leaves the value unchanged.
    CounterFold(Box<CounterFold>),
    /// Like [`Self::ObjectPut`], but the version keeps its original timestamp. Used by restores
    /// and lock changes.
    ObjectRestore {
        part: SubKey,
        hlc: Hlc,
        value: ObjectValue,
    },
    /// Changes a bounded counter.
    Bounded(Box<BoundedDelta>),
    /// Changes the TTL of a register. This and the following variants require feature level 3.
    RegisterRenewal(Box<RegisterRenewal>),
    /// Changes a counter together with its TTL.
    Counter(Box<CounterDelta>),
    /// Changes a sorted set member, or a map field with increments or a renewal.
    Field(Box<FieldDelta>),
    /// Changes the TTL of a whole set, map or sorted set.
    CollectionTtl(Collection, Box<TtlDelta>),
}

impl Delta {
    /// Returns the record type that the delta applies to.
    #[must_use]
    pub fn record_type(&self) -> RecordType {
        match self {
            Self::Register { .. } | Self::RegisterRenewal(_) => RecordType::Register,
            Self::CounterTotals { .. }
            | Self::CounterFloors { .. }
            | Self::CounterFold(_)
            | Self::Counter(_) => RecordType::Counter,
            Self::MemberAdd { .. } | Self::MemberAddUntil { .. } | Self::MemberRemove { .. } => {
                RecordType::Set
            }
            Self::FieldPut { .. } | Self::FieldPutUntil { .. } | Self::FieldRemove { .. } => RecordType::Map,
            Self::FlagPut { .. } | Self::FlagPutUntil { .. } | Self::FlagRemove => RecordType::Flag,
            Self::ObjectPut { .. } | Self::ObjectRestore { .. } | Self::ObjectRemove { .. } => {
                RecordType::Object
            }
            Self::UploadPut { .. } | Self::UploadRemove { .. } => RecordType::Upload,
            Self::Bounded(_) => RecordType::BoundedCounter,
            Self::Purge(purge) => purge.record_type,
            Self::Drop(collection) | Self::CollectionTtl(collection, _) => collection.record_type(),
            Self::Field(delta) => delta.collection.record_type(),
        }
    }

    /// Returns the target member, field, version or part, or `None` for single-row records.
    #[must_use]
    pub fn part(&self) -> Option<&SubKey> {
        match self {
            Self::MemberAdd { member: part }
            | Self::MemberAddUntil { member: part, .. }
            | Self::MemberRemove { member: part }
            | Self::FieldPutUntil { field: part, .. }
            | Self::FieldPut { field: part, .. }
            | Self::FieldRemove { field: part }
            | Self::ObjectPut { part, .. }
            | Self::ObjectRestore { part, .. }
            | Self::ObjectRemove { part }
            | Self::UploadPut { part, .. }
            | Self::UploadRemove { part } => Some(part),
            Self::Purge(purge) => purge.part.as_ref(),
            Self::Field(delta) => Some(&delta.part),
            _ => None,
        }
    }

    /// Adds an expiration time to a delta that writes a member, field or flag. Returns any other
    /// delta unchanged.
    #[must_use]
    pub fn until(self, expires_at: Option<WallTime>) -> Self {
        match (self, expires_at) {
            (Self::MemberAdd { member }, Some(expires_at)) => Self::MemberAddUntil { member, expires_at },
            (Self::FieldPut { field, value }, Some(expires_at)) => Self::FieldPutUntil {
                field,
                value,
                expires_at,
            },
            (Self::FlagPut { enabled }, Some(expires_at)) => Self::FlagPutUntil { enabled, expires_at },
            (delta, _) => delta,
        }
    }

    /// Returns the expiration time that [`Self::until`] added, if any.
    #[must_use]
    pub fn expires_at(&self) -> Option<WallTime> {
        match self {
            Self::MemberAddUntil { expires_at, .. }
            | Self::FieldPutUntil { expires_at, .. }
            | Self::FlagPutUntil { expires_at, .. } => Some(*expires_at),
            _ => None,
        }
    }

    /// Returns whether the delta only removes state that its origin had observed, without adding a
    /// value.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        match self {
            Self::CounterFloors { .. }
            | Self::MemberRemove { .. }
            | Self::FieldRemove { .. }
            | Self::FlagRemove
            | Self::ObjectRemove { .. }
            | Self::UploadRemove { .. }
            | Self::Purge(_)
            | Self::CounterFold(_)
            | Self::Drop(_) => true,
            Self::Bounded(delta) => matches!(**delta, BoundedDelta::Remove(_)),
            Self::Counter(delta) => delta.is_removal(),
            Self::Field(delta) => delta.is_removal(),
            Self::CollectionTtl(_, delta) => !matches!(**delta, TtlDelta::Set { .. }),
            _ => false,
        }
    }

    /// Returns whether the delta deletes data, by a removal, a tombstone or a delete marker.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        match self {
            Self::Register { content, .. } => content.is_none(),
            Self::ObjectPut {
                value: ObjectValue::Version(version),
                ..
            } => version.is_delete_marker,
            Self::ObjectPut { value, .. } => matches!(value, ObjectValue::Tombstone { .. }),
            // The exclusion that accompanies a delete during an import.
            Self::UploadPut { value, .. } => value.is_delete_marker,
            // The purge worker settles counter TTLs in the same commits as its purges.
            Self::Counter(delta) => delta.only_frees_space(),
            _ => self.is_removal(),
        }
    }

    /// Returns whether the delta drops, ends or recreates a collection, which can remove its TTL.
    #[must_use]
    pub fn replaces_collection(&self) -> bool {
        match self {
            Self::Drop(_) => true,
            Self::CollectionTtl(_, delta) => matches!(**delta, TtlDelta::Recreate(_) | TtlDelta::End { .. }),
            _ => false,
        }
    }

    /// Returns the approximate size of the delta in a commit, excluding the record ID.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let part = self.part().map_or(0, |part| part.as_str().len());
        part + match self {
            Self::Register {
                replaces, content, ..
            } => {
                let dots = match replaces {
                    Replaces::Seen => 0,
                    Replaces::Exactly(dots) => dots.len() * DOT_BYTES,
                };
                let content = content.as_ref();
                dots + content.map_or(0, |content| content.payload.len() + content.content_type.len())
            }
            Self::CounterFloors { floors } => floors.len() * REPLICA_TOTALS_BYTES,
            Self::CounterTotals {
                expiration: Some(expiration),
                ..
            } => EXPIRING_TOTALS_BYTES + expiration.others.len() * REPLICA_TOTALS_BYTES,
            Self::FieldPut { value, .. } | Self::FieldPutUntil { value, .. } => value.len(),
            Self::ObjectPut { value, .. } | Self::ObjectRestore { value, .. } => value.size_bytes(),
            Self::UploadPut { value, .. } => value.size_bytes(),
            Self::Purge(purge) => (purge.expired.len() + purge.stable.len()) * DOT_BYTES,
            Self::CounterFold(fold) => (fold.sources.len() + 2) * DOT_BYTES,
            Self::Bounded(delta) => delta.size_bytes(),
            Self::RegisterRenewal(renewal) => renewal.size_bytes(),
            Self::Counter(delta) => delta.size_bytes(),
            Self::Field(delta) => delta.size_bytes(),
            Self::CollectionTtl(_, delta) => delta.size_bytes(),
            _ => SMALL_DELTA_BYTES,
        }
    }
}
