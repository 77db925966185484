//! Purges tombstones and expired values (decision 0068), and folds counters (decision 0072).
//!
//! In each round, a partition's leader computes the stable changes, reads the rows that are due
//! from the purge index, and commits purges in batches. The partitions are divided among the
//! reachable regions, so that each row is normally purged once. Duplicate purges are harmless.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{GroupTable, LocalReplica, PartitionTable, PartitionView, PeerRegions};
use atoll_cluster::tables::iam::PENDING_ERASURES;
use atoll_core::inject_bug;
use atoll_core::model::causality::{MemberVector, Stability, VersionVector, are_predecessors_stable};
use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::records::RowId;
use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{
    Activity, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker, external,
};
use atoll_storage::Database;
use atoll_storage::partition::{PurgeBatch, PurgeScan};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::maintenance::error::ScanError;
use crate::maintenance::repair::run_maintenance;
use crate::partition::{Maintenance, PartitionHandle};

/// Number of partitions that are purged concurrently, which lets their commits share an fsync.
const PARTITIONS_IN_FLIGHT_MAX: usize = 4;
/// Number of rounds for which a row must remain due before a region purges it in place of the
/// partition's assigned region. The assigned region may be unable to write, or to reach this one.
const TAKEOVER_ROUNDS: u32 = 3;
/// Time after startup for which a node waits for another region to confirm its clock.
const CONFIRMATION_WAIT: Duration = Duration::from_secs(10);
/// Longest plausible time between the last stored timestamp of another region and a restart.
const UNCONFIRMED_GAP_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// Leaves each partition to client writes for half of the time.
const THROTTLE: Throttle = Throttle::HALF.at_most(Duration::from_millis(100));

/// Purges the partitions that this node leads.
pub struct Purger {
    pub region: RegionId,
    pub clock: Arc<ClusterClock>,
    pub started_at: Tick,
    pub database: Database,
    pub local_replica: Arc<LocalReplica>,
    pub peers: Arc<PeerRegions>,
    pub groups: Arc<GroupTable>,
    pub partitions: Arc<PartitionTable>,
    pub handles: Arc<[PartitionHandle]>,
    /// Time by which regions may disagree on whether a value has expired.
    pub max_clock_drift: Duration,
}

/// The state of one partition that is kept between rounds.
struct PartitionProgress {
    partition: PartitionId,
    stability: Stability,
    /// The first row that was due in the previous round, and the number of consecutive rounds in
    /// which it has been first.
    first_due: Option<(RowId, u32)>,
}

impl PartitionProgress {
    /// Records the first row that is due, and returns whether the assigned region has failed to
    /// purge it in time.
    fn record_first_due(&mut self, first: Option<&RowId>) -> bool {
        let previous = self.first_due.take().filter(|(row, _)| Some(row) == first);
        let rounds = previous.map_or(0, |(_, rounds)| rounds.saturating_add(1));
        self.first_due = first.map(|row| (row.clone(), rounds));
        rounds >= TAKEOVER_ROUNDS
    }
}

impl Purger {
    pub fn start(self, interval: Duration, supervisor: &Supervisor) {
        let purger = Arc::new(self);
        supervisor.spawn_worker(Spec::new("purge"), Schedule::every(interval), move || {
            let progress = purger.partitions.ids().map(|partition| PartitionProgress {
                partition,
                stability: Stability::default(),
                first_due: None,
            });
            PurgeWorker {
                purger: Arc::clone(&purger),
                progress: progress.collect(),
            }
        });
    }

    /// Returns the time through which values have expired in every region.
    ///
    /// A purge cannot be undone, so the clock of another region must confirm the time. Otherwise a
    /// partitioned region with a fast clock would destroy values that have not expired.
    fn expired_through(&self) -> WallTime {
        inject_bug!(KeepExpiredValues, return WallTime::from_micros(0));
        inject_bug!(PurgeByLocalClock, return self.clock.local_time());
        let tick = self.clock.tick();
        let timeout_ms = self.peers.timeout_ms();
        let now = self.clock.passed_time();
        let offsets = self
            .peers
            .iter()
            .filter_map(|peer| peer.clock_offset_ms(tick, timeout_ms));
        let micros = match offsets.max() {
            Some(ms) => tick.as_micros().saturating_add_signed(ms.saturating_mul(1000)),
            None if self.peers.voters().is_empty() => now.as_micros(),
            None => unconfirmed_time(now, self.last_known_time(), tick.duration_since(self.started_at))
                .as_micros(),
        };
        let drift = u64::try_from(self.max_clock_drift.as_micros()).unwrap_or(u64::MAX);
        WallTime::from_micros(micros.min(now.as_micros()).saturating_sub(drift))
    }

    /// Returns the latest stored time that does not depend on the current local clock: a timestamp
    /// from another region, or the start of a partition's first incarnation.
    fn last_known_time(&self) -> WallTime {
        let latest_in = |view: &PartitionView| {
            let remote = view
                .timestamps
                .iter()
                .filter(|(region, _)| **region != self.region);
            let first = view
                .vector
                .iter()
                .map(|dot| dot.replica.incarnation.started_at())
                .min();
            remote.map(|(_, timestamp)| timestamp.wall()).chain(first).max()
        };
        let times = self
            .partitions
            .ids()
            .filter_map(|id| self.partitions.read(id, latest_in));
        times.max().unwrap_or_default()
    }

