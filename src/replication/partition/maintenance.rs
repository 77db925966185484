//! Partition maintenance: resync from other regions, repair, log truncation, and purging of rows
//! and idempotency records. Each operation is a normal replicated entry, except for repairs and
//! index steps, which are local to this node.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;

use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::Namespace;
use atoll_core::model::objects::{LifecycleRules, PackChange};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::repair::{Repair, RowRepair};
use atoll_core::model::partitions::{AgedOutcome, Redaction, ResyncStep};
use atoll_core::model::records::change::Commit;
use atoll_core::model::replication::LogTruncation;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::{
    EntryBuilder, EntryError, PurgeBatch, SearchIndexGoal, check_join_space, marks_from, rows_changed,
};
use tokio::sync::oneshot;

use crate::partition::engine::PartitionEngine;
use crate::partition::lifecycle_index::LifecycleIndex;

/// An internal maintenance operation on a partition. Each operation gets its own entry and is never
/// batched with other work.
#[derive(Debug)]
pub enum Maintenance {
    /// Runs one step of a resync from another region. The next step is sent after this step
    /// completes.
    Resync(ResyncStep),
    /// Truncates the oldest log entries. The write is small enough for the store to accept it on a
    /// full disk.
    TruncateLog(LogTruncation),
    /// Removes changes from log entries that all regions have.
    RedactLog(Vec<Redaction>),
    /// Purges tombstones and expired values in a local commit.
    PurgeRows(PurgeBatch),
    /// Purges these expired idempotency records.
    PurgeOutcomes(Vec<AgedOutcome>),
    /// Replaces divergent rows with the values that a majority of regions had at the given version
    /// vector. Skips rows that have changed since.
    Adopt(Vec<RowRepair>, VersionVector),
    /// Replaces divergent rows with the values that a majority of this region's nodes had at the
    /// given version vector. Affects only this node.
    AdoptLocally(Vec<RowRepair>, VersionVector),
    /// Repairs corrupt rows on this node.
    Repair(Vec<Repair>),
    /// Performs one step of building or removing a bucket's search index on this node.
    SearchIndex { bucket: Namespace, is_enabled: bool },
    /// Performs one step of a bucket's lifecycle index on this node. Removes the index if there are
    /// no rules.
    LifecycleIndex {
        bucket: Namespace,
        rules: Option<Arc<LifecycleRules>>,
    },
    /// Changes the pack catalog. Sent only to the system partition.
    ChangePack(Box<PackChange>),
}

impl Maintenance {
    pub(super) fn add_to(
        self,
        engine: &PartitionEngine,
        builder: &mut EntryBuilder<'_>,
        now: WallTime,
    ) -> Result<(), EntryError> {
        match self {
            Self::Resync(step) => builder.import_rows(step),
            Self::TruncateLog(truncation) => builder.truncate_log(truncation),
            Self::RedactLog(redactions) => builder.redact_log(redactions)?,
            // The region must not assign sequence numbers until its replica ID is confirmed.
            Self::PurgeRows(_) if !engine.services.local_replica.is_confirmed() => {}
            // The region may have started to leave while the purge was queued.
            Self::PurgeRows(_) if engine.services.peers.local_state() != Some(MemberState::Active) => {}
            Self::PurgeRows(batch) => {
                engine
                    .services
                    .partitions
                    .mark_timestamps_pending(engine.partition);
                let hlc = engine
                    .services
                    .hybrid_clock
                    .reserve(now, batch.rows.len().max(1) as u64);
                builder.add_purge(engine.replica(), hlc, &batch)?;
            }
            Self::PurgeOutcomes(aged) => builder.purge_outcomes(aged)?,
            Self::Adopt(rows, _) | Self::AdoptLocally(rows, _) => builder.adopt(rows)?,
            Self::ChangePack(change) => builder.change_pack(change)?,
            Self::Repair(repairs) => builder.repair(repairs)?,
            // The replica may have been dropped while the step was queued.
            Self::SearchIndex { .. } | Self::LifecycleIndex { .. } if !engine.is_complete => {}
            Self::LifecycleIndex { bucket, rules } => {
                let index = LifecycleIndex::new(engine.services.store(), engine.partition, &bucket);
                let step = index.step(rules.as_deref())?;
                engine.services.counters.lifecycle_reads.add(step.versions as u64);
                builder.add_index_step(step.writes);
            }
            Self::SearchIndex { bucket, is_enabled } => {
                let goal = if is_enabled {
                    SearchIndexGoal::Built
                } else {
                    SearchIndexGoal::Removed
                };
                builder.advance_search_index(&bucket, goal, now)?;
            }
        }
        Ok(())
    }
}

