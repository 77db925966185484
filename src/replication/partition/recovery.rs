//! Loads a partition's state at startup and whenever the stored state is uncertain. Also tracks the
//! conditions that block writes, and pending drain requests.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use atoll_core::inject_bug;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestTree, RowHasher};
use atoll_core::model::replication::Inbox;
use atoll_runtime::env::{Clock as _, error_chain};
use atoll_storage::partition::{LoadError, load, read_digest};
use tokio::sync::oneshot;

use crate::partition::apply_queue::ApplyQueue;
use crate::partition::engine::{BlockReason, PartitionEngine, PartitionReload};
use crate::partition::group::read_replica;
use crate::partition::maintenance::MaintenanceQueue;
use crate::partition::message::DrainResult;
use crate::partition::remote::still_missing;
use crate::partition::replication::Replication;
use crate::partition::services::EngineServices;

impl PartitionEngine {
    /// Loads the partition and publishes its state to the partition table.
    pub(super) fn load(
        services: Arc<EngineServices>,
        partition: PartitionId,
        apply_queue: &Arc<ApplyQueue>,
    ) -> Result<Self, LoadError> {
        let replication = services.membership.as_ref().map_or(Replication::Solo, |member| {
            Replication::for_member(
                member.local,
                services.identity.boot_id,
                services.entropy.as_ref(),
                apply_queue,
            )
        });
        let mut engine = Self {
            partition,
            state: PartitionState::new(partition),
            digest: DigestTree::default(),
            hasher: RowHasher::default(),
            replication,
            blocked: None,
            inbox: Inbox::for_peers(services.peers.len()),
            fenced_epochs: None,
            lanes: BTreeMap::new(),
            reported_lost: BTreeMap::new(),
            pending: VecDeque::new(),
            is_write_due: false,
            maintenance: MaintenanceQueue::default(),
            in_flight: None,
            merge_waiters: None,
            is_complete: false,
            is_synced: false,
            dequeued_writes: 0,
            drain_waiters: Vec::new(),
            services,
        };
        engine.read()?;
        let services = &engine.services;
        // Clear any pending commit left by a previous actor that failed.
        services
            .health
            .on_commit_finished(partition, services.clock.tick());
        Ok(engine)
    }

    /// Loads and publishes the state, digest, usage and replica status.
    fn read(&mut self) -> Result<(), LoadError> {
        let services = Arc::clone(&self.services);
        let partition = self.partition;
        let loaded = load(services.store(), partition, &self.hasher, services.clock.now())?;
        if loaded.replayed_entries > 0 {
            tracing::info!(
                region = %services.region(), %partition, entries = loaded.replayed_entries,
                "replayed unapplied log entries"
            );
        }
        let replica = read_replica(&services, partition)?;
        // Do this before publishing the state. Waiters use the configuration immediately, and
        // closed timestamps start after the published timestamps.
        services.catalogs.on_loaded(partition, loaded.usage)?;
        self.state = loaded.state;
        self.digest = loaded.digest;
        self.resume_clock();
        self.replication.on_state_reloaded(replica.applied);
        self.services.partitions.watchers.mark_all(self.partition);
        self.publish_state();
        services.partitions.update(partition, |view| {
            view.write_failure = None;
            view.stopped = self.stop_reason();
            view.differs_from_leader = false;
            // The missing commits may be present now. Any remaining gap will be reported again.
            view.missing = None;
        });
        self.is_complete = replica.is_complete;
        self.is_synced = replica.is_synced;
        self.publish_replica_status();
        // A write with an unknown outcome, possibly by a failed actor, may have added chunk
        // references.
        services.chunks.new_references.request_queue_scan();
        // A snapshot of the pack catalog does not identify the chunks whose packs were lost.
        if partition == SYSTEM_PARTITION {
            services.chunks.changes.packs.mark_uncertain();
            services.chunks.new_references.request_rescan();
        }
        Ok(())
    }

    /// Ensures that new timestamps exceed every timestamp in the loaded state.
    fn resume_clock(&self) {
        inject_bug!(ForgetLastTimestamp, return);
        self.services.hybrid_clock.observe(self.state.last_hlc);
    }

    /// Reloads all state from the store.
    pub(super) fn reload(&mut self) {
        let read = self.read();
        self.finish_reload(read);
    }

    /// Rolls back an entry that was built but will never be written. Building the entry changed
    /// only the digest, so only the digest is reloaded. The rollback must be cheap, because it
    /// happens on every write while the disk is full.
    pub(super) fn roll_back(&mut self) {
        let read = self.read_digest();
        self.finish_reload(read);
    }

    fn read_digest(&mut self) -> Result<(), LoadError> {
        self.digest = read_digest(self.services.store(), self.partition)?;
        self.replication.on_digest_reloaded();
        self.services.partitions.watchers.mark_all(self.partition);
        self.publish_state();
        let partitions = &self.services.partitions;
        partitions.update(self.partition, |view| view.write_failure = None);
        Ok(())
    }

    /// Resumes after the store has recovered.
    pub(super) fn on_store_recovered(&mut self) {
        match self.blocked {
            Some(BlockReason::Store {
                reload: PartitionReload::Digest,
                ..
            }) => self.roll_back(),
            _ => self.reload(),
        }
    }

