//! Converts the values in a backup to the writes that restore them (decision 0074).

use crate::model::ids::Namespace;
use crate::model::objects::ObjectStorage;
use crate::model::objects::lock::Lock;
use crate::model::objects::object::{ACL, ObjectBytes, ObjectVersion};
use crate::model::records::BoundedOperation;
use crate::model::records::rows::{Collection, FieldUpdate, TtlTarget};
use crate::model::request::{Operation, Precondition, WriteRequest};
use crate::model::results::ObjectView;
use crate::model::services::feed::{Event, Value};
use crate::model::time::WallTime;

/// Maximum number of additions that restore a counter. Three cover a replica's 64-bit total.
const ADDITIONS_MAX: usize = 3;

/// Returns an object version with the tags and the ACL that were set after it was written.
#[must_use]
pub fn effective_version(object: &ObjectView) -> ObjectVersion {
    let mut version = ObjectVersion {
        tags: object.tags.clone(),
        ..ObjectVersion::clone(&object.version)
    };
    version.headers.retain(|(name, _)| name != ACL);
    version
        .headers
        .extend(object.acl.clone().map(|acl| (ACL.to_owned(), acl)));
    version
}

/// Returns whether two values are equal, apart from their timestamps and the layout and storage
/// class of object data. The lock of `other` may be stricter, because a restore never weakens a
/// lock.
#[must_use]
pub fn are_equivalent(one: &Value, other: &Value) -> bool {
    match (one, other) {
        (Value::Register(one), Value::Register(other)) => one
            .iter()
            .map(|(_, content)| content)
            .eq(other.iter().map(|(_, content)| content)),
        (Value::Object(one), Value::Object(other)) => {
            let attributes = |object| {
                let mut version = effective_version(object).with_lock(Lock::default());
                version.bytes = ObjectBytes::default();
                version.set_storage(ObjectStorage::default());
                version
            };
            let lock = other.version.lock();
            attributes(one) == attributes(other) && lock.merge(one.version.lock()) == lock
        }
        _ => one == other,
    }
}

/// Returns the transactions that give a row in `namespace` the value in `event`, whatever value the
/// row has now. Returns none for an object version, whose data must be uploaded first.
/// `collection_ttl` is the expiration time in the backup of the collection that the row belongs to.
#[must_use]
pub fn transactions(
    namespace: &Namespace,
    Event { row, value, .. }: &Event,
    collection_ttl: Option<WallTime>,
) -> Vec<Vec<WriteRequest>> {
    let write = |operation| {
        WriteRequest::new(
            namespace.clone(),
            row.record.key.clone(),
            Precondition::None,
            operation,
        )
    };
    let parts = Vec::from_iter(row.sub_key.clone());
    let collection = Collection::for_type(row.record.record_type);
    let set_collection_ttl = Operation::Expire(row.record.record_type, TtlTarget::RestoredCollection);
    let (operation, expires_at) = match value.clone() {
        Some(Value::Object(_)) => return Vec::new(),
        // A write with an empty causal context becomes a sibling.
        Some(Value::Register(versions)) => {
            let oldest_first = versions.into_iter().rev().enumerate();
            return oldest_first
                .map(|(index, (_, content))| {
                    vec![write(Operation::PutRegister {
                        content,
                        context: (index > 0).then(Vec::new),
                    })]
                })
                .collect();
        }
        Some(Value::Counter { value, expires_at }) => {
            let additions = amounts(value)
                .into_iter()
                .map(|amount| write(Operation::AddCounter { amount }).expiring_at(expires_at));
            return vec![
                [write(Operation::ResetCounter)]
                    .into_iter()
                    .chain(additions)
                    .collect(),
            ];
        }
        Some(Value::Bounded { value, floor }) => {
            let rights = u64::try_from(value.saturating_sub(floor.into()).max(0)).unwrap_or(u64::MAX);
            let operations = [
                BoundedOperation::Delete,
                BoundedOperation::Create { rights, floor },
            ];
            return vec![operations.map(Operation::Bounded).map(write).into()];
        }
        Some(Value::Member { expires_at }) => (
            Operation::UpdateSet {
                add: parts,
                remove: Vec::new(),
            },
            expires_at,
        ),
        Some(Value::Field { json, expires_at }) => {
            let update = FieldUpdate {
                set: parts.into_iter().zip([json]).collect(),
                ..FieldUpdate::default()
            };
            let collection = collection.unwrap_or(Collection::Map);
            (Operation::update_fields(collection, update), expires_at)
        }
        Some(Value::CollectionTtl { expires_at }) => (set_collection_ttl, Some(expires_at)),
        None if collection.is_some() && parts.is_empty() => (set_collection_ttl, None),
        Some(Value::Flag { enabled, expires_at }) => (Operation::PutFlag { enabled }, expires_at),
        None => (Operation::deleting(row), None),
    };
    let mut writes = vec![write(operation).expiring_at(expires_at)];
    if let Some(part) = row.sub_key.clone().filter(|_| collection_ttl.is_some()) {
        let keep_ttl = Operation::Expire(row.record.record_type, TtlTarget::CollectionStartedBy(part));
        writes.push(write(keep_ttl).expiring_at(collection_ttl));
    }
    vec![writes]
}

/// Splits the value of a counter into additions. Three additions exceed what one region can add.
fn amounts(mut value: i128) -> Vec<i64> {
    // Adding zero would not create the counter.
    let mut amounts = if value == 0 { vec![1, -1] } else { Vec::new() };
    while value != 0 && amounts.len() < ADDITIONS_MAX {
        let amount = value.clamp(i64::MIN.into(), i64::MAX.into());
        amounts.push(amount as i64);
        value -= amount;
    }
    amounts
}
