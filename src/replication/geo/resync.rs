//! Resyncs partitions that log shipping cannot bring up to date, either because the data directory
//! is empty or because peers have truncated the log entries this region needs. The decisions are
//! made in `resync`.
//!
//! In a multi-node region, the leader fetches the rows for all replicas. If a source or its link
//! fails, the next round selects a source again. Completed partitions are unaffected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{
    GroupTable, NodeIdentity, PartitionTable, PeerRegions, SalvageRequest, SalvageRequests,
};
use atoll_core::inject_bug;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::partitions::ResyncStep;
use atoll_core::model::replication::{
    ResyncDecision, ResyncProgress, catch_up_source, decide_initial_resync,
};
use atoll_core::model::time::{Backoff, Tick};
use atoll_runtime::env::{Clock as _, ClusterClock, Connection, error_chain};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::geo::region_survey::{PeerSurvey, PeerSurveyor};
use crate::geo::replica_id::ReplicaIdCheck;
use crate::geo::row_import::RowImporter;

/// Interval between checks for partitions that need a resync.
const RESYNC_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks for staged rows left by interrupted resyncs.
const CLEANUP_INTERVAL_MS: u64 = 60_000;
/// Polling interval while clients are waiting for the initial resync to finish or for the replica
/// ID to be confirmed.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after startup during which fast polling is allowed.
const FAST_POLL_WINDOW_MS: u64 = 10_000;
/// Grows to about a minute, because each failure may waste a full partition transfer.
const RESYNC_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(64));

/// A partition that needs a resync.
struct DueResync {
    partition: PartitionId,
    /// The missing changes, or `None` if the partition has no data yet.
    missing: Option<VersionVector>,
}

impl DueResync {
    fn initial(partition: PartitionId) -> Self {
        Self {
            partition,
            missing: None,
        }
    }

    fn lagging(partition: PartitionId, missing: VersionVector) -> Self {
        Self {
            partition,
            missing: Some(missing),
        }
    }

    fn is_initial(&self) -> bool {
        self.missing.is_none()
    }
}

/// A planned transfer of all rows of a partition.
struct ResyncTransfer {
    partition: PartitionId,
    source: RegionId,
    connection: Arc<dyn Connection>,
}

/// Actions for one resync round.
#[derive(Default)]
struct ResyncPlan {
    transfers: Vec<ResyncTransfer>,
    /// Partitions to initialize as empty.
    empty: Vec<PartitionId>,
}

/// The most recent failed resync of a partition.
struct FailedResync {
    source: RegionId,
    at: Tick,
    /// Number of consecutive failures before this one.
    retries: u32,
}

impl FailedResync {
    fn is_backoff_elapsed(&self, now: Tick) -> bool {
        now.duration_since(self.at) >= RESYNC_BACKOFF.delay(self.retries + 1)
    }
}

/// The state that the worker keeps between runs. Losing it only resets delays.
#[derive(Default)]
struct ResyncState {
    /// Time at which the worker first started.
    started: Tick,
    last_cleanup: Tick,
    /// For each partition, the time at which it was first found to need changes that are no longer
    /// in any peer's log.
    missing_since: BTreeMap<PartitionId, Tick>,
    failures: BTreeMap<PartitionId, FailedResync>,
}

struct ResyncWorker {
    resyncer: Arc<Resyncer>,
    state: ResyncState,
}

impl Worker for ResyncWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        Ok(Box::pin(self.resyncer.poll(&mut self.state, activity)).await)
    }
}

/// Resyncs the partitions that this node leads.
pub struct Resyncer {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub salvage: Arc<SalvageRequests>,
    pub resync_progress: Arc<Mutex<ResyncProgress>>,
    pub peers: Arc<PeerRegions>,
    pub surveyor: PeerSurveyor,
    pub replica_id: ReplicaIdCheck,
    pub importer: RowImporter,
    /// Whether an operator has declared that no region has any data.
    pub start_empty: bool,
}

impl Resyncer {
    /// Starts the worker. Publishes which partitions need a resync before returning, so that an
    /// empty region never appears healthy.
    pub fn start(self, supervisor: &Supervisor) {
        let started = self.clock.tick();
        let new_state = move || ResyncState {
            started,
            last_cleanup: started,
            ..ResyncState::default()
        };
        self.pending_resyncs(&mut new_state());
        let resyncer = Arc::new(self);
        let schedule = Schedule::every(RESYNC_POLL_INTERVAL).first_after(Duration::ZERO);
        supervisor.spawn_worker(Spec::new("resync"), schedule, move || ResyncWorker {
            resyncer: Arc::clone(&resyncer),
            state: new_state(),
        });
    }