impl PartitionEngine {
    /// Sweeps the members that this region has dropped and that a remote commit increments, so that
    /// the drop cancels exactly the increments that it has observed (decision 0166). Returns the
    /// approximate size of the sweeps.
    pub(super) fn sweep_before(
        &self,
        builder: &mut EntryBuilder<'_>,
        remote: &Commit,
        now: WallTime,
    ) -> Result<usize, EntryError> {
        let services = &self.services;
        let sweeps = builder.sweeps_before(remote, services.region())?;
        let may_commit = || {
            remote.origin.region != services.region()
                && services.local_replica.is_confirmed()
                && services.peers.local_state() == Some(MemberState::Active)
                && !services.local_replica.delays_writes(self.partition)
        };
        if sweeps.is_empty() || !may_commit() {
            return Ok(0);
        }
        services.partitions.mark_timestamps_pending(self.partition);
        let hlc = services.hybrid_clock.reserve(now, sweeps.len() as u64);
        builder.add_sweeps(self.replica(), hlc, now, &sweeps)?;
        Ok(sweeps.iter().map(WriteRequest::size_bytes).sum())
    }
}

/// Channel for the result of a maintenance operation.
pub type MaintenanceReply = oneshot::Sender<Result<(), String>>;

type MaintenanceRequest = (Maintenance, Option<MaintenanceReply>);

/// Sends the result of a maintenance operation to its caller, if any.
pub(super) fn notify_done(done: Option<MaintenanceReply>, result: Result<(), String>) {
    if let Some(done) = done {
        // The caller may have stopped waiting.
        let _ = done.send(result);
    }
}

/// Pending maintenance. Takes priority over client writes, which would otherwise starve it on a
/// busy partition.
#[derive(Default)]
pub(super) struct MaintenanceQueue {
    waiting: VecDeque<MaintenanceRequest>,
    /// Pending local repair, which needs no consensus.
    pub(super) repair: Option<MaintenanceRequest>,
    /// Pending steps of local indexes, which need no consensus.
    index_steps: VecDeque<MaintenanceRequest>,
    /// Number of consecutive resync batches that this leader has staged.
    pub(super) staged: u32,
    /// Whether log entries may have shrunk since the next truncation was planned.
    pub(super) has_redacted: bool,
}

impl MaintenanceQueue {
    /// Queues a maintenance operation. An already queued operation of the same kind is replaced,
    /// because the caller of that older operation has stopped waiting.
    pub(super) fn add(&mut self, maintenance: Maintenance, done: Option<MaintenanceReply>) {
        if let Maintenance::Repair(_) | Maintenance::AdoptLocally(..) = maintenance {
            self.repair = Some((maintenance, done));
            return;
        }
        let queue = match maintenance {
            Maintenance::SearchIndex { .. } | Maintenance::LifecycleIndex { .. } => &mut self.index_steps,
            _ => &mut self.waiting,
        };
        let kind = std::mem::discriminant(&maintenance);
        queue.retain(|(waiting, _)| std::mem::discriminant(waiting) != kind);
        queue.push_back((maintenance, done));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.repair.is_none() && self.index_steps.is_empty()
    }

    /// Returns the next operation that needs no consensus.
    pub(super) fn next_local(&mut self) -> Option<MaintenanceRequest> {
        self.repair.take().or_else(|| self.index_steps.pop_front())
    }

