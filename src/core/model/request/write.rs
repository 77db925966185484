//! Write requests, their preconditions and their results.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::causality::Frontier;
use crate::model::ids::{Key, Namespace, RegionId, SubKey};
use crate::model::limits;
use crate::model::objects::Notification;
use crate::model::objects::bucket::{BucketRevision, Versioning};
use crate::model::objects::lock::{LockChange, LockRejection};
use crate::model::records::change::ConflictPolicy;
use crate::model::records::idempotency::{Idempotency, Outcome};
use crate::model::records::rows::counter::CounterOverflow;
use crate::model::records::rows::{Collection, Number, Operation};
use crate::model::records::{BoundedOperation, BoundedRejection, RecordId, RowId, Version};
use crate::model::security::policy::Permission;
use crate::model::time::WallTime;

/// Estimated bytes that each change needs in addition to its namespace, key and operation.
const NAME_OVERHEAD_BYTES: usize = 64;

/// Precondition for a write to a register, counter, set member, map field or object (RFC 9110,
/// section 13.1).
///
/// A counter exists while it has additions that have not been reset. An object exists while its
/// current version is not a delete marker. Entity tags are unquoted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Precondition {
    /// The write is unconditional.
    #[default]
    None,
    /// `If-Match: *`: the target exists.
    Exists,
    /// `If-Match`: the target exists and has one of these entity tags.
    Matches(Vec<String>),
    /// `If-None-Match: *`: the target does not exist.
    Absent,
    /// `If-None-Match`: the target does not exist or has none of these entity tags.
    DiffersFrom(Vec<String>),
    /// Requires the object's current version to have this timestamp. The region that executes the
    /// write checks this locally, which guards a read-modify-write operation without contacting the
    /// home region.
    CurrentIs(Version),
    /// Requires the restore with this job ID to be running (decision 0159). The coordinator of the
    /// partition's leader checks and removes this precondition. Requires feature level 3.
    RestoreRunning(u64),
}

impl Precondition {
    /// Returns whether a target with entity tag `tag` satisfies the precondition. `None` means that
    /// the target does not exist.
    #[must_use]
    pub fn holds(&self, tag: Option<&str>) -> bool {
        let matches_any = |tags: &[String]| tag.is_some_and(|tag| tags.iter().any(|given| given == tag));
        match self {
            Self::None => true,
            Self::Exists => tag.is_some(),
            Self::Absent => tag.is_none(),
            Self::Matches(tags) => matches_any(tags),
            Self::DiffersFrom(tags) => !matches_any(tags),
            // An entity tag cannot prove these conditions.
            Self::CurrentIs(_) | Self::RestoreRunning(_) => false,
        }
    }
}

/// A single write, as submitted to a partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRequest {
    pub namespace: Namespace,
    pub key: Key,
    /// The namespace's conflict policy at the time of the write. Set by the executing region and
    /// replicated with the change.
    pub policy: ConflictPolicy,
    /// Condition that must hold for the write to execute. Applies only if [`Self::has_entity_tag`]
    /// returns `true`.
    pub precondition: Precondition,
    pub operation: Operation,
    /// Expiration time of the counter, flag, members or fields that the operation writes. A
    /// register's expiration time is part of its content.
    pub expires_at: Option<WallTime>,
    /// The S3 events to deliver if the write changes an object.
    pub notifications: Vec<Notification>,
    /// Retention periods that end by this time no longer protect their versions. Only the partition
    /// leader in the bucket's home region sets it. By default, every retention applies.
    #[serde(skip)]
    pub lock_time: WallTime,
}

impl WriteRequest {
    /// Creates a write with the default conflict policy, last-writer-wins.
    #[must_use]
    pub fn new(namespace: Namespace, key: Key, precondition: Precondition, operation: Operation) -> Self {
        Self {
            namespace,
            key,
            policy: ConflictPolicy::Lww,
            precondition,
            operation,
            expires_at: None,
            notifications: Vec::new(),
            lock_time: WallTime::default(),
        }
    }

    /// Sets the expiration time of the values that the write stores.
    #[must_use]
    pub fn expiring_at(mut self, expires_at: Option<WallTime>) -> Self {
        *self.expires_at_mut() = expires_at;
        self
    }

