//! Stages the entries that no client requests: purges, log maintenance, resyncs and repairs.

use atoll_core::format::keys::RowKey;
use atoll_core::format::keys::log::{LogKey, LogSeqKey};
use atoll_core::format::values;
use atoll_core::model::ids::{Namespace, RegionId, ReplicaId};
use atoll_core::model::objects::{Notification, PackChange};
use atoll_core::model::partitions::repair::{Repair, RowRepair};
use atoll_core::model::partitions::{AgedOutcome, Redaction, ResyncStep, RowHasher};
use atoll_core::model::records::change::Commit;
use atoll_core::model::records::rows::Row;
use atoll_core::model::records::{Preparation, RowId};
use atoll_core::model::replication::LogTruncation;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::store::Family;
use bytes::Bytes;

use super::{DELIVERED_RULE_ID, EntryBuilder, EntryError};
use crate::database::run_in_place;
use crate::pack_catalog::PackCatalog;
use crate::partition::purge_index::PurgeBatch;
use crate::partition::rows::ReadError;
use crate::partition::search_index::{SearchIndex, SearchIndexGoal};

struct RowReplacement {
    id: RowId,
    before: Option<Row>,
    after: Option<Row>,
}

impl EntryBuilder<'_> {
    /// Purges the rows of `batch` in one commit from `origin`, with timestamps starting at `hlc`.
    /// Quotas do not apply. Rows beyond the entry's read budget are left for a later purge.
    pub fn add_purge(&mut self, origin: ReplicaId, hlc: Hlc, batch: &PurgeBatch) -> Result<(), EntryError> {
        assert!(
            hlc > self.state.last_hlc,
            "invariant 4: timestamps must increase within a partition"
        );
        let mut preparation = Preparation::begin(origin, &self.state.vector, hlc, batch.expired_through);
        for id in &batch.rows {
            preparation.purge(&mut self.workspace, id, &batch.stable)?;
            if self.is_read_budget_spent() {
                break;
            }
        }
        self.log_prepared(preparation)
    }

    /// Returns the sweeps that `region` must commit before it applies a remote commit.
    pub fn sweeps_before(
        &mut self,
        commit: &Commit,
        region: RegionId,
    ) -> Result<Vec<WriteRequest>, ReadError> {
        self.workspace.sweeps_before(commit, region)
    }

    /// Executes `sweeps` in one commit from `origin`, with timestamps starting at `hlc`. Quotas do not
    /// apply.
    pub fn add_sweeps(
        &mut self,
        origin: ReplicaId,
        hlc: Hlc,
        now: WallTime,
        sweeps: &[WriteRequest],
    ) -> Result<(), EntryError> {
        assert!(
            hlc > self.state.last_hlc,
            "invariant 4: timestamps must increase within a partition"
        );
        let mut preparation = Preparation::begin(origin, &self.state.vector, hlc, now);
        for sweep in sweeps {
            let outcome = preparation.execute(&mut self.workspace, sweep)?;
            debug_assert!(outcome.is_ok(), "a sweep has no precondition");
        }
        self.log_prepared(preparation)
    }

    /// Changes the pack catalog, unless the change's condition fails.
    pub fn change_pack(&mut self, change: Box<PackChange>) -> Result<(), EntryError> {
        // A change can read the index entries of thousands of chunks.
        let catalog = PackCatalog::local(self.rows.store);
        self.unpacked = run_in_place(|| catalog.apply(&change, &mut self.writes))?;
        self.entry.pack_change = Some(change);
        Ok(())
    }

    /// Truncates the oldest log entries. Leaves the log unchanged if the start of the log has moved
    /// since `truncation` was planned, because the removed bytes would otherwise be counted twice.
    pub fn truncate_log(&mut self, truncation: LogTruncation) {
        let partition = self.state.partition;
        if truncation.from == self.state.first_index {
            let range = LogKey::range(partition, truncation.from, truncation.first_index);
            self.writes.delete_range(Family::Log, &range.from, &range.to);
            for last in truncation.last_removed.iter() {
                // Do not start at 0: RocksDB's overhead for overlapping range tombstones is
                // quadratic in their number.
                let first = truncation.first_removed.get(&last.replica);
                let range = LogSeqKey::range(partition, last.replica, first, last.seq + 1);
                self.writes.delete_range(Family::LogSeqs, &range.from, &range.to);
            }
            self.state.first_index = truncation.first_index;
            let unlogged = &mut self.state.unlogged;
            unlogged.through = unlogged.through.max(truncation.through);
            self.state.log_bytes = self.state.log_bytes.saturating_sub(truncation.size_bytes);
        }
        self.entry.truncation = Some(truncation);
    }

    /// Replaces changes in the log with placeholders. Skips entries that have been truncated.
    pub fn redact_log(&mut self, redactions: Vec<Redaction>) -> Result<(), ReadError> {
        for redaction in &redactions {
            let key = LogKey {
                partition: self.state.partition,
                index: redaction.index,
            }
            .encode();
            let Some(stored) = self.rows.get(Family::Log, &key)? else {
                continue;
            };
            let mut commit = values::decode_commit(&stored)?;
            for &position in &redaction.changes {
                if let Some(change) = commit.changes.get_mut(position) {
                    change.redact();
                }
            }
            redact_notifications(
                &mut commit.notifications,
                &redaction.changes,
                redaction.is_delivered,
            );
            let redacted = values::encode_redacted_commit(&commit);
            self.writes.put(Family::Log, &key, &redacted);
            self.state.log_bytes =
                self.state.log_bytes.saturating_sub(stored.len() as u64) + redacted.len() as u64;
        }
        self.entry.resync_step = Some(ResyncStep::RedactLog(redactions));
        Ok(())
    }

    /// Purges the idempotency records in `aged`, except for any that have been replaced.
    pub fn purge_outcomes(&mut self, aged: Vec<AgedOutcome>) -> Result<(), EntryError> {
        self.outcomes.purge(&aged)?;
        self.entry.aged = aged;
        Ok(())
    }

    /// Adds one step of a resync, which imports another region's rows. Merging the imported rows
    /// takes several writes, so [`join_rows`](crate::partition::join_rows) performs the merge separately.
    pub fn import_rows(&mut self, step: ResyncStep) {
        self.entry.resync_step = Some(step);
    }

    /// Replaces rows with the version held by most regions. Skips rows that have changed since the
    /// mismatch was found.
    pub fn adopt(&mut self, rows: Vec<RowRepair>) -> Result<(), EntryError> {
        if !rows.is_empty() {
            let hasher = RowHasher::default();
            for row in &rows {
                if let Some(RowReplacement { id, before, after }) = self.replacement(&hasher, row)? {
                    self.workspace.adopt(id, before, after)?;
                }
            }
        }
        self.entry.repairs = rows;
        Ok(())
    }

    /// Repairs rows that are corrupt on this node, unless they have changed since the corruption
    /// was found. Repairs are not replicated.
    pub fn repair(&mut self, repairs: Vec<Repair>) -> Result<(), EntryError> {
        let hasher = RowHasher::default();
        for repair in repairs {
            match repair {
                Repair::Rows(rows) => {
                    for row in &rows {
                        if let Some(RowReplacement { id, before, after }) = self.replacement(&hasher, row)? {
                            self.workspace.repair(id.clone(), before, after);
                            self.repairs.rows.insert(id);
                        }
                    }
                }
                Repair::Sum(corruption) => self.repairs.sums.push(corruption),
            }
        }
        Ok(())
    }

    /// Performs one step of building or removing a bucket's search index on this node. The entry
    /// must contain nothing else.
    pub fn advance_search_index(
        &mut self,
        bucket: &Namespace,
        goal: SearchIndexGoal,
        now: WallTime,
    ) -> Result<(), EntryError> {
        let writes = &mut self.index_writes;
        let indexes = &mut self.state.search_indexes;
        Ok(SearchIndex(self.rows).advance(writes, indexes, bucket, goal, now)?)
    }

    /// Returns the current row and its replacement, or `None` if the row has changed since the
    /// repair was planned.
    fn replacement(
        &mut self,
        hasher: &RowHasher,
        repair: &RowRepair,
    ) -> Result<Option<RowReplacement>, EntryError> {
        let key = &repair.key;
        let stored = self.rows.get(Family::Rows, key)?;
        if stored.as_ref().map(|row| hasher.row(key, row)) != repair.found {
            return Ok(None);
        }
        let id = match RowKey::decode(key) {
            Ok(key) => key.row,
            // No valid write produces an undecodable key.
            Err(_) if repair.row.is_none() => {
                self.writes.delete(Family::Rows, key);
                return Ok(None);
            }
            Err(error) => return Err(ReadError::from(error).into()),
        };
        let decode = |row: &Bytes| values::decode_row(id.record.record_type, row);
        let after = repair
            .row
            .as_ref()
            .map(decode)
            .transpose()
            .map_err(ReadError::from)?;
        let before = stored.and_then(|row| decode(&row).ok());
        Ok(Some(RowReplacement { id, before, after }))
    }
}

