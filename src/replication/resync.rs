//! Resyncs partitions that log shipping cannot bring up to date, either because the data directory
//! is empty or because peers have truncated the log entries this region needs. Also determines the
//! region's replica ID after startup. The decisions are made in
//! [`resync`](crate::model::replication::resync) and
//! [`incarnation`](crate::model::replication::incarnation).
//!
//! Rows are staged as they arrive. When the transfer completes, they are merged into the partition
//! in one step with its version vector. In a multi-node region, the leader fetches the rows for all
//! replicas. If a source or its link fails, the next round selects a source again. Completed
//! partitions are unaffected.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{join, join_all};
use futures_util::stream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::context::NodeContext;
use crate::model::entry::ResyncStep;
use crate::model::ids::{Incarnation, PartitionId, RegionId};
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::replication::incarnation::{IncarnationDecision, LocalProgress, decide};
use crate::model::replication::resync::{ResyncDecision, catch_up_source, decide_initial_resync};
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};
use crate::partition::{Maintenance, PartitionHandle, PartitionMessage};
use crate::peers::fetch_rows::{FetchRowsError, RowFetch, report_corruption, wait_for_origin_confirmation};
use crate::ports::clock::Clock as _;
use crate::ports::error_chain;
use crate::ports::link::Connection;
use crate::ports::store::Family;
use crate::replication::region_survey::RegionSurvey;
use crate::storage::bump_incarnation;
use crate::storage::partition::SnapshotError;
use crate::topology::peer_node::PeerNode;
use crate::topology::salvage::SalvageRequest;
use crate::wire::keys::staging::{ChunkKey, Staged};

/// Interval between checks for partitions that need a resync.
const RESYNC_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for staged rows left by interrupted resyncs.
const CLEANUP_INTERVAL_MS: u64 = 60_000;
/// Polling interval while clients are waiting for the initial resync to finish or for the replica
/// ID to be confirmed.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after startup during which fast polling is allowed.
const FAST_POLL_WINDOW_MS: u64 = 10_000;

#[derive(Debug, thiserror::Error)]
enum ResyncError {
    #[error(transparent)]
    Rows(#[from] FetchRowsError),
    #[error("the partition rejected the rows: {0}")]
    Rejected(String),
}

/// Actions for one resync round.
#[derive(Default)]
struct ResyncPlan {
    /// Partitions to fetch, each with its source region and connection.
    sources: Vec<(PartitionId, RegionId, Arc<dyn Connection>)>,
    /// Partitions to initialize as empty.
    empty: Vec<PartitionId>,
}

/// The most recent failed resync of a partition.
struct Failure {
    source: RegionId,
    at: Tick,
    /// Number of consecutive failures before this one.
    retries: u32,
}

impl Failure {
    /// Returns whether the backoff has elapsed. It doubles up to about a minute, because each
    /// failure may waste a full partition transfer.
    fn is_backoff_elapsed(&self, now: Tick) -> bool {
        now.millis_since(self.at) >= 1000 << self.retries.min(6)
    }
}

/// Resyncs the partitions that this node leads.
pub(crate) struct Resyncer {
    context: Arc<NodeContext>,
    partitions: Arc<[PartitionHandle]>,
    /// For each partition, the time at which it was first found to need changes that are no longer
    /// in any peer's log.
    missing_since: BTreeMap<PartitionId, Tick>,
    failures: BTreeMap<PartitionId, Failure>,
    /// Whether an operator has declared that no region has any data.
    start_empty: bool,
    started: Tick,
}

impl Resyncer {
    /// Creates the task and immediately publishes which partitions need a resync, so that an empty
    /// region never appears healthy.
    pub(crate) fn new(
        context: Arc<NodeContext>,
        partitions: Arc<[PartitionHandle]>,
        start_empty: bool,
    ) -> Self {
        let mut resyncer = Self {
            started: context.clock.tick(),
            context,
            partitions,
            missing_since: BTreeMap::new(),
            failures: BTreeMap::new(),
            start_empty,
        };
        resyncer.pending_resyncs();
        resyncer
    }