    /// Unblocks the partition if its state was reloaded successfully. Otherwise, rejects writes
    /// until the store recovers.
    fn finish_reload(&mut self, read: Result<(), LoadError>) {
        if let Err(error) = read {
            let error = error_chain(&error);
            tracing::error!(region = %self.services.region(), partition = %self.partition, %error, "failed to reload the partition state");
            return self.wait_for_store(error, PartitionReload::Everything);
        }
        if !matches!(self.blocked, Some(BlockReason::Stopped(_))) {
            self.blocked = None;
        }
        self.services.partitions.notify_subscribers(self.partition);
    }

    /// Rejects writes until the store recovers. Has no effect on a stopped partition.
    pub(super) fn wait_for_store(&mut self, reason: String, reload: PartitionReload) {
        if !matches!(self.blocked, Some(BlockReason::Stopped(_))) {
            self.services
                .partitions
                .update(self.partition, |view| view.write_failure = Some(reason.clone()));
            self.blocked = Some(BlockReason::Store { reason, reload });
        }
    }

    /// Stops the partition until it is retried, and logs an error. Other partitions are unaffected.
    pub(super) fn stop(&mut self, reason: String) {
        if !matches!(self.blocked, Some(BlockReason::Stopped(_))) {
            tracing::error!(region = %self.services.region(), partition = %self.partition, %reason, "partition stopped");
            self.services
                .partitions
                .update(self.partition, |view| view.stopped = Some(reason.clone()));
            self.inbox.clear();
            self.blocked = Some(BlockReason::Stopped(reason));
        }
    }

    /// Returns whether the partition has stopped and may be retried. A partition that has lost
    /// acknowledged writes stays stopped, because it would reuse their sequence numbers.
    pub(super) fn needs_retry(&self) -> bool {
        matches!(self.blocked, Some(BlockReason::Stopped(_)))
            && self.in_flight.is_none()
            && !self.is_loss_confirmed()
    }

    /// Resumes a stopped partition from its stored state. It stops again if the cause persists.
    pub(super) fn retry(&mut self) {
        if let Some(member) = self.replication.member() {
            // The end of the replica drop is followed by another retry.
            if member.has_left {
                return;
            }
            member.apply_queue.allow_retry();
        }
        self.blocked = None;
        self.reload();
    }

    pub(super) fn stop_reason(&self) -> Option<String> {
        match &self.blocked {
            Some(BlockReason::Stopped(reason)) => Some(reason.clone()),
            _ => None,
        }
    }

    pub(super) fn needs_recovery(&self) -> bool {
        self.in_flight.is_none() && matches!(self.blocked, Some(BlockReason::Store { .. }))
    }

    /// Returns whether no write or proposal is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_none() && !self.replication.has_pending_proposal()
    }

    /// Publishes the partition's state to the partition table.
    pub(super) fn publish_state(&self) {
        let root = self.digest.root();
        let held = self.inbox.len();
        // Other nodes' entries can be applied while this leader's proposal is outstanding. That
        // proposal keeps its timestamps, which are not published yet.
        let is_open = self.replication.has_pending_proposal();
        // Timestamps are also unknown for a committed entry that is not applied yet, for example
        // because the disk is full.
        let is_behind = self.replication.is_behind();
        self.services.partitions.update(self.partition, |view| {
            // The digest already includes the outstanding proposal, but the rows do not.
            let root = if is_open { view.digest_root } else { root };
            view.update(&self.state, root);
            // Must be part of the same update: requests wait for this index, and then read the
            // version vector and timestamps.
            view.raft_applied = self.replication.applied().unwrap_or_default();
            view.has_pending_timestamps = is_behind;
            view.held_commits = held;
            view.missing = still_missing(view.missing.take(), &self.state);
        });
        // The closed timestamp sent to other regions starts from the latest durable local
        // timestamp.
        if let Some(timestamp) = self.state.timestamps.get(&self.services.region()) {
            self.services.partitions.record_local_timestamp(*timestamp);
        }
    }

    /// Signals `done` once all previously admitted writes have completed.
    pub(super) fn drain(&mut self, done: oneshot::Sender<DrainResult>) {
        self.drain_waiters
            .push((self.dequeued_writes + self.pending.len() as u64, done));
        self.notify_drained();
    }

    pub(super) fn notify_drained(&mut self) {
        if self.drain_waiters.is_empty() || !self.is_idle() {
            return;
        }
        // Even with no write in flight, a blocked partition may not have applied every earlier
        // write.
        let result = match &self.blocked {
            Some(BlockReason::Store { reason, .. }) => Err(reason.clone()),
            Some(BlockReason::Installing) => {
                Err("the partition is installing a snapshot or resync data".to_owned())
            }
            Some(BlockReason::Stopped(reason)) if self.replication.is_replicated() => Err(reason.clone()),
            // A committed but unapplied entry may have originated here and may already be visible
            // on other nodes.
            None if self.replication.is_behind() => return,
            Some(BlockReason::Stopped(_)) | None => Ok(()),
        };
        // Ignore writes queued after the drain request, because the queue never empties under load.
        let dequeued = self.dequeued_writes;
        for (_, done) in self
            .drain_waiters
            .extract_if(.., |(target, _)| *target <= dequeued)
        {
            let _ = done.send(result.clone());
        }
    }
}