    /// Rejects all queued operations that need consensus.
    pub(super) fn reject(&mut self, reason: &dyn Display) {
        for (_, done) in self.waiting.drain(..) {
            notify_done(done, Err(reason.to_string()));
        }
    }

    /// Returns the next operation that is still valid, rejecting invalid operations along the way.
    pub(super) fn next(&mut self, store: &dyn Store, state: &PartitionState) -> Option<MaintenanceRequest> {
        while let Some((mut next, done)) = self.waiting.pop_front() {
            match self.check(&mut next, store, state) {
                Ok(()) => {
                    // A truncation that takes effect makes all earlier plans obsolete.
                    if matches!(&next, Maintenance::TruncateLog(truncation) if truncation.from == state.first_index)
                    {
                        self.has_redacted = false;
                    }
                    return Some((next, done));
                }
                Err(reason) => notify_done(done, Err(reason)),
            }
        }
        None
    }

    pub(super) fn check(
        &self,
        next: &mut Maintenance,
        store: &dyn Store,
        state: &PartitionState,
    ) -> Result<(), String> {
        let is_due = match next {
            Maintenance::Resync(ResyncStep::Stage { number, .. }) => *number == 0 || *number == self.staged,
            Maintenance::Resync(ResyncStep::Join) => self.staged > 0,
            _ => true,
        };
        if !is_due {
            return Err("the partition's leadership changed, so the resync must restart".to_owned());
        }
        match next {
            // Check disk space before proposing. A join cannot be aborted halfway, and the
            // partition is unreadable until it completes.
            Maintenance::Resync(ResyncStep::Join) => {
                check_join_space(store, state.partition).map_err(|error| error_chain(&error))
            }
            Maintenance::TruncateLog(truncation) if self.has_redacted => {
                truncation.size_bytes = 0;
                let measured = marks_from(store, state.partition, truncation.from, |mark| {
                    let is_removed = mark.index < truncation.first_index;
                    if is_removed {
                        truncation.size_bytes += mark.size_bytes;
                    }
                    is_removed
                });
                measured.map_err(|error| error_chain(&error))
            }
            Maintenance::Adopt(rows, compared_at) | Maintenance::AdoptLocally(rows, compared_at) => {
                // A row may have changed and changed back, which only the log can reveal. Without
                // the log, leave the rows to the next scrub.
                let Ok(Some(changed)) = rows_changed(store, state.partition, compared_at, &state.vector)
                else {
                    let reason = "the log no longer covers the changes since the rows were compared";
                    return Err(reason.to_owned());
                };
                rows.retain(|row| !changed.contains(&row.key));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::format::keys::RowKey;
    use atoll_core::model::ids::LogIndex;
    use atoll_core::model::records::target_row;

    use super::*;
    use crate::test_kit::{P, TestNode, commit, dot, vector};

    #[tokio::test]
    async fn adopt_requires_log_since_comparison() {
        let node = TestNode::start(1, &[]).await;
        node.write(P, (1..=3).map(|seq| dot("us", seq)));
        let store = node.handles.database.store.as_ref();
        let state = PartitionState {
            vector: vector(&[dot("us", 3)]),
            ..PartitionState::new(P)
        };
        let removed = |seq| RowRepair {
            key: RowKey::encode(P, &target_row(&commit(dot("us", seq)).changes[0])).into(),
            found: None,
            row: None,
        };
        let adopt = || Maintenance::Adopt(vec![removed(1), removed(3)], vector(&[dot("us", 2)]));
        let mut queue = MaintenanceQueue::default();
        queue.add(adopt(), None);
        let Some((Maintenance::Adopt(rows, _), _)) = queue.next(store, &state) else {
            panic!("the unchanged row should be adopted");
        };
        assert_eq!(rows, [removed(1)]);

        node.truncate_log(P, LogIndex(4), vector(&[dot("us", 3)]));
        let (done, taken) = oneshot::channel();
        queue.add(adopt(), Some(done));
        assert!(queue.next(store, &state).is_none());
        assert!(taken.await.unwrap().unwrap_err().contains("the log"));
    }
}
