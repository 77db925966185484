//! Schedules the continuous scrub of this node's partitions. Each partition is
//! [verified](super::verify) and then [compared](super::compare) with its other replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::ScrubState;
use atoll_cluster::state::{PartitionTable, PeerRegions};
use atoll_core::format::keys::scrub::RowScrub;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::time::{Backoff, Tick, WallTime};
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::env::{Clock as _, ClusterClock, error_chain};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::partition::read_value;
use parking_lot::Mutex;

use crate::maintenance::compare::Comparer;
use crate::maintenance::error::ScanError;
use crate::maintenance::verify::Verifier;

/// Interval between checks for partitions that differ from other replicas.
const DIVERGENCE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between scrubs of a partition with unresolved findings. The replica that can
/// repair the partition may return long before the next round.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60 * 60);

/// Backoff state for comparing a diverged partition again. The delay doubles each time, because a
/// comparison reads all rows and the divergence may need an operator's decision.
#[derive(Default)]
struct ComparisonBackoff {
    at: Tick,
    comparisons: u32,
}

/// The position in the current round. Survives restarts, so that a failure skips no partition.
struct Cursor {
    next: PartitionId,
    due: Tick,
    /// Start of the pause that ends at `due`.
    paused_at: WallTime,
    /// The time at which the partitions with unresolved findings are scrubbed again.
    retry_at: Tick,
    /// The differing partition that is being scrubbed ahead of schedule.
    rescrubbing: Option<PartitionId>,
}

/// Scrubs and repairs the partitions of a node.
pub struct Scrubber {
    pub clock: Arc<ClusterClock>,
    pub peers: Arc<PeerRegions>,
    pub partitions: Arc<PartitionTable>,
    pub scrub: Arc<ScrubState>,
    pub verifier: Verifier,
    pub comparer: Comparer,
    pub partition_count: PartitionCount,
    /// Target duration of one round over all partitions.
    pub interval: Duration,
}

impl Scrubber {
    pub fn start(self, supervisor: &Supervisor) {
        let cursor = Arc::new(Mutex::new(self.resume()));
        let schedule = Schedule::every(self.pause().min(DIVERGENCE_POLL_INTERVAL));
        let scrubber = Arc::new(self);
        supervisor.spawn_worker(Spec::new("scrubber"), schedule, move || {
            let interrupted = cursor.lock().rescrubbing.take();
            scrubber.scrub.progress().suspect.extend(interrupted);
            ScrubWorker {
                scrubber: Arc::clone(&scrubber),
                cursor: Arc::clone(&cursor),
                comparisons: BTreeMap::new(),
                saved: None,
            }
        });
    }

    /// Continues the round of the previous process. Findings are not stored, so the partitions that
    /// had any are scrubbed first.
    fn resume(&self) -> Cursor {
        let now = self.clock.now();
        let mut cursor = Cursor {
            next: PartitionId(0),
            due: self.clock.tick().plus(self.pause()),
            paused_at: now,
            retry_at: self.clock.tick().plus(RETRY_INTERVAL_MAX),
            rescrubbing: None,
        };
        let store = self.verifier.database.store.as_ref();
        let exists = |partition: &PartitionId| partition.0 < self.partition_count.get();
        if let Ok(Some(stored)) = read_value(store, Family::Meta, &RowScrub::key(), RowScrub::decode)
            && exists(&stored.next)
        {
            // A wrong clock changes the round by at most one pause.
            cursor.paused_at = stored.paused_at.min(now);
            let elapsed = Duration::from_millis(now.millis_since(cursor.paused_at));
            cursor.due = self.clock.tick().plus(self.pause().saturating_sub(elapsed));
            cursor.next = stored.next;
            let mut progress = self.scrub.progress();
            progress.ended_at = stored.ended_at;
            progress
                .suspect
                .extend(stored.unresolved.into_iter().filter(exists));
        }
        cursor
    }

    /// Returns the partitions that are corrupt, unreadable or divergent without a majority.
    fn unresolved(&self) -> BTreeSet<PartitionId> {
        let progress = self.scrub.progress();
        let corrupt = progress.corrupt.keys().chain(progress.unreadable.keys());
        corrupt.chain(progress.undecided.keys()).copied().collect()
    }

    /// Returns the pause between two partitions of a round.
    fn pause(&self) -> Duration {
        self.interval / u32::from(self.partition_count.get())
    }