    /// Returns the stable changes of a partition, and publishes the regions that hold them back.
    fn observe(&self, progress: &mut PartitionProgress, mut reports: Vec<MemberVector>) -> VersionVector {
        let partition = progress.partition;
        let mut stable = self.partitions.read(partition, |view| {
            // A region with a forked history reports sequence numbers that denote other changes.
            for (region, report) in &mut reports {
                if view.forked_from.contains(&*region) {
                    *report = None;
                }
            }
            progress.stability.observe(&view.vector, reports)
        });
        // The remaining regions are unreachable from a fenced region, but are not at fault.
        if self.peers.list().is_fenced(&self.region) {
            stable.blocked_by.clear();
        }
        self.partitions
            .update(partition, |view| view.purge_blocked_by = stable.blocked_by);
        stable.vector
    }

    /// Purges everything that is due in a partition at the start of the call.
    async fn purge(&self, progress: &mut PartitionProgress) -> Result<(), Failure> {
        let partition = progress.partition;
        let reports = self.peers.applied_reports(partition);
        let is_assigned = self.assigned_region(partition, &reports) == self.region;
        let stable = self.observe(progress, reports);
        if !self.may_commit(partition) {
            return Ok(());
        }
        if self.may_fold(partition, &stable) {
            let folds = PurgeScan::folds(partition, self.region, stable.clone());
            let (folds, first) = self.next_batch(partition, folds).await?;
            // A fold could move erased additions into a contribution that no cutoff covers.
            if first.is_some() && PENDING_ERASURES.count(self.database.store.as_ref(), "")? == 0 {
                self.commit_all(partition, folds, first).await?;
            }
        }
        let scan = PurgeScan::new(partition, self.expired_through(), stable);
        let (scan, first) = self.next_batch(partition, scan).await?;
        let is_overdue = progress.record_first_due(first.as_ref().and_then(|batch| batch.rows.first()));
        if is_assigned || is_overdue {
            self.commit_all(partition, scan, first).await?;
        }
        Ok(())
    }

    /// Returns whether the retired incarnations of this region can have no further changes. An
    /// unreachable node could still hold changes that the other nodes lost in a rollback.
    fn may_fold(&self, partition: PartitionId, stable: &VersionVector) -> bool {
        let local = self.local_replica.replica_for(partition);
        self.partitions.read(partition, |view| {
            are_predecessors_stable(local, &view.vector, stable)
        }) && self.groups.unreachable_nodes().suspected.is_empty()
    }

    /// Commits a batch and then the remaining batches of its scan.
    async fn commit_all(
        &self,
        partition: PartitionId,
        mut scan: PurgeScan,
        mut next: Option<PurgeBatch>,
    ) -> Result<(), Failure> {
        while let Some(batch) = next
            && self.may_commit(partition)
        {
            let started = Instant::now();
            let purged = run_maintenance(&self.handles, partition, Maintenance::PurgeRows(batch)).await;
            purged.map_err(|reason| external(format!("failed to purge partition {partition}: {reason}")))?;
            THROTTLE.pause(started).await;
            (scan, next) = self.next_batch(partition, scan).await?;
        }
        Ok(())
    }

    /// Returns the region that purges a partition: the local region or a reachable, active region.
    fn assigned_region(&self, partition: PartitionId, reports: &[MemberVector]) -> RegionId {
        let is_active = |region: &RegionId| self.peers.list().state(region) == Some(MemberState::Active);
        let reachable = reports.iter().filter(|(_, report)| report.is_some());
        let mut regions: Vec<RegionId> = reachable.map(|(region, _)| *region).filter(is_active).collect();
        regions.push(self.region);
        regions.sort_unstable();
        regions[usize::from(partition.0) % regions.len()]
    }

    fn may_commit(&self, partition: PartitionId) -> bool {
        self.peers.local_state() == Some(MemberState::Active)
            && self.groups.leads(partition)
            && !self.local_replica.delays_writes(partition)
    }

    async fn next_batch(
        &self,
        partition: PartitionId,
        mut scan: PurgeScan,
    ) -> Result<(PurgeScan, Option<PurgeBatch>), Failure> {
        let reading = self
            .database
            .run(move |store| scan.next_batch(store).map(|batch| (scan, batch)));
        reading.await?.map_err(|error| {
            ScanError::from(error).into_failure(format!("scan the purge index of partition {partition}"))
        })
    }
}

/// Returns the time to assume on a node that has reached no other region since it started `uptime`
/// ago. The local time `now` counts only if it is plausible, because a clock that is far off also
/// invalidates certificates and so may be the cause of the isolation.
fn unconfirmed_time(now: WallTime, last_known: WallTime, uptime: Duration) -> WallTime {
    let after = |time: WallTime, duration: Duration| {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        WallTime::from_micros(time.as_micros().saturating_add(micros))
    };
    let earliest = after(last_known, uptime);
    if uptime >= CONFIRMATION_WAIT && now <= after(earliest, UNCONFIRMED_GAP_MAX) {
        now
    } else {
        earliest.min(now)
    }
}

struct PurgeWorker {
    purger: Arc<Purger>,
    progress: Vec<PartitionProgress>,
}

impl Worker for PurgeWorker {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let mut result = Ok(());
        for partitions in self.progress.chunks_mut(PARTITIONS_IN_FLIGHT_MAX) {
            let mut purges = Vec::new();
            for progress in partitions {
                purges.push(self.purger.purge(progress));
            }
            for purged in join_all(purges).await {
                result = result.and(purged);
            }
        }
        result.map(|()| Next::Scheduled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unconfirmed_clock_counts_only_if_it_is_plausible() {
        const DAY: u64 = 24 * 3600;
        let at = |seconds: u64| WallTime::from_millis(seconds * 1000);
        for (now, uptime, expected) in [(DAY, 60, DAY), (DAY, 1, 101), (365 * DAY, 60, 160), (50, 60, 50)] {
            let found = unconfirmed_time(at(now), at(100), Duration::from_secs(uptime));
            assert_eq!(found, at(expected), "{now} {uptime}");
        }
    }
}
