//! Records changed objects in the lifecycle indexes, atomically with their rows (decision 0150).

use std::collections::BTreeSet;

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::lifecycle::{LifecycleKeys, decode_due_time};
use atoll_core::inject_bug;
use atoll_core::model::records::{Overlay, RecordId, RecordType, RowId};
use atoll_runtime::env::store::{Family, WriteSet};

use crate::database::continue_if;
use crate::partition::rows::{ReadError, StoredRows, scan};

/// Marks each object that `overlay` changes or repairs, if its bucket has a lifecycle index. An
/// object's entries are deleted with its last row, so the quota on rows also bounds the index.
pub(super) fn mark_changed_objects(
    rows: &StoredRows<'_>,
    writes: &mut WriteSet,
    overlay: &Overlay,
    repaired: &BTreeSet<RowId>,
) -> Result<(), ReadError> {
    inject_bug!(SkipLifecycleChanges, return Ok(()));
    let mut previous: Option<&RecordId> = None;
    let mut is_indexed = false;
    for (id, row) in &overlay.rows {
        let object = &id.record;
        if object.record_type != RecordType::Object
            || previous == Some(object)
            || (row.before == row.after && !repaired.contains(id))
        {
            continue;
        }
        let keys = LifecycleKeys {
            partition: rows.partition,
            bucket: &object.namespace,
        };
        if previous.is_none_or(|previous| previous.namespace != object.namespace) {
            is_indexed = rows.get(Family::Search, &keys.state())?.is_some();
        }
        previous = Some(object);
        if !is_indexed {
            continue;
        }
        if row.after.is_some() || keeps_rows(rows, overlay, object)? {
            writes.put(Family::Search, &keys.changed(&object.key), &[]);
            continue;
        }
        writes.delete(Family::Search, &keys.changed(&object.key));
        let due_key = keys.due_time(&object.key);
        let due = rows.get(Family::Search, &due_key)?;
        if let Some(due) = due.and_then(|bytes| decode_due_time(&bytes).ok()) {
            writes.delete(Family::Search, &keys.scheduled(due, &object.key));
            writes.delete(Family::Search, &due_key);
        }
    }
    Ok(())
}

/// Returns whether an object has any row once `overlay` is written.
fn keeps_rows(rows: &StoredRows<'_>, overlay: &Overlay, object: &RecordId) -> Result<bool, ReadError> {
    let mut removed = BTreeSet::new();
    let following = overlay.rows.range(object.clone().row()..);
    for (id, row) in following.take_while(|(id, _)| id.record == *object) {
        if row.after.is_some() {
            return Ok(true);
        }
        removed.insert(RowKey::encode(rows.partition, id));
    }
    let mut has_rows = false;
    let range = RowKey::parts_range(rows.partition, object, None);
    scan(rows.store, Family::Rows, &range, |key, _| {
        has_rows = !removed.contains(key);
        Ok(continue_if(!has_rows))
    })?;
    Ok(has_rows)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use atoll_core::format::keys::lifecycle::encode_due_time;
    use atoll_core::model::partitions::RowHasher;
    use atoll_core::model::partitions::repair::RowRepair;
    use atoll_core::model::time::WallTime;
    use atoll_runtime::env::store::{Durability, Store};

    use super::*;
    use crate::MemoryStore;
    use crate::partition::snapshot_test_kit::{PARTITION, Writer, dump_store, object};

    #[test]
    fn lifecycle_entries_are_deleted_with_the_last_row() {
        for (has_other_row, expected) in [(true, 4), (false, 1)] {
            let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
            let entries = |family: Family| {
                dump_store(&*store)
                    .into_iter()
                    .filter(move |(key, _)| key.0 == family)
            };
            let mut writer = Writer::new(Arc::clone(&store), PARTITION, "us");
            writer.write(&[object(1)]);
            assert_eq!(entries(Family::Rows).count(), 1);
            let ((_, key), row) = entries(Family::Rows).next().unwrap();
            let record = RowKey::decode(&key).unwrap().row.record;
            let keys = LifecycleKeys {
                partition: PARTITION,
                bucket: &record.namespace,
            };
            let due = WallTime::from_micros(7);
            let mut set = WriteSet::new();
            set.put(Family::Search, &keys.state(), &[]);
            set.put(Family::Search, &keys.changed(&record.key), &[]);
            set.put(Family::Search, &keys.scheduled(due, &record.key), &[]);
            set.put(Family::Search, &keys.due_time(&record.key), &encode_due_time(due));
            if has_other_row {
                set.put(Family::Rows, &[&key[..], b"0"].concat(), &row);
            }
            store.write(&[set], Durability::Deferred).unwrap();

            let found = Some(RowHasher::default().row(&key, &row));
            let removal = RowRepair {
                key,
                found,
                row: None,
            };
            writer.entry(|builder, _| builder.adopt(vec![removal]).unwrap());
            assert_eq!(entries(Family::Search).count(), expected);
        }
    }
}
