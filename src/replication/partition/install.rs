//! Installs a Raft snapshot or another region's rows. An install takes multiple store writes, and
//! blocks all other work of the partition.

use std::sync::Arc;

use atoll_cluster::state::WHOLE_LOG;
use atoll_core::format::snapshot::PendingRowMerge;
use atoll_core::model::partitions::ResyncStep;
use atoll_storage::partition::join_rows;

use crate::partition::engine::{BlockReason, PartitionEngine, PartitionReload};
use crate::partition::entry::{InFlight, PartitionCommand};
use crate::partition::maintenance::notify_done;

impl PartitionEngine {
    /// Returns the command to install a pending snapshot, if any. All other work is blocked during
    /// the install.
    pub(super) fn next_snapshot(&mut self) -> Option<PartitionCommand> {
        if let Some(reason) = self.closed_reason() {
            self.replication.member()?.reject_snapshot(&reason);
        }
        if self.blocked.is_some() {
            return None;
        }
        let snapshot = self.replication.member()?.take_snapshot()?;
        self.begin_install();
        Some(PartitionCommand::Install(Box::new(move || {
            let _staging = snapshot.staging;
            snapshot.receiver.finish()
        })))
    }

    /// Merges another region's rows into the partition, once a resync has received and staged all
    /// of them. The merge takes multiple store writes.
    pub(super) fn merge_staged_rows(&mut self, mut entry: InFlight) -> PartitionCommand {
        // A join entry is never batched with other entries. It stays in the apply queue, where it
        // is skipped if the join succeeds, and retried otherwise.
        let applied = entry
            .committed
            .pop()
            .map(|committed| committed.applied.bytes.clone());
        self.merge_waiters = Some(entry.waiters);
        self.begin_install();
        let at = entry.built.entry.at;
        let store = Arc::clone(&self.services.database.store);
        let partition = self.partition;
        let region = self.services.region();
        PartitionCommand::Install(Box::new(move || {
            join_rows(
                store.as_ref(),
                partition,
                &PendingRowMerge { at, applied, region },
            )
        }))
    }

    /// Marks the partition as unreadable while a snapshot or another region's rows are installed.
    /// The partition stays unreadable until its state is reloaded afterward.
    pub(super) fn begin_install(&mut self) {
        self.blocked = Some(BlockReason::Installing);
        self.services.partitions.mark_writing(self.partition);
        self.is_complete = false;
        self.publish_replica_status();
    }

    /// Updates the resync state after a step has been written. Not used for the final join step,
    /// which takes multiple writes.
    pub(super) fn on_resync_step(&mut self, step: &ResyncStep) {
        self.maintenance.staged = match step {
            ResyncStep::Stage { number, .. } => number + 1,
            ResyncStep::RedactLog(redactions) => {
                self.maintenance.has_redacted = true;
                for redaction in redactions {
                    self.services
                        .partitions
                        .mark_rewritten(self.partition, redaction.index..redaction.index.next());
                }
                return;
            }
            _ => 0,
        };
        if *step == ResyncStep::StartEmpty {
            self.is_synced = true;
            self.publish_replica_status();
        }
    }

    /// Handles the result of installing a snapshot or joining another region's rows.
    pub(super) fn on_installed(&mut self, result: Result<(), String>) {
        let merge_waiters = self.merge_waiters.take();
        if merge_waiters.is_none() {
            // This node cannot determine whether the snapshot includes its outstanding proposal.
            self.abandon_proposal(
                "this node lost leadership of the partition and received a snapshot from the new leader",
            );
        }
        // Reloading completes a partial install.
        self.reload();
        self.services.partitions.mark_rewritten(self.partition, WHOLE_LOG);
        if let Err(reason) = &result {
            tracing::error!(region = %self.services.region(), partition = %self.partition, %reason, "failed to install rows");
        }
        match merge_waiters {
            Some(waiting) => {
                if let Err(reason) = &result
                    && self.blocked.is_none()
                {
                    // Retry the committed entry after the store recovery delay instead of
                    // immediately.
                    self.wait_for_store(reason.clone(), PartitionReload::Everything);
                }
                notify_done(waiting.done, result);
            }
            None => self.member().finish_install(result),
        }
        self.notify_left();
    }
}
