//! Records changed objects in the lifecycle indexes, atomically with their rows (decision 0150).

use std::collections::BTreeSet;

use atoll_core::format::keys::lifecycle::LifecycleKeys;
use atoll_core::inject_bug;
use atoll_core::model::records::{Overlay, RecordId, RecordType, RowId};
use atoll_runtime::env::store::{Family, WriteSet};

use crate::partition::rows::{ReadError, StoredRows};

/// Marks each object that `overlay` changes or repairs, if its bucket has a lifecycle index.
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
        if is_indexed {
            writes.put(Family::Search, &keys.changed(&object.key), &[]);
        }
    }
    Ok(())
}