    /// Verifies a partition's local rows, then compares them with other replicas. Verifying first
    /// keeps corrupt rows from counting toward a majority in the comparison.
    async fn scrub(&self, partition: PartitionId, activity: &Activity) {
        let scrubbing = async {
            self.verifier.verify_and_repair(partition).await?;
            self.comparer.compare(partition).await
        };
        let Err(error) = Box::pin(scrubbing).await else {
            self.scrub.progress().unreadable.remove(&partition);
            return;
        };
        // Health checks report corrupt partitions separately.
        let reason = error_chain(&error);
        let message = format!("failed to read partition {partition}: {reason}");
        activity.record_error(&match error {
            ScanError::Read(_) => external(message),
            ScanError::Interrupted(_) => message.into(),
        });
        let mut progress = self.scrub.progress();
        if error.is_corruption() {
            progress.record_corrupt(partition, 1);
        }
        progress.unreadable.insert(partition, reason);
        // The error may be transient, and the next round may be weeks away.
        progress.suspect.insert(partition);
    }

    /// Returns the partitions that are suspect or differ from another replica.
    fn differing(&self) -> BTreeSet<PartitionId> {
        let links = self.peers.links().filter(|link| link.outbound().is_some());
        let mut differing: BTreeSet<PartitionId> = links.flat_map(|link| link.differing()).collect();
        differing.extend(&self.scrub.progress().suspect);
        differing.extend(self.partitions.differing_from_leaders());
        differing
    }
}

struct ScrubWorker {
    scrubber: Arc<Scrubber>,
    cursor: Arc<Mutex<Cursor>>,
    comparisons: BTreeMap<PartitionId, ComparisonBackoff>,
    /// The progress that was last submitted to the store.
    saved: Option<RowScrub>,
}

impl ScrubWorker {
    /// Stores the progress if it has changed. If the write is lost, a partition is scrubbed twice.
    fn save(&mut self) {
        let scrubber = &self.scrubber;
        let mut unresolved = scrubber.unresolved();
        unresolved.extend(&scrubber.scrub.progress().suspect);
        let ended_at = scrubber.scrub.progress().ended_at;
        let cursor = self.cursor.lock();
        let progress = RowScrub {
            next: cursor.next,
            paused_at: cursor.paused_at,
            ended_at,
            unresolved,
        };
        drop(cursor);
        if self.saved.as_ref() != Some(&progress) && scrubber.peers.levels.active() >= FeatureLevel::V3 {
            let mut set = WriteSet::new();
            set.put(Family::Meta, &RowScrub::key(), &progress.encode());
            set.mark_urgent();
            drop(scrubber.verifier.database.submit(set, Durability::Deferred));
            self.saved = Some(progress);
        }
    }

    async fn rescrub_differing(&mut self, activity: &Activity) {
        let scrubber = &self.scrubber;
        let mut differing = scrubber.differing();
        let now = scrubber.clock.tick();
        if now >= self.cursor.lock().retry_at {
            self.cursor.lock().retry_at = now.plus(RETRY_INTERVAL_MAX);
            differing.extend(scrubber.unresolved());
        }
        let longest = scrubber
            .interval
            .clamp(DIVERGENCE_POLL_INTERVAL, RETRY_INTERVAL_MAX);
        // Keep the backoff for its longest delay, because a divergence that recurs within that
        // time was not resolved.
        let is_recent = |last: &ComparisonBackoff| now < last.at.plus(longest);
        self.comparisons
            .retain(|partition, last| differing.contains(partition) || is_recent(last));
        let backoff = Backoff::new(DIVERGENCE_POLL_INTERVAL, longest);
        for partition in differing {
            let last = self.comparisons.entry(partition).or_default();
            if last.comparisons == 0 || now >= last.at.plus(backoff.delay(last.comparisons)) {
                last.at = now;
                last.comparisons += 1;
                self.cursor.lock().rescrubbing = Some(partition);
                scrubber.scrub.progress().suspect.remove(&partition);
                scrubber.scrub(partition, activity).await;
                self.cursor.lock().rescrubbing = None;
            }
        }
    }
}

impl Worker for ScrubWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        self.rescrub_differing(activity).await;
        let scrubber = Arc::clone(&self.scrubber);
        let count = self.scrubber.partition_count.get();
        loop {
            self.save();
            let partition = self.cursor.lock().next;
            activity.set_progress(partition.0.into(), Some(count.into()));
            let remaining = self.cursor.lock().due.duration_since(scrubber.clock.tick());
            if !remaining.is_zero() && !scrubber.scrub.progress().is_expedited() {
                let has_unreadable = !scrubber.scrub.progress().unreadable.is_empty();
                activity.set_retry_pending(has_unreadable);
                return Ok(Next::After(remaining.min(DIVERGENCE_POLL_INTERVAL)));
            }
            scrubber.scrub(partition, activity).await;
            if partition.0 + 1 == count {
                scrubber.scrub.progress().end_round(scrubber.clock.now());
            }
            let mut cursor = self.cursor.lock();
            cursor.next = PartitionId((partition.0 + 1) % count);
            cursor.paused_at = scrubber.clock.now();
            cursor.due = scrubber.clock.tick().plus(scrubber.pause());
        }
    }

    async fn notified(&mut self) {
        self.scrubber.scrub.requested().await;
    }
}