    fn expires_at_mut(&mut self) -> &mut Option<WallTime> {
        match &mut self.operation {
            Operation::PutRegister { content, .. } => &mut content.expires_at,
            _ => &mut self.expires_at,
        }
    }

    /// Returns the ID of the target record.
    #[must_use]
    pub fn record(&self) -> RecordId {
        RecordId::new(
            self.namespace.clone(),
            self.operation.record_type(),
            self.key.clone(),
        )
    }

    /// Returns the permission that the write requires. Any update to set members or map fields
    /// counts as a put of the record.
    pub(super) fn permission(&self) -> Permission {
        match self.operation {
            Operation::PutRegister { .. }
            | Operation::AddCounter { .. }
            | Operation::Bounded(BoundedOperation::Create { .. } | BoundedOperation::Add(_))
            | Operation::UpdateSet { .. }
            | Operation::UpdateMap { .. }
            | Operation::UpdateFields(..)
            | Operation::Expire(..)
            | Operation::PutFlag { .. } => Permission::PutRecord,
            Operation::DeleteRegister { .. }
            | Operation::ResetCounter
            | Operation::Bounded(BoundedOperation::Delete)
            | Operation::DeleteFlag
            | Operation::Drop(_)
            | Operation::Sweep(_)
            | Operation::Erase { .. } => Permission::DeleteRecord,
            Operation::PutObject { .. }
            | Operation::RestoreObject { .. }
            | Operation::Import { .. }
            | Operation::Release(_)
            | Operation::UpdateUpload { .. } => Permission::PutObject,
            Operation::RemoveObjectVersion { .. } | Operation::ExpireVersion { .. } => {
                Permission::DeleteObjectVersion
            }
            Operation::Bounded(_) => Permission::ConfigureNamespace,
            Operation::LockObject { change, .. } => match change {
                LockChange::Retention { .. } => Permission::PutObjectRetention,
                LockChange::LegalHold(_) => Permission::PutObjectLegalHold,
            },
            Operation::TagObject { .. } => Permission::PutObjectTagging,
            Operation::SetObjectAcl { .. } => Permission::PutObjectAcl,
            Operation::SetObjectStorage { .. } => Permission::RestoreObject,
        }
    }

    /// Returns the target row. Returns `None` for new object versions, and for set and map writes
    /// that do not target exactly one member or field.
    #[must_use]
    pub fn row(&self) -> Option<RowId> {
        let record = self.record();
        if record.record_type.has_parts() {
            let part = self.operation.only_part()?.clone();
            return Some(record.sub_row(part));
        }
        Some(record.row())
    }

    /// Returns whether the write has a single target with an entity tag and can therefore have a
    /// precondition. Set and map writes must target exactly one member or field.
    #[must_use]
    pub fn has_entity_tag(&self) -> bool {
        matches!(self.operation, Operation::PutObject { .. }) || self.row().is_some()
    }

    /// Estimates the size of the changes that the write can produce.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let name = self.namespace.as_str().len() + self.key.as_str().len() + NAME_OVERHEAD_BYTES;
        let notifications: usize = self.notifications.iter().map(Notification::size_bytes).sum();
        self.operation.size_bytes() + name * self.operation.changes_max() + notifications
    }
}

/// A single write or a batch of writes, applied atomically in one commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// One or more writes, all in the same namespace and partition.
    pub writes: Vec<WriteRequest>,
    /// Idempotency key that makes retries safe.
    pub idempotency: Option<Idempotency>,
    /// Revision of the bucket settings in effect when the writes were prepared. The partition
    /// rejects the transaction if the settings have changed since.
    pub bucket: Option<BucketRevision>,
}

impl Transaction {
    /// Creates a transaction with one write.
    #[must_use]
    pub fn single(write: WriteRequest) -> Self {
        Self {
            writes: vec![write],
            idempotency: None,
            bucket: None,
        }
    }