/// Redacts the notifications of `changes`. A delivery ID includes the notification's index, so a
/// delivered notification leaves a placeholder unless it is the last in its commit.
fn redact_notifications(
    notifications: &mut Vec<(usize, Notification)>,
    changes: &[usize],
    is_delivered: bool,
) {
    while is_delivered
        && notifications
            .last()
            .is_some_and(|(position, _)| changes.contains(position))
    {
        notifications.pop();
    }
    for (position, notification) in notifications {
        if changes.contains(position) {
            notification.redact();
            if is_delivered {
                notification.rule_id.push_str(DELIVERED_RULE_ID);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::{Cause, EventType};

    use super::*;

    #[test]
    fn redaction_preserves_the_indexes_of_other_notifications() {
        let notification = |rule_id: &str| Notification {
            event: EventType::Put,
            sink: "events".parse().unwrap(),
            rule_id: rule_id.to_owned(),
            bucket_owner: String::new(),
            cause: Cause::default(),
        };
        let mut notifications = vec![
            (0, notification("a")),
            (1, notification("b")),
            (2, notification("c")),
        ];
        redact_notifications(&mut notifications, &[0, 2], true);
        assert_eq!(
            notifications,
            [(0, notification(DELIVERED_RULE_ID)), (1, notification("b"))]
        );
    }
}
