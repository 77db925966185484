//! Rows that appear on one disk without a commit, and that scrubbing must remove.

use std::collections::BTreeSet;

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::digest::{DigestKey, decode_sum, encode_sum};
use atoll_core::model::ids::Key;
use atoll_core::model::partitions::{DigestSum, RowHasher, hashed_part};
use atoll_core::model::records::RecordType;
use atoll_runtime::env::store::{Durability, Family, Store as _, Update, WriteSet};

use super::disk::SimDisk;

/// Marker in the keys of injected stray rows.
const STRAY: &str = "stray-";

#[derive(Default)]
pub(super) struct StrayRows {
    /// Number of stray rows injected.
    injected: u64,
    /// Number of stray rows removed since the process started.
    pub(super) removed: u64,
    /// Keys of stray rows whose next deletion is acknowledged but silently lost.
    stuck: BTreeSet<Vec<u8>>,
}

impl SimDisk {
    /// Injects a stray row by copying an existing row to a new key. The node must be down.
    ///
    /// If `is_in_digest` is set, the partition digest includes the row. If `is_stuck` is set, the
    /// first deletion of the row has no effect.
    pub fn add_stray_row(&self, is_in_digest: bool, is_stuck: bool) {
        let rows = self.all(Family::Rows);
        let is_register = |key: &RowKey| {
            let record = &key.row.record;
            record.record_type == RecordType::Register && !record.namespace.is_system()
        };
        let found = rows.iter().rev().find_map(|(key, row)| {
            let key = RowKey::decode(key).ok().filter(is_register)?;
            Some((key, row))
        });
        let Some((template, row)) = found else { return };
        let partition = template.partition;
        let mut id = template.row;
        // Reuse the hash tag to stay in the same partition. Make the key unique to this node, so
        // that a majority never has the same stray row.
        let tag = hashed_part(id.record.key.as_str());
        let number = {
            let mut state = self.stray_rows.lock();
            state.injected += 1;
            state.injected
        };
        let key = format!("{{{tag}}}{STRAY}{}-{number}", self.site.node);
        id.record.key = Key::new(&key).expect("the key is within the length limit");
        let key = RowKey::encode(partition, &id);
        let mut set = WriteSet::new();
        set.put(Family::Rows, &key, row);
        if is_in_digest {
            let hasher = RowHasher::default();
            let leaf = hasher.leaf(&key);
            let digest = DigestKey { partition, leaf }.encode();
            let before = self
                .contents()
                .get(Family::Meta, &digest)
                .ok()
                .flatten()
                .map(|sum| decode_sum(&sum).expect("the stored digest is valid"));
            let sum = before.unwrap_or_default().0.wrapping_add(hasher.row(&key, row).0);
            set.put(Family::Meta, &digest, &encode_sum(DigestSum(sum)));
        }
        // The injection fails if the disk is full.
        if self.contents().write(&[set], Durability::Synced).is_ok() {
            self.recorder
                .event(format_args!("injected a stray row on {}", self.site));
            self.recorder.reached("stray row");
            self.stray_rows.lock().stuck.extend(is_stuck.then_some(key));
        }
    }

    /// Returns the number of stray rows actually removed since the process started.
    pub fn stray_rows_removed(&self) -> u64 {
        self.stray_rows.lock().removed
    }

    /// Counts deletions of stray rows and returns the write without the deletions of stuck rows.
    /// Returns `None` if the write deletes no stray row.
    pub(super) fn filter_stray_deletes(&self, sets: &[WriteSet]) -> Option<WriteSet> {
        let is_stray = |family: Family, key: &[u8]| {
            family == Family::Rows && key.windows(STRAY.len()).any(|part| part == STRAY.as_bytes())
        };
        let all = || sets.iter().flat_map(WriteSet::iter);
        all().find(|(family, op)| matches!(op, Update::Delete { key } if is_stray(*family, key)))?;
        let mut state = self.stray_rows.lock();
        let mut set = WriteSet::new();
        for (family, update) in all() {
            match update {
                Update::Put { key, value } => set.put(family, key, value),
                Update::DeleteRange { from, to } => set.delete_range(family, from, to),
                Update::Delete { key } if state.stuck.remove(key) => {
                    self.recorder.reached("removal of a stray row lost");
                }
                Update::Delete { key } => {
                    state.removed += u64::from(is_stray(family, key));
                    set.delete(family, key);
                }
            }
        }
        Some(set)
    }
}
