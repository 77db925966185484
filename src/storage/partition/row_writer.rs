//! Writes the rows that an entry changes, together with their chunk references, digest leaves,
//! index entries and namespace usage.

use std::collections::{BTreeMap, BTreeSet};

use atoll_core::format::keys::digest::{DigestKey, encode_sum};
use atoll_core::format::keys::{ChunkQueue, NameKey, RowKey, ScoreKeys, UsageKey};
use atoll_core::format::values;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::namespaces::usage::{Growth, NamespaceUsage, Usage, UsageChanges};
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::partitions::repair::LeafCorruption;
use atoll_core::model::partitions::{DigestSum, DigestTree, DigestUpdate, RowHasher};
use atoll_core::model::records::rows::{Row, Summary, TombstoneTally};
use atoll_core::model::records::{OverlayEntry, RecordId, RowId};
use atoll_runtime::env::store::{Family, WriteSet};

use crate::partition::purge_index::PurgeEntries;
use crate::partition::references::update_references;

/// Pending repairs of local corruption.
#[derive(Default)]
pub(super) struct Repairs {
    /// Rows that replace corrupt rows. The digest, the purge index and the usage already account
    /// for them.
    pub(super) rows: BTreeSet<RowId>,
    /// Digest leaves whose stored sum is wrong even though their rows are intact.
    pub(super) sums: Vec<LeafCorruption>,
}

/// Adds rows and their derived data to an entry's write set.
pub(super) struct RowWriter<'a> {
    partition: PartitionId,
    writes: &'a mut WriteSet,
    usage: UsageChanges,
    tombstones: &'a mut TombstoneTally,
}

impl<'a> RowWriter<'a> {
    pub(super) fn new(
        partition: PartitionId,
        writes: &'a mut WriteSet,
        tombstones: &'a mut TombstoneTally,
    ) -> Self {
        Self {
            partition,
            writes,
            usage: UsageChanges::default(),
            tombstones,
        }
    }

    /// Writes the changed rows, their chunk references and their digest leaves. Returns the changed
    /// system records and the newly referenced chunks.
    pub(super) fn put_rows(
        &mut self,
        rows: &BTreeMap<RowId, OverlayEntry<Row>>,
        repairs: &Repairs,
        digest: &mut DigestTree,
        hasher: &RowHasher,
    ) -> (Vec<RecordId>, Vec<ChunkId>) {
        let partition = self.partition;
        let mut leaves = BTreeMap::new();
        let mut system_records = Vec::new();
        let mut chunks = Vec::new();
        for (id, OverlayEntry { before, after }) in rows {
            let is_repaired = repairs.rows.contains(id);
            if before == after && !is_repaired {
                continue;
            }
            let key = RowKey::encode(partition, id);
            if id.record.record_type.has_chunks() {
                chunks.extend(update_references(
                    self.writes,
                    partition,
                    &key,
                    before.as_ref(),
                    after.as_ref(),
                    ChunkQueue::Inbox,
                ));
            }
            let encoded = after.as_ref().map(values::encode_row);
            if !is_repaired {
                self.put_purge_entries(id, before.as_ref(), after.as_ref());
                self.put_score_entry(id, [before.as_ref(), after.as_ref()], encoded.as_deref());
                let growth = Growth::for_row(id, before.as_ref(), after.as_ref());
                self.usage.record(&id.record.namespace, growth);
                let before = before.as_ref().map(values::encode_row);
                let [old_len, new_len] = [&before, &encoded].map(|row| row.as_ref().map_or(0, Vec::len));
                // Smaller changes are ordinary overwrites, which regular compactions handle.
                if new_len < old_len / 2 {
                    self.writes.add_freed_row_bytes((old_len - new_len) as u64);
                }
                let row = DigestUpdate {
                    key: &key,
                    before: before.as_deref(),
                    after: encoded.as_deref(),
                };
                let (leaf, sum) = digest.update(hasher, &row);
                leaves.insert(leaf, sum);
            }
            put_or_delete(self.writes, Family::Rows, &key, encoded);
            if id.record.namespace.is_system() {
                system_records.push(id.record.clone());
            }
        }
        for LeafCorruption {
            leaf,
            difference: missing,
        } in &repairs.sums
        {
            let sum = DigestSum(digest.leaf(*leaf).0.wrapping_sub(missing.0));
            digest.restore_leaf(*leaf, sum);
            leaves.insert(*leaf, sum);
        }
        for (leaf, sum) in leaves {
            let key = DigestKey { partition, leaf }.encode();
            self.writes.put(Family::Meta, &key, &encode_sum(sum));
        }
        (system_records, chunks)
    }

    fn put_purge_entries(&mut self, id: &RowId, before: Option<&Row>, after: Option<&Row>) {
        let [before, after] = [before, after].map(|row| PurgeEntries::for_row(self.partition, id, row));
        after.write(self.writes, &before);
        *self.tombstones = self.tombstones.plus(after.tombstones).minus(before.tombstones);
    }

    /// Moves the entry of a sorted set member in the score index. `encoded` is the new row.
    fn put_score_entry(&mut self, id: &RowId, rows: [Option<&Row>; 2], encoded: Option<&[u8]>) {
        let [before, after] = rows.map(|row| ScoreKeys::for_row(self.partition, id, row));
        if let Some(key) = before.filter(|before| Some(before) != after.as_ref()) {
            self.writes.delete(Family::Search, &key);
        }
        if let (Some(key), Some(encoded)) = (after, encoded) {
            self.writes.put(Family::Search, &key, encoded);
        }
    }

    /// Writes the changed entries of the listing index. An entry moves to a different key when its
    /// object becomes hidden or visible.
    pub(super) fn put_names(&mut self, summaries: &BTreeMap<RecordId, OverlayEntry<Summary>>) {
        for (record, OverlayEntry { before, after }) in summaries {
            if before == after {
                continue;
            }
            let growth = Growth::for_record(before.as_ref(), after.as_ref());
            self.usage.record(&record.namespace, growth);
            let is_overwritten = |before: &Summary| {
                let has_same_key = |after: &Summary| after.is_hidden() == before.is_hidden();
                after.as_ref().is_some_and(has_same_key)
            };
            if let Some(before) = before.as_ref().filter(|before| !is_overwritten(before)) {
                let key = NameKey::encode_for(record, before);
                self.writes.delete(Family::Names, &key);
            }
            if let Some(after) = after {
                let key = NameKey::encode_for(record, after);
                let after = values::encode_summary(after);
                self.writes.put(Family::Names, &key, &after);
            }
        }
    }

    /// Writes and returns the usage of each namespace whose usage changed.
    pub(super) fn put_usage(self, before: &NamespaceUsage) -> NamespaceUsage {
        let changed = self.usage.applied_to(before);
        for (namespace, usage) in &changed {
            let key = UsageKey::encode(self.partition, namespace);
            let value = (*usage != Usage::default()).then(|| values::encode_usage(usage));
            put_or_delete(self.writes, Family::Meta, &key, value);
        }
        changed
    }
}

fn put_or_delete(writes: &mut WriteSet, family: Family, key: &[u8], value: Option<Vec<u8>>) {
    match value {
        Some(value) => writes.put(family, key, &value),
        None => writes.delete(family, key),
    }
}
