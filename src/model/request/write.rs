//! Writes: what clients want to have changed and under what conditions, and what became of it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::bucket::BucketRevision;
use crate::model::change::ConflictPolicy;
use crate::model::idempotency::Idempotency;
use crate::model::ids::{Key, Namespace};
use crate::model::limits;
use crate::model::policy::Permission;
use crate::model::record::{RecordId, RowId, Version};
use crate::model::rows::Operation;
use crate::model::rows::counter::CounterOverflow;

/// What must hold of a register, a counter, a member of a set, a field of a map or an object for a write to it to be made (RFC 9110,
/// 13.1). A counter is there while it has additions that were not reset, an object while its current version is no delete marker. Tags
/// without quotes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Precondition {
    /// Nothing.
    #[default]
    None,
    /// `If-Match: *`: it is there.
    Exists,
    /// `If-Match`: it is there with one of these tags.
    Matches(Vec<String>),
    /// `If-None-Match: *`: it is not there.
    Absent,
    /// `If-None-Match`: it is not there with one of these tags.
    DiffersFrom(Vec<String>),
    /// The current version of an object has this timestamp in the region that executes the write.
    /// Guards a read-modify-write operation without involving the home region.
    CurrentIs(Version),
}

impl Precondition {
    /// Whether what has this tag (none: it is not there) fulfils it.
    #[must_use]
    pub fn holds(&self, tag: Option<&str>) -> bool {
        let among = |tags: &[String]| tag.is_some_and(|tag| tags.iter().any(|given| given == tag));
        match self {
            Self::None => true,
            Self::Exists => tag.is_some(),
            Self::Absent => tag.is_none(),
            Self::Matches(tags) => among(tags),
            Self::DiffersFrom(tags) => !among(tags),
            // An entity tag cannot prove which version is current.
            Self::CurrentIs(_) => false,
        }
    }
}

/// A write as the partition gets it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteRequest {
    /// The namespace.
    pub namespace: Namespace,
    /// The record's key.
    pub key: Key,
    /// The policy of the namespace when the write is made, which the region says that makes it; the change carries it from here on.
    pub policy: ConflictPolicy,
    /// What must hold first, where [`Self::has_entity_tag`].
    pub precondition: Precondition,
    /// What to do.
    pub operation: Operation,
}

impl WriteRequest {
    /// A write as a client asks for it.
    #[must_use]
    pub fn new(namespace: Namespace, key: Key, precondition: Precondition, operation: Operation) -> Self {
        Self {
            namespace,
            key,
            policy: ConflictPolicy::Lww,
            precondition,
            operation,
        }
    }

    /// The record it is for.
    #[must_use]
    pub fn record(&self) -> RecordId {
        RecordId::new(
            self.namespace.clone(),
            self.operation.record_type(),
            self.key.clone(),
        )
    }

    /// What policies call it. Parts of a record are written with it.
    pub(super) fn permission(&self) -> Permission {
        match self.operation {
            Operation::PutRegister { .. }
            | Operation::AddCounter { .. }
            | Operation::UpdateSet { .. }
            | Operation::UpdateMap { .. }
            | Operation::PutFlag { .. } => Permission::PutRecord,
            Operation::DeleteRegister { .. } | Operation::ResetCounter | Operation::DeleteFlag => {
                Permission::DeleteRecord
            }
            Operation::PutObject { .. } | Operation::UpdateUpload { .. } => Permission::PutObject,
            Operation::RemoveObjectVersion { .. } | Operation::ExpireVersion { .. } => {
                Permission::DeleteObjectVersion
            }
            Operation::TagObject { .. } => Permission::PutObjectTagging,
            Operation::ShareObject { .. } => Permission::PutObjectAcl,
        }
    }

    /// The only row that it is for; none of writes of sets and maps that name several parts, or none, and of new versions of objects.
    #[must_use]
    pub fn row(&self) -> Option<RowId> {
        let record = self.record();
        if record.record_type.has_parts() {
            let part = self.operation.only_part()?.clone();
            return Some(record.sub_row(part));
        }
        Some(record.row())
    }

    /// Whether it is about one thing with an entity tag, and so can have a precondition. Writes of sets and maps that name several parts,
    /// or none, cannot.
    #[must_use]
    pub fn has_entity_tag(&self) -> bool {
        matches!(self.operation, Operation::PutObject { .. }) || self.row().is_some()
    }