    /// Turns the transaction into a release barrier that depends on `frontier`, and marks the object
    /// versions that it writes.
    pub fn add_release(&mut self, frontier: Arc<Frontier>) {
        for write in &mut self.writes {
            if let Operation::PutObject { version, .. } = &mut write.operation {
                Arc::make_mut(version).mark_release();
            }
        }
        let namespace = self.writes[0].namespace.clone();
        let key = self.writes[0].key.clone();
        let release = Operation::Release(frontier);
        self.writes
            .push(WriteRequest::new(namespace, key, Precondition::None, release));
    }

    /// Returns the dependencies of a release barrier, or `None` for any other transaction.
    #[must_use]
    pub fn frontier(&self) -> Option<&Frontier> {
        match &self.writes.last()?.operation {
            Operation::Release(frontier) => Some(frontier.as_ref()),
            _ => None,
        }
    }

    /// Returns the writes without the [`Operation::Release`], if any. Each of them has a result.
    #[must_use]
    pub fn record_writes(&self) -> &[WriteRequest] {
        &self.writes[..self.writes.len() - usize::from(self.frontier().is_some())]
    }

    /// Returns whether the transaction has a precondition that writes in other regions can
    /// invalidate. Uploads are excluded because only one region writes them.
    #[must_use]
    pub fn is_conditional(&self) -> bool {
        let is_conditional = |write: &WriteRequest| {
            !matches!(
                write.precondition,
                Precondition::None | Precondition::CurrentIs(_) | Precondition::RestoreRunning(_)
            ) && !matches!(write.operation, Operation::UpdateUpload { .. })
        };
        self.writes.iter().any(is_conditional)
    }

    /// Returns whether a write removes or overwrites the values that its region has applied.
    /// Additions to counters commute, and only one region writes the parts of an upload.
    #[must_use]
    pub fn replaces_values(&self) -> bool {
        self.writes.iter().any(|write| match write.operation {
            Operation::AddCounter { .. } => write.expires_at.is_some(),
            Operation::UpdateUpload { .. } => false,
            _ => true,
        })
    }

    /// Returns whether a write deletes values without storing a newer value in their place.
    #[must_use]
    pub fn removes_values(&self) -> bool {
        self.writes.iter().any(|write| match &write.operation {
            Operation::UpdateSet { remove, .. }
            | Operation::UpdateMap { remove, .. }
            | Operation::UpdateUpload { remove, .. } => !remove.is_empty(),
            Operation::UpdateFields(_, update) => !update.remove.is_empty(),
            Operation::DeleteRegister { .. }
            | Operation::ResetCounter
            | Operation::DeleteFlag
            | Operation::RemoveObjectVersion { .. }
            | Operation::Drop(_) => true,
            _ => false,
        })
    }

    /// Returns whether the client chose an idempotency key for the transaction.
    #[must_use]
    pub fn has_explicit_key(&self) -> bool {
        self.idempotency
            .as_ref()
            .is_some_and(|keyed| !keyed.is_implicit())
    }

    /// Returns the outcome that retries receive, or `None` if they must execute again because the
    /// rejection is temporary. [`Applied::tag`] records the value that can differ per attempt: the
    /// entity tag of a new object, or the ID of the version that was updated.
    #[must_use]
    pub fn outcome_for_retries(&self, outcome: &Outcome) -> Option<Outcome> {
        let mut outcome = outcome.clone();
        match &mut outcome {
            Ok(results) => {
                for (result, write) in results.iter_mut().zip(&self.writes) {
                    if !self.has_explicit_key()
                        && result.effect != WriteEffect::DeleteMarkerRemoved
                        && let Some(versioning) = versioning_of(&write.operation)
                    {
                        result.effect = WriteEffect::Object(versioning);
                    }
                    match &write.operation {
                        Operation::PutObject { version, .. } => result.tag = Some(version.etag.clone()),
                        Operation::TagObject { id, .. }
                        | Operation::SetObjectAcl { id, .. }
                        | Operation::SetObjectStorage { id, .. } => {
                            // The update had no effect if its version was replaced concurrently.
                            result.version?;
                            result.tag = Some(id.to_string());
                        }
                        _ => {}
                    }
                }
            }
            Err(batch) => {
                let write = self.writes.get(batch.position)?;
                let is_temporary = match &batch.rejection {
                    WriteRejection::Bounded(rejection) => rejection.is_temporary(),
                    // The server derives these preconditions from a read, which a retry repeats.
                    _ => {
                        matches!(write.precondition, Precondition::CurrentIs(_))
                            || matches!(write.operation, Operation::UpdateUpload { .. })
                            || (write.namespace.is_system() && !self.has_explicit_key())
                    }
                };
                if is_temporary {
                    return None;
                }
            }
        }
        Some(outcome)
    }