    /// Polls and resyncs until the task is aborted.
    pub(crate) async fn run(mut self) {
        let mut last_cleanup = self.started;
        loop {
            let due = self.pending_resyncs();
            let now = self.context.clock.tick();
            if due.is_empty() && now.millis_since(last_cleanup) >= CLEANUP_INTERVAL_MS {
                self.discard_staged_rows().await;
                last_cleanup = now;
            }
            let is_id_confirmed = self.context.local_replica.is_confirmed();
            let mut should_poll_fast = due.iter().any(|(_, missing)| missing.is_none());
            if !due.is_empty() || !is_id_confirmed {
                let survey = RegionSurvey::collect(&self.context).await;
                if !is_id_confirmed {
                    self.confirm_replica_id(&survey).await;
                }
                // Confirm the replica ID first. That takes at most two seconds, while doing it
                // after a resync could block writes for hours.
                if self.context.local_replica.is_confirmed() {
                    // Poll slowly after a failure, since an immediate retry would fail too.
                    should_poll_fast &= self.resync_round(due, &survey).await;
                    // Refresh the progress, since clients can already use the resynced partitions.
                    self.pending_resyncs();
                }
            }
            should_poll_fast |= !self.context.local_replica.is_confirmed();
            // After this long, the delay is due to an offline peer, so fast polling does not help.
            should_poll_fast &= self.context.clock.tick().millis_since(self.started) < FAST_POLL_WINDOW_MS;
            tokio::time::sleep(if should_poll_fast {
                FAST_POLL_INTERVAL
            } else {
                RESYNC_POLL_INTERVAL
            })
            .await;
        }
    }

    /// Enables writes once the replica ID is settled. Keeps the stored ID if that is safe, and
    /// otherwise starts a new incarnation.
    async fn confirm_replica_id(&self, survey: &RegionSurvey) {
        let context = &self.context;
        let local = context.local_replica.replica();
        let changes = |partition| LocalProgress {
            applied: context.partitions.read(partition, |view| view.vector.get(&local)),
            reports: survey.reports(partition),
        };
        let changes: Vec<LocalProgress> = context.partitions.ids().map(changes).collect();
        let waited_ms = context.clock.tick().millis_since(self.started);
        let incarnation = match decide(local, &changes, waited_ms) {
            IncarnationDecision::Wait => return,
            IncarnationDecision::Keep => local.incarnation,
            IncarnationDecision::StartNew { after, reason } => {
                // Recovered changes may belong to a later incarnation than the one stored in the
                // data directory.
                let last = |id| {
                    context
                        .partitions
                        .read(id, |view| view.vector.last_incarnation(local.region))
                };
                let after = context.partitions.ids().filter_map(last).fold(after, Ord::max);
                let (store, now) = (Arc::clone(&context.database.store), context.clock.now());
                let after =
                    after.skip_if_ahead_of(Incarnation::starting_at(now, None), context.identity.boot_id);
                let bump =
                    move || bump_incarnation(store.as_ref(), Path::new("of this node"), now, Some(after));
                let result = context.database.blocking.run(bump).await;
                let identity = match result {
                    Ok(Ok(identity)) => identity,
                    Ok(Err(error)) => {
                        let error = error_chain(&error);
                        tracing::warn!(region = %local.region, %error, "failed to store the new incarnation; retrying");
                        return;
                    }
                    Err(_) => return, // The runtime is shutting down.
                };
                tracing::warn!(region = %local.region, incarnation = identity.incarnation.0, %reason, "this region is continuing as a new incarnation");
                identity.incarnation
            }
        };
        context.local_replica.confirm(incarnation);
        for partition in self.partitions.iter() {
            partition.send(PartitionMessage::ReplicaIdConfirmed);
        }
    }

    /// Returns the partitions that need a resync. Each is paired with a version vector of its
    /// missing changes, or with `None` if the partition has no data yet. The list is in ID order,
    /// which puts the partition with the namespace configurations first.
    fn pending_resyncs(&mut self) -> Vec<(PartitionId, Option<VersionVector>)> {
        let (context, now) = (&self.context, self.context.clock.tick());
        let mut due = Vec::new();
        for partition in context.partitions.ids() {
            let missing = context.partitions.read(partition, |view| view.missing.clone());
            // A resync would repair the loss that these injected bugs cause and hide them from the
            // checkers.
            let hidden = [
                Mutation::TruncateLogEarly,
                Mutation::RewindAcknowledges,
                Mutation::KeepMissing,
            ];
            let missing = missing.filter(|_| !hidden.into_iter().any(mutation::is_on));
            if !context.groups.is_resynced(partition) {
                due.push((partition, None));
            } else if let Some(request) = self.salvage_request(partition) {
                due.push((partition, Some(request.vector)));
            } else if let Some(missing) = missing {
                let since = *self.missing_since.entry(partition).or_insert(now);
                let last = Dot {
                    replica: missing.replica,
                    seq: missing.last_seq,
                };
                if now.millis_since(since) >= limits::RESYNC_AFTER_MS {
                    due.push((partition, Some([last].into_iter().collect())));
                }
                continue;
            }
            self.missing_since.remove(&partition);
        }
        let empty = due.iter().filter(|(_, missing)| missing.is_none()).count();
        // A partition that is only lagging is not reported until a source is found.
        if empty > 0 || due.is_empty() {
            self.publish_progress(empty, 0);
        }
        due
    }