    /// About how many bytes of changes it can turn into.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let name = self.namespace.as_str().len() + self.key.as_str().len() + 64;
        self.operation.size_bytes() + name * self.operation.changes_max()
    }
}

/// Writes that are made together, in one commit, or not at all: one, or the operations of a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// At least one; all of one namespace and one partition.
    pub writes: Vec<WriteRequest>,
    /// Set where the client may send it again.
    pub idempotency: Option<Idempotency>,
    /// Bucket settings that the writes are based on. The partition rejects the transaction if the
    /// settings have changed since.
    pub bucket: Option<BucketRevision>,
}

impl Transaction {
    /// A single write.
    #[must_use]
    pub fn single(write: WriteRequest) -> Self {
        Self {
            writes: vec![write],
            idempotency: None,
            bucket: None,
        }
    }

    /// Whether it has a precondition that writes of other regions can break. Uploads are written by one region alone.
    #[must_use]
    pub fn is_conditional(&self) -> bool {
        let is_conditional = |write: &WriteRequest| {
            !matches!(
                write.precondition,
                Precondition::None | Precondition::CurrentIs(_)
            ) && !matches!(write.operation, Operation::UpdateUpload { .. })
        };
        self.writes.iter().any(is_conditional)
    }

    /// Returns whether the transaction writes objects or multipart uploads.
    #[must_use]
    pub fn is_for_objects(&self) -> bool {
        let mut writes = self.writes.iter();
        writes.any(|write| write.operation.record_type().has_chunks())
    }

    /// The most changes that it can turn into.
    #[must_use]
    pub fn changes_max(&self) -> usize {
        let changes = self.writes.iter().map(|write| write.operation.changes_max());
        changes.sum()
    }

    /// About how many bytes of changes it can turn into.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        self.writes.iter().map(WriteRequest::size_bytes).sum()
    }

    /// Makes it later than it was asked for: lives begin when writes are made.
    pub fn postpone(&mut self, waited: Duration) {
        for write in &mut self.writes {
            if let Operation::PutRegister { content, .. } = &mut write.operation {
                content.expires_at = content.expires_at.map(|at| at.plus(waited));
            }
        }
    }

    /// See [`WriteRequest::policy`].
    pub fn set_policy(&mut self, policy: ConflictPolicy) {
        for write in &mut self.writes {
            write.policy = policy;
        }
    }
}

/// What a write did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The version of the last change; none if there was nothing to change.
    pub version: Option<Version>,
    /// The entity tag, right after it, of the register, counter, member or field that it was for; none if that is not there
    /// any more, if it was for several, and of a register that shows others beside what was written, which the client has
    /// not seen.
    pub tag: Option<String>,
    /// What else there is to say.
    pub effect: WriteEffect,
}

/// What a write did, by operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteEffect {
    /// It was written or deleted, and there is nothing else to say.
    Written,
    /// A counter has this value now.
    Counter {
        /// The value in this region.
        value: i128,
    },
    /// Members or fields that came new (fields: were set), and that went.
    Parts {
        /// Members that were not there before; fields that were set.
        added: usize,
        /// Members or fields that were there before.
        removed: usize,
    },
    /// A version of an object was removed that was a delete marker.
    DeleteMarkerRemoved,
}

/// Why a write was not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum WriteRefusal {
    /// The precondition does not hold.
    #[error("the precondition does not hold: {}", current_text(.current.as_deref()))]
    PreconditionFailed {
        /// The tag of what it is about; none if that is not there.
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
    TooManySiblings {
        /// How many.
        count: usize,
    },
    /// The transaction exceeds [`limits::TRANSACTION_READ_BYTES_MAX`].
    #[error(
        "the registers and map fields that this request touches store more than {} bytes: split it into requests with fewer keys or fields",
        limits::TRANSACTION_READ_BYTES_MAX
    )]
    ReadLimitExceeded,
}

/// Why a transaction was not made: one of its writes was refused, and so all of them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("the batch was rejected because operation {position} failed: {refusal}")]
pub struct BatchRefusal {
    /// Which of its writes, counted from 0.
    pub position: usize,
    /// Why.
    pub refusal: WriteRefusal,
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