    /// Returns the operations on bounded counters, with their keys.
    pub fn bounded_operations(&self) -> impl Iterator<Item = (&Key, BoundedOperation)> {
        self.writes.iter().filter_map(|write| match write.operation {
            Operation::Bounded(operation) => Some((&write.key, operation)),
            _ => None,
        })
    }

    /// Returns whether the transaction moves the rights of a bounded counter. Such a transaction has
    /// one write, and runs in the region that holds the rights even if clients cannot write there.
    #[must_use]
    pub fn moves_rights(&self) -> bool {
        use BoundedOperation::{Grant, Rebalance, Reclaim};
        self.bounded_operations()
            .any(|(_, operation)| matches!(operation, Grant { .. } | Rebalance { .. } | Reclaim { .. }))
    }

    /// Returns whether the transaction writes objects or multipart uploads.
    #[must_use]
    pub fn is_for_objects(&self) -> bool {
        self.writes
            .iter()
            .any(|write| write.operation.record_type().has_chunks())
    }

    /// Returns the maximum number of changes that the transaction can produce.
    #[must_use]
    pub fn changes_max(&self) -> usize {
        let changes = self.writes.iter().map(|write| write.operation.changes_max());
        changes.sum()
    }

    /// Like [`Self::changes_max`], but includes the changes that maintain the TTLs of collections.
    #[must_use]
    pub fn timestamps_max(&self) -> usize {
        let is_collection =
            |write: &&WriteRequest| Collection::for_type(write.operation.record_type()).is_some();
        self.changes_max() + self.writes.iter().filter(is_collection).count()
    }

    /// Estimates the size of the changes that the transaction can produce.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.writes.iter().map(WriteRequest::size_bytes).sum()
    }

    /// Postpones expiration times by `waited`, because a TTL starts when the write executes. The
    /// writes of a restore keep their times, so that a repeated restore finds no difference.
    pub fn postpone(&mut self, waited: Duration) {
        for write in &mut self.writes {
            let is_restored = matches!(write.precondition, Precondition::RestoreRunning(_));
            if !is_restored && let Some(expires_at) = write.expires_at_mut() {
                *expires_at = expires_at.plus(waited);
            }
        }
    }

    /// Directs the writes and the idempotency key to `stored`, the current generation of their
    /// namespace. A retry after a drop is therefore a new write.
    pub fn set_generation(&mut self, stored: &Namespace) {
        let scope = self.idempotency.as_mut().map(|keyed| &mut keyed.scope.namespace);
        let namespaces = self.writes.iter_mut().map(|write| &mut write.namespace);
        for namespace in namespaces.chain(scope) {
            if namespace.plain_name() == stored.plain_name() {
                namespace.clone_from(stored);
            }
        }
    }

    /// Sets [`WriteRequest::policy`] on every write.
    pub fn set_policy(&mut self, policy: ConflictPolicy) {
        for write in &mut self.writes {
            write.policy = policy;
        }
    }
}

/// Result of a successful write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Version of the last change, or `None` if the write was a no-op.
    pub version: Option<Version>,
    /// Entity tag of the register, counter, member or field immediately after the write. `None` if
    /// the target no longer exists, if the write had several targets, or if the register has
    /// siblings that the client has not seen.
    pub tag: Option<String>,
    pub effect: WriteEffect,
}

/// Operation-specific result of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteEffect {
    /// The target was written or deleted.
    Written,
    /// A counter was updated.
    Counter {
        /// The new value in this region.
        value: i128,
    },
    /// A set or map was updated.
    Parts {
        /// Number of members newly added to a set, or number of map fields written.
        added: usize,
        /// Number of existing members or fields that were removed.
        removed: usize,
    },
    /// The removed object version was a delete marker.
    DeleteMarkerRemoved,
    /// An object was written or deleted as in a bucket with this versioning state, which can change
    /// before a retry. Appears only in the outcomes of implicit keys, which need feature level 3.
    Object(Versioning),
    /// Like [`Self::Parts`], for an update with increments.
    Incremented {
        added: usize,
        removed: usize,
        /// The value after each increment, in the order of the increments.
        values: Vec<Number>,
    },
}