    /// Confirms the replica ID and resyncs the partitions that are due. Errors are recorded instead
    /// of returned, because each step has separate retry timing.
    async fn poll(&self, state: &mut ResyncState, activity: &Activity) -> Next {
        let due = self.pending_resyncs(state);
        let now = self.clock.tick();
        if due.is_empty() && now.millis_since(state.last_cleanup) >= CLEANUP_INTERVAL_MS {
            self.importer.discard_staged_rows().await;
            state.last_cleanup = now;
        }
        let is_id_confirmed = self.replica_id.is_confirmed();
        let mut should_poll_fast = due.iter().any(DueResync::is_initial);
        if !due.is_empty() || !is_id_confirmed {
            let survey = self.surveyor.collect().await;
            if !is_id_confirmed && let Err(failure) = self.replica_id.confirm(&survey, state.started).await {
                activity.record_error(&failure);
            }
            // Confirm the replica ID first. That takes at most two seconds, while doing it
            // after a resync could block writes for hours.
            if self.replica_id.is_confirmed() {
                // Poll slowly after a failure, since an immediate retry would fail too.
                should_poll_fast &= self.resync_round(state, due, &survey, activity).await;
                // Refresh the progress, since clients can already use the resynced partitions.
                self.pending_resyncs(state);
            }
        }
        should_poll_fast |= !self.replica_id.is_confirmed();
        // After this long, the delay is due to an offline peer, so fast polling does not help.
        should_poll_fast &= self.clock.tick().millis_since(state.started) < FAST_POLL_WINDOW_MS;
        if should_poll_fast {
            Next::After(FAST_POLL_INTERVAL)
        } else {
            Next::Scheduled
        }
    }

    /// Returns the partitions that need a resync. The list is in ID order, which puts the partition
    /// with the namespace configurations first.
    fn pending_resyncs(&self, state: &mut ResyncState) -> Vec<DueResync> {
        let now = self.clock.tick();
        let mut due = Vec::new();
        for partition in self.partitions.ids() {
            let mut missing = self.partitions.read(partition, |view| view.missing.clone());
            // A resync would repair the loss that these injected bugs cause and hide them from the
            // checkers.
            inject_bug!(
                TruncateLogEarly | RewindAcknowledges | KeepMissing,
                missing = None
            );
            if !self.groups.is_resynced(partition) {
                due.push(DueResync::initial(partition));
            } else if let Some(request) = self.salvage_request(partition) {
                due.push(DueResync::lagging(partition, request.vector));
            } else if let Some(missing) = missing {
                let since = *state.missing_since.entry(partition).or_insert(now);
                let last = Dot {
                    replica: missing.replica,
                    seq: missing.last_seq,
                };
                let Some(delay_ms) = self.resync_delay_ms(partition, &last) else {
                    state.missing_since.remove(&partition);
                    continue;
                };
                if now.millis_since(since) >= delay_ms {
                    due.push(DueResync::lagging(partition, [last].into_iter().collect()));
                }
                continue;
            }
            state.missing_since.remove(&partition);
        }
        let empty = due.iter().filter(|resync| resync.is_initial()).count();
        // A partition that is only lagging is not reported until a source is found.
        if empty > 0 || due.is_empty() {
            self.publish_progress(empty, 0);
        }
        due
    }

    /// Returns how long `last` must be missing before a resync, or `None` while no source is reachable.
    ///
    /// A resync ignores release barriers, so a fetch that failed with its link must be retried first.
    fn resync_delay_ms(&self, partition: PartitionId, last: &Dot) -> Option<u64> {
        let unlogged = self.partitions.read(partition, |view| view.unlogged);
        if unlogged.is_some_and(|change| self.partitions.is_missing(partition, &change)) {
            return Some(limits::RESYNC_AFTER_MS);
        }
        let reachable = self.peers.reachable_changes(partition);
        reachable.covers(last).then_some(2 * limits::FETCH_BACKOFF_MS_MAX)
    }

    /// Returns the pending request to merge rows from a diverged replica in this region. Returns
    /// `None` if there is nothing left to merge or this node does not lead the partition.
    fn salvage_request(&self, partition: PartitionId) -> Option<SalvageRequest> {
        let request = self.salvage.get(partition, self.clock.tick())?;
        let is_merged = self
            .partitions
            .read(partition, |view| view.vector.covers_all(&request.vector));
        (!is_merged && self.groups.leads_group(partition)).then_some(request)
    }

    /// Publishes the numbers of empty and lagging partitions.
    fn publish_progress(&self, empty: usize, behind: usize) {
        let count = self.identity.partitions.get();
        let now = self.clock.tick();
        self.resync_progress
            .lock()
            .update(empty + behind, usize::from(count), empty > 0, now);
    }