    /// Returns the pending request to merge rows from a diverged replica in this region. Returns
    /// `None` if there is nothing left to merge or this node does not lead the partition.
    fn salvage_request(&self, partition: PartitionId) -> Option<SalvageRequest> {
        let context = &self.context;
        let request = context.salvage.get(partition, context.clock.tick())?;
        let is_merged = context
            .partitions
            .read(partition, |view| view.vector.covers_all(&request.vector));
        (!is_merged && context.groups.leads_group(partition)).then_some(request)
    }

    /// Publishes the numbers of empty and lagging partitions.
    fn publish_progress(&self, empty: usize, behind: usize) {
        let context = &self.context;
        let (count, now) = (context.identity.partitions.get(), context.clock.tick());
        context
            .resync_progress
            .lock()
            .update(empty + behind, usize::from(count), empty > 0, now);
    }

    /// Decides how to resync each partition in `due`. Also updates the resync progress with the
    /// regions that have yet to respond.
    fn plan(&mut self, due: Vec<(PartitionId, Option<VersionVector>)>, survey: &RegionSurvey) -> ResyncPlan {
        let (mut plan, mut waits_for) = (ResyncPlan::default(), Vec::new());
        let (mut empty_count, mut lagging_count) = (0, 0);
        let (now, region) = (self.context.clock.tick(), self.context.identity.region);
        let waited_ms = now.millis_since(self.started);
        // Source of a partition that is skipped in this round because of backoff.
        let mut backoff_source = None;
        self.failures
            .retain(|partition, _| due.iter().any(|(due, _)| due == partition));
        for (partition, missing) in due {
            let mut reports = survey.reports(partition);
            let failure = self.failures.get(&partition);
            if let Some(failure) = failure {
                // Try the failed source last, since another region may have an intact replica.
                reports.sort_by_key(|(region, _)| *region == failure.source);
            }
            if let Some(request) = missing.as_ref().and_then(|_| self.salvage_request(partition)) {
                lagging_count += 1;
                if failure.is_none_or(|failure| failure.is_backoff_elapsed(now)) {
                    plan.sources.push((partition, region, request.connection));
                }
                continue;
            }
            let decision = match &missing {
                None => {
                    empty_count += 1;
                    decide_initial_resync(region, &reports)
                }
                Some(missing) => match catch_up_source(&reports, missing) {
                    Some(source) => {
                        lagging_count += 1;
                        ResyncDecision::From(source)
                    }
                    None => continue,
                },
            };
            match decision {
                ResyncDecision::From(source)
                    if failure.is_some_and(|failure| !failure.is_backoff_elapsed(now)) =>
                {
                    backoff_source = Some(source);
                }
                ResyncDecision::From(source) => {
                    let connection = survey.connection(source, partition);
                    plan.sources
                        .extend(connection.map(|connection| (partition, source, connection)));
                }
                ResyncDecision::Empty => plan.empty.push(partition),
                // Give links time to connect, so that a running region with data overrides the
                // operator's declaration.
                ResyncDecision::WaitFor(_)
                    if self.start_empty && waited_ms >= limits::INCARNATION_CHECK_TIMEOUT_MS =>
                {
                    plan.empty.push(partition);
                }
                ResyncDecision::WaitFor(regions) => waits_for = regions,
            }
        }
        self.publish_progress(empty_count, lagging_count);
        let mut progress = self.context.resync_progress.lock();
        progress.waiting_for = waits_for;
        // Clients are directed to the source region during the resync.
        let mut sources = plan.sources.iter().map(|(_, source, _)| *source);
        progress.source = sources.find(|source| *source != region).or(backoff_source);
        drop(progress);
        plan
    }

