//! Compares the score index on one disk with the rows of its sorted sets.

use std::collections::BTreeSet;

use atoll_core::format::keys::{RowKey, ScoreKeys};
use atoll_core::format::values::decode_row;
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::store::Family;
use bytes::Bytes;

use crate::world::disk::SimDisk;

/// Checks that the index has exactly the entries that the rows yield.
pub fn check(disk: &SimDisk) -> Result<(), String> {
    let entry_of = |(key, value): (Bytes, Bytes)| {
        let RowKey { partition, row: id } = RowKey::decode(&key).ok()?;
        let row = decode_row(id.record.record_type, &value).ok();
        let key = ScoreKeys::for_row(partition, &id, row.as_ref())?;
        Some((Bytes::from(key), value))
    };
    let expected: BTreeSet<_> = disk.all(Family::Rows).into_iter().filter_map(entry_of).collect();
    // The first byte separates the score index from the search index.
    let tag = ScoreKeys::partition_range(PartitionId(0)).from[0];
    let entries = disk.all(Family::Search).into_iter();
    let stored: BTreeSet<_> = entries.filter(|(key, _)| key.starts_with(&[tag])).collect();
    match stored.symmetric_difference(&expected).next() {
        Some((key, _)) => Err(format!(
            "the score index on {} differs from the rows at {key:?}",
            disk.site
        )),
        None => Ok(()),
    }
}