/// Returns a versioning state in which a PUT or DELETE of an object becomes `operation`.
fn versioning_of(operation: &Operation) -> Option<Versioning> {
    match operation {
        Operation::PutObject {
            keeps_versions: true, ..
        } => Some(Versioning::Enabled),
        Operation::PutObject { .. } => Some(Versioning::Suspended),
        Operation::RemoveObjectVersion { .. } => Some(Versioning::Off),
        _ => None,
    }
}

/// Reason that a write was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum WriteRejection {
    #[error("the precondition does not hold: {}", current_text(.current.as_deref()))]
    PreconditionFailed {
        /// The target's entity tag, or `None` if the target does not exist.
        current: Option<String>,
    },
    /// A counter's total would overflow.
    #[error(transparent)]
    CounterOverflow(#[from] CounterOverflow),
    /// A register has too many siblings.
    #[error(
        "the register has reached the limit of {count} siblings: read them and write back a \
         merged value with Atoll-Context"
    )]
    TooManySiblings { count: usize },
    /// The transaction exceeds [`limits::TRANSACTION_READ_BYTES_MAX`].
    #[error(
        "the registers and map fields that this request touches store more than {} bytes: split it into requests with fewer keys or fields",
        limits::TRANSACTION_READ_BYTES_MAX
    )]
    ReadLimitExceeded,
    #[error(transparent)]
    Bounded(#[from] BoundedRejection),
    /// The idempotency key is pinned to another region, to which the coordinator forwards the
    /// write. Clients receive this rejection only if the write had already been forwarded.
    #[error("an earlier attempt with this idempotency key was forwarded to region {0}: retry there")]
    Pinned(RegionId),
    #[error(transparent)]
    Locked(#[from] LockRejection),
    /// The coordinator must repeat the transaction with an [`Operation::Release`].
    #[error("the object was written conditionally, so replacing it needs a release barrier: try again")]
    ReleaseRequired,
    #[error("the field {:?} is not a number, so nothing was changed: set it to a number, or remove it first", .0.as_str())]
    NotANumber(SubKey),
    #[error("the increment would take {:?} out of the range of numbers, so nothing was changed", .0.as_str())]
    NumberOutOfRange(SubKey),
    #[error(
        "the register has siblings, so its TTL was not changed: read them and write back a merged \
         value with Atoll-Context and ttl_seconds"
    )]
    HasSiblings,
    /// The transaction exceeds [`limits::TRANSACTION_REPEATED_BYTES_MAX`].
    #[error(
        "the values whose TTLs this request changes exceed {} bytes: split it into requests with fewer keys or fields",
        limits::TRANSACTION_REPEATED_BYTES_MAX
    )]
    RepeatLimitExceeded,
}

/// Rejection of a whole transaction because one of its writes was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("the batch was rejected because operation {position} failed: {rejection}")]
pub struct BatchRejection {
    /// Zero-based index of the rejected write.
    pub position: usize,
    pub rejection: WriteRejection,
}

fn current_text(tag: Option<&str>) -> String {
    match tag {
        Some(tag) => format!("the target has the entity tag \"{tag}\""),
        None => "the target does not exist".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preconditions_follow_rfc_9110() {
        let tags = || vec!["a".to_owned(), "b".to_owned()];
        for (precondition, absent, tagged_a, tagged_c) in [
            (Precondition::None, true, true, true),
            (Precondition::Exists, false, true, true),
            (Precondition::Absent, true, false, false),
            (Precondition::Matches(tags()), false, true, false),
            (Precondition::DiffersFrom(tags()), true, false, true),
        ] {
            assert_eq!(precondition.holds(None), absent, "{precondition:?}");
            assert_eq!(precondition.holds(Some("a")), tagged_a, "{precondition:?}");
            assert_eq!(precondition.holds(Some("c")), tagged_c, "{precondition:?}");
        }
    }
}