    /// Runs one resync round. Returns `false` if any partition failed.
    async fn resync_round(
        &mut self,
        due: Vec<(PartitionId, Option<VersionVector>)>,
        survey: &RegionSurvey,
    ) -> bool {
        let ResyncPlan { sources, empty } = self.plan(due, survey);
        // The leader resyncs a partition on behalf of all its replicas.
        let is_led_locally = |partition: &PartitionId| self.context.groups.leads_group(*partition);
        let initializations = empty.iter().filter(|partition| is_led_locally(partition));
        let initializations =
            initializations.map(|partition| self.apply_step(*partition, ResyncStep::StartEmpty));
        let result = join_all(initializations)
            .await
            .into_iter()
            .collect::<Result<(), _>>();
        if let Err(error) = result {
            tracing::warn!(region = %self.context.identity.region, %error, "failed to initialize empty partitions; retrying");
            return false;
        }
        let transfers = sources
            .into_iter()
            .filter(|(partition, ..)| is_led_locally(partition));
        let transfers: Vec<_> = transfers
            .map(|(partition, source, connection)| self.resync_partition(partition, source, connection))
            .collect();
        let outcome = stream::iter(transfers).buffer_unordered(limits::RESYNCS_MAX);
        let outcome: Vec<(PartitionId, Result<(), RegionId>)> = outcome.collect().await;
        let mut is_done = true;
        for (partition, outcome) in outcome {
            match outcome {
                Ok(()) => drop(self.failures.remove(&partition)),
                Err(source) => {
                    is_done = false;
                    // The next attempt cannot reuse the staged rows, and low disk space may have
                    // caused this failure.
                    let _ = self.apply_step(partition, ResyncStep::Discard).await;
                    let retries = self
                        .failures
                        .get(&partition)
                        .map_or(0, |failure| failure.retries + 1);
                    let at = self.context.clock.tick();
                    self.failures.insert(partition, Failure { source, at, retries });
                }
            }
        }
        is_done
    }

    /// Discards staged rows left by interrupted resyncs on this node or a previous leader.
    async fn discard_staged_rows(&self) {
        for partition in self.context.partitions.ids() {
            let staged = ChunkKey::range(partition, Staged::Rows);
            let last = self
                .context
                .database
                .store
                .last(Family::Staging, &staged.from, &staged.to);
            if self.context.groups.leads_group(partition) && last.is_ok_and(|last| last.is_some()) {
                // A failure is retried in a minute.
                let _ = self.apply_step(partition, ResyncStep::Discard).await;
            }
        }
    }

    /// Resyncs one partition, and logs and publishes the outcome. The error value is the source
    /// region.
    async fn resync_partition(
        &self,
        partition: PartitionId,
        source: RegionId,
        connection: Arc<dyn Connection>,
    ) -> (PartitionId, Result<(), RegionId>) {
        let outcome = self.resync_from(partition, &connection).await;
        if let Err(ResyncError::Rows(FetchRowsError::Snapshot(SnapshotError::Inconsistent(_)))) = outcome {
            report_corruption(&connection, partition).await;
        }
        let region = self.context.identity.region;
        match &outcome {
            Ok(rows) => {
                self.context.resync_progress.lock().record_completed(*rows);
                self.context.resync_progress.lock().last_error = None;
                tracing::info!(%region, %partition, %source, rows, "resynced a partition");
            }
            Err(error) => {
                let error = error_chain(error);
                tracing::warn!(%region, %partition, %source, %error, "partition resync failed; retrying");
                self.context.resync_progress.lock().last_error = Some(error);
            }
        }
        (partition, outcome.map(drop).map_err(|_| source))
    }

    /// Submits a resync step to the partition and waits until it is applied.
    async fn apply_step(&self, partition: PartitionId, step: ResyncStep) -> Result<(), ResyncError> {
        let (done, mut applied) = oneshot::channel();
        let failed = || ResyncError::Rejected("it failed and is restarting".to_owned());
        let message = PartitionMessage::Maintain(Maintenance::Resync(step), Some(done));
        if !self.partitions[usize::from(partition.0)].send(message) {
            return Err(failed());
        }
        loop {
            if let Ok(applied) = timeout(RESYNC_POLL_INTERVAL, &mut applied).await {
                return applied.map_err(|_| failed())?.map_err(ResyncError::Rejected);
            }
            // Without a quorum, this partition would block the rest of the round indefinitely.
            if self
                .context
                .groups
                .unreachable_nodes()
                .without_quorum
                .contains(&partition)
            {
                let reason = "its Raft group has no reachable quorum".to_owned();
                return Err(ResyncError::Rejected(reason));
            }
        }
    }

    /// Fetches all rows of a partition and merges them with the local rows. Returns the number of
    /// keys received.
    async fn resync_from(
        &self,
        partition: PartitionId,
        connection: &Arc<dyn Connection>,
    ) -> Result<u64, ResyncError> {
        let mut rows = RowFetch::request_all(&self.context, connection, partition).await?;
        let (mut number, mut next) = (0, rows.next(&self.context).await?);
        while let Some(chunk) = next {
            self.context.resync_progress.lock().bytes += chunk.len() as u64;
            // Receive the next chunk while this chunk is written.
            let staged = self.apply_step(partition, ResyncStep::Stage { number, chunk });
            let (staged, received) = join(staged, rows.next(&self.context)).await;
            staged?;
            (number, next) = (number + 1, received?);
        }
        let source = PeerNode::from(connection.peer());
        wait_for_origin_confirmation(&self.context, source, partition, &rows.vector()).await?;
        self.apply_step(partition, ResyncStep::Join).await?;
        Ok(rows.records())
    }
}