    /// Decides how to resync each partition in `due`. Also updates the resync progress with the
    /// regions that have yet to respond.
    fn plan(&self, state: &mut ResyncState, due: Vec<DueResync>, survey: &PeerSurvey) -> ResyncPlan {
        let mut plan = ResyncPlan::default();
        let mut waits_for = Vec::new();
        let mut empty_count = 0;
        let mut lagging_count = 0;
        let now = self.clock.tick();
        let region = self.identity.region;
        // Give links time to connect, so that a running region with data overrides the operator's
        // declaration.
        let may_start_empty = self.start_empty
            && self.peers.current().is_local_voter()
            && now.millis_since(state.started) >= limits::INCARNATION_CHECK_TIMEOUT_MS;
        // Source of a partition that is skipped in this round because of backoff.
        let mut backoff_source = None;
        let failures = &mut state.failures;
        failures.retain(|partition, _| due.iter().any(|resync| resync.partition == *partition));
        for DueResync { partition, missing } in due {
            let mut reports = survey.reports(partition);
            let failure = failures.get(&partition);
            if let Some(failure) = failure {
                // Try the failed source last, since another region may have an intact replica.
                reports.sort_by_key(|(region, _)| *region == failure.source);
            }
            if let Some(request) = missing.as_ref().and_then(|_| self.salvage_request(partition)) {
                lagging_count += 1;
                if failure.is_none_or(|failure| failure.is_backoff_elapsed(now)) {
                    plan.transfers.push(ResyncTransfer {
                        partition,
                        source: region,
                        connection: request.connection,
                    });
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
                    if let Some(connection) = survey.connection(source, partition) {
                        plan.transfers.push(ResyncTransfer {
                            partition,
                            source,
                            connection,
                        });
                    }
                }
                ResyncDecision::Empty => plan.empty.push(partition),
                ResyncDecision::WaitFor(_) if may_start_empty => plan.empty.push(partition),
                ResyncDecision::WaitFor(regions) => waits_for = regions,
            }
        }
        self.publish_progress(empty_count, lagging_count);
        let mut progress = self.resync_progress.lock();
        progress.waiting_for = waits_for;
        // Clients are directed to the source region during the resync.
        let mut sources = plan.transfers.iter().map(|transfer| transfer.source);
        progress.source = sources.find(|source| *source != region).or(backoff_source);
        if progress.source.is_some() {
            self.groups.on_resync_planned();
        }
        plan
    }

    /// Returns the number of concurrent transfers. Below feature level 3, each transfer can occupy a
    /// stream's whole receive window.
    fn transfers_max(&self) -> usize {
        // A new node starts its resync before it has activated the level of its cluster.
        if self.peers.levels.state().required >= FeatureLevel::V3 {
            limits::RESYNCS_MAX
        } else {
            limits::RESYNC_MERGES_MAX
        }
    }

    /// Runs one resync round. Returns `false` if any partition failed.
    async fn resync_round(
        &self,
        state: &mut ResyncState,
        due: Vec<DueResync>,
        survey: &PeerSurvey,
        activity: &Activity,
    ) -> bool {
        let ResyncPlan { transfers, empty } = self.plan(state, due, survey);
        // The leader resyncs a partition on behalf of all its replicas.
        let is_led_locally = |partition: &PartitionId| self.groups.leads_group(*partition);
        let initializations = empty
            .iter()
            .filter(|partition| is_led_locally(partition))
            .map(|partition| self.importer.apply_step(*partition, ResyncStep::StartEmpty));
        let result = join_all(initializations)
            .await
            .into_iter()
            .collect::<Result<(), _>>();
        if let Err(error) = result {
            let message = format!("failed to initialize empty partitions: {error}");
            activity.record_error(&external(message));
            return false;
        }
        let merges = &Semaphore::new(limits::RESYNC_MERGES_MAX);
        let imports: Vec<_> = transfers
            .into_iter()
            .filter(|transfer| is_led_locally(&transfer.partition))
            .map(|transfer| async move {
                let ResyncTransfer {
                    partition,
                    source,
                    connection,
                } = transfer;
                let result = self.importer.import(partition, source, &connection, merges).await;
                (partition, source, result)
            })
            .collect();
        let mut done = 0;
        let total = imports.len() as u64;
        let mut failed = Vec::new();
        activity.set_progress(done, Some(total));
        let mut results = stream::iter(imports).buffer_unordered(self.transfers_max());
        while let Some((partition, source, result)) = results.next().await {
            if let Err(error) = result {
                let error = error_chain(&error);
                let message = format!("failed to resync partition {partition} from {source}: {error}");
                activity.record_error(&external(message));
                failed.push((partition, source));
            } else {
                state.failures.remove(&partition);
                done += 1;
                activity.set_progress(done, Some(total));
            }
        }
        for (partition, source) in failed {
            // The next attempt cannot reuse the staged rows, and low disk space may have caused
            // this failure.
            let _ = self.importer.apply_step(partition, ResyncStep::Discard).await;
            let at = self.clock.tick();
            let previous = state.failures.get(&partition);
            let retries = previous.map_or(0, |failure| failure.retries + 1);
            state
                .failures
                .insert(partition, FailedResync { source, at, retries });
        }
        done == total
    }
}
