//! State published by partitions: version vectors, digests and log bounds.
//!
//! Each partition updates its view once an entry is durable. Shippers, heartbeats, `status` and
//! metrics read the views. Locks are held only to copy values, never across an await.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use atoll_core::model::causality::{Coverage, Dot, Frontier, Lineage, Releases, SessionToken, VersionVector};
use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::ids::{Incarnation, LogIndex, PartitionCount, PartitionId, RegionId};
use atoll_core::model::objects::SearchIndexes;
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestSum, PartitionScope};
use atoll_core::model::records::rows::TombstoneTally;
use atoll_core::model::replication::MissingRange;
use atoll_core::model::time::Hlc;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::{Mutex, MutexGuard, RwLock};
use serde::{Deserialize, Serialize};

use crate::state::frontier_waiter::FrontierWaiter;
use crate::state::group_table::GroupTable;
use crate::state::log_watchers::LogWatchers;
use crate::state::partition_queue::PartitionQueue;

/// The state of a partition as of its last durable entry.
#[derive(Debug, Clone, Default)]
pub struct PartitionView {
    pub vector: VersionVector,
    pub lineage: Lineage,
    pub releases: Arc<Releases>,
    /// The highest applied timestamp from each region.
    pub timestamps: BTreeMap<RegionId, Hlc>,
    /// Freshness of this replica, derived from the reports of other regions.
    pub coverage: Coverage,
    /// Whether there may be local commits whose timestamps are not yet in this view. That happens
    /// while a commit is being written or committed Raft entries are waiting to be applied. No
    /// closed timestamp is sent to other regions while this flag is set.
    pub has_pending_timestamps: bool,
    /// Whether a log entry is being written to the store. Reads may see the entry's changes before
    /// this view is updated.
    pub is_writing: bool,
    pub digest_root: DigestSum,
    pub applied_index: LogIndex,
    /// Index of the oldest retained log entry.
    pub first_index: LogIndex,
    pub log_bytes: u64,
    /// Total number of entries ever written to the conflict log.
    pub losing_versions_written: u64,
    /// See [`PartitionState::lost_incarnation`].
    pub lost_incarnation: Option<Incarnation>,
    /// The tombstones that are waiting to be purged.
    pub tombstones: TombstoneTally,
    /// The regions that kept the tombstones from becoming stable in the last purge round.
    pub purge_blocked_by: Vec<RegionId>,
    pub search_indexes: SearchIndexes,
    /// Number of remote commits waiting for their dependencies.
    pub held_commits: usize,
    /// Missing changes that could not be fetched from any other region.
    pub missing: Option<MissingRange>,
    /// The end of the last range that a region had applied, but could not supply from its log.
    pub unlogged: Option<Dot>,
    /// The reason why the partition has stopped, if it has.
    pub stopped: Option<String>,
    /// The reason why the partition is temporarily rejecting writes, if it is.
    pub write_failure: Option<String>,
    /// Index of the last Raft entry applied to the rows. Zero in a single-node region.
    pub raft_applied: RaftIndex,
    /// Whether this replica's rows differed from the leader's at the last applied entry.
    pub differs_from_leader: bool,
    /// Whether the partition is held by other nodes in the region and this node has no complete
    /// replica.
    pub is_elsewhere: bool,
    /// Regions whose copy of this region's history has forked: they reported changes from the
    /// current incarnation that this region has no record of.
    ///
    /// These regions discard new changes with the same sequence numbers as duplicates. Their
    /// acknowledgments are therefore ignored until this node restarts.
    pub forked_from: BTreeSet<RegionId>,
}

impl PartitionView {
    pub fn update(&mut self, state: &PartitionState, digest_root: DigestSum) {
        // The replica was dropped or is being rebuilt. Keeping the old coverage would make stale
        // rows appear fresh.
        if !state.vector.covers_all(&self.vector) {
            self.coverage = Coverage::default();
        }
        self.vector.clone_from(&state.vector);
        self.lineage.clone_from(&state.lineage);
        self.releases = Arc::clone(&state.releases);
        self.timestamps.clone_from(&state.timestamps);
        self.coverage.advance(&self.vector);
        self.has_pending_timestamps = false;
        self.is_writing = false;
        self.digest_root = digest_root;
        self.applied_index = state.applied_index;
        self.first_index = state.first_index;
        self.log_bytes = state.log_bytes;
        self.losing_versions_written = state.losing_versions_written;
        self.tombstones = state.tombstones;
        self.lost_incarnation = state.lost_incarnation;
        self.search_indexes.clone_from(&state.search_indexes);
    }

    /// Returns the timestamp up to which all changes from `region` have been applied. Not needed
    /// for the local region, whose changes are always applied.
    pub fn applied_through(&self, region: RegionId) -> Hlc {
        let applied = self.timestamps.get(&region).copied().unwrap_or_default();
        applied.max(self.coverage.through(region))
    }

    /// Returns whether all changes covered by a client's session token have been applied.
    pub fn covers(&self, token: &SessionToken, local_region: RegionId) -> bool {
        // The bound is inclusive.
        token
            .iter()
            .all(|(region, timestamp)| region == local_region || timestamp <= self.applied_through(region))
    }
}

/// The tombstones that are waiting to be purged on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PurgeBacklog {
    pub tombstones: TombstoneTally,
    /// The regions that keep some of the tombstones from becoming stable.
    pub blocked_by: BTreeSet<RegionId>,
}

/// Callback invoked after a partition appends to its log. It must do no more than send a message.
pub(crate) type AppendCallback = Box<dyn Fn(PartitionId) + Send + Sync>;

/// All entries of a log.
pub const WHOLE_LOG: Range<LogIndex> = LogIndex(0)..LogIndex(u64::MAX);

/// Notifies the subscribers of one partition, and the subscribers of several partitions.
struct PartitionNotifier {
    each: Vec<ChangeNotifier>,
    any: ChangeNotifier,
}

impl PartitionNotifier {
    fn new(count: PartitionCount) -> Self {
        Self {
            each: count.ids().map(|_| ChangeNotifier::default()).collect(),
            any: ChangeNotifier::default(),
        }
    }

    fn of(&self, partition: PartitionId) -> &ChangeNotifier {
        &self.each[usize::from(partition.0)]
    }

    fn notify(&self, partition: PartitionId) {
        self.of(partition).notify();
        self.any.notify();
    }

    fn subscribe(&self, scope: PartitionScope) -> Subscription {
        match scope {
            PartitionScope::Partition(partition) => self.of(partition).subscribe(),
            PartitionScope::Subset(_) | PartitionScope::All => self.any.subscribe(),
        }
    }
}

pub struct PartitionTable {
    views: Vec<Mutex<PartitionView>>,
    changed: PartitionNotifier,
    /// Separate from `changed`, so that writes do not wake the reads that wait for a staleness bound.
    coverage_changed: PartitionNotifier,
    /// Notified when a replica stops.
    replica_stopped: ChangeNotifier,
    /// Per-partition queue depths.
    queues: Vec<Arc<PartitionQueue>>,
    /// The highest timestamp of any durable local commit.
    max_local_timestamp: AtomicU64,
    /// Notified when `max_local_timestamp` advances.
    local_timestamp_advanced: ChangeNotifier,
    subscribers: RwLock<Vec<AppendCallback>>,
    /// The entries of each log that may have been redacted since [`Self::take_rewritten`].
    rewritten: Mutex<BTreeMap<PartitionId, Range<LogIndex>>>,
    pub watchers: Arc<LogWatchers>,
    /// `None` until the coordinator has started.
    pub frontier_waiter: RwLock<Option<Weak<dyn FrontierWaiter>>>,
}

impl PartitionTable {
    pub fn new(count: PartitionCount) -> Self {
        Self {
            views: count.ids().map(|_| Mutex::default()).collect(),
            changed: PartitionNotifier::new(count),
            coverage_changed: PartitionNotifier::new(count),
            replica_stopped: ChangeNotifier::default(),
            queues: count.ids().map(|_| Arc::default()).collect(),
            max_local_timestamp: AtomicU64::new(0),
            local_timestamp_advanced: ChangeNotifier::default(),
            subscribers: RwLock::new(Vec::new()),
            rewritten: Mutex::new(count.ids().map(|id| (id, WHOLE_LOG)).collect()),
            watchers: Arc::default(),
            frontier_waiter: RwLock::new(None),
        }
    }

    /// Records that log entries may have been redacted.
    pub fn mark_rewritten(&self, partition: PartitionId, entries: Range<LogIndex>) {
        let mut rewritten = self.rewritten.lock();
        let known = rewritten.entry(partition).or_insert_with(|| entries.clone());
        *known = known.start.min(entries.start)..known.end.max(entries.end);
    }

    /// Returns the log entries that may have been redacted since the previous call.
    pub(crate) fn take_rewritten(&self, partition: PartitionId) -> Option<Range<LogIndex>> {
        self.rewritten.lock().remove(&partition)
    }

    fn lock(&self, partition: PartitionId) -> MutexGuard<'_, PartitionView> {
        self.views[usize::from(partition.0)].lock()
    }

    /// Returns a clone of a partition's view.
    pub fn view(&self, partition: PartitionId) -> PartitionView {
        self.lock(partition).clone()
    }

    /// Calls `read` with a partition's view, under its lock.
    pub fn read<T>(&self, partition: PartitionId, read: impl FnOnce(&PartitionView) -> T) -> T {
        read(&self.lock(partition))
    }

    /// Returns the number of changes that the replicas on this node have applied.
    pub fn applied_changes(&self) -> u64 {
        let none = VersionVector::new();
        let counts = self
            .ids()
            .map(|partition| self.read(partition, |view| view.vector.changes_beyond(&none)));
        counts.fold(0, u64::wrapping_add)
    }

    /// Returns a partition's queue depths.
    pub fn queue(&self, partition: PartitionId) -> &Arc<PartitionQueue> {
        &self.queues[usize::from(partition.0)]
    }

    /// Modifies a partition's view and wakes its waiters.
    pub fn update(&self, partition: PartitionId, change: impl FnOnce(&mut PartitionView)) {
        let mut view = self.lock(partition);
        let coverage_revision = view.coverage.revision();
        let was_running = view.stopped.is_none();
        change(&mut view);
        let has_new_coverage = view.coverage.revision() != coverage_revision;
        let has_stopped = was_running && view.stopped.is_some();
        drop(view);
        self.changed.notify(partition);
        if has_new_coverage {
            self.coverage_changed.notify(partition);
        }
        if has_stopped {
            self.replica_stopped.notify();
        }
    }

    /// Publishes whether this node holds a partition, and wakes waiters.
    /// Call this whenever the node gains or loses the partition.
    pub fn publish_residency(&self, partition: PartitionId, groups: &GroupTable) {
        // Read under the view's lock, so that the later of two concurrent changes wins.
        self.update(partition, |view| {
            view.is_elsewhere = !groups.holds(partition);
        });
    }

    /// Returns the partitions whose local rows differ from those of their leader in this region.
    pub fn differing_from_leaders(&self) -> Vec<PartitionId> {
        let differs = |partition: &PartitionId| self.read(*partition, |view| view.differs_from_leader);
        self.ids().filter(differs).collect()
    }

    /// Waits until a partition's view satisfies `predicate`. The caller must apply a timeout.
    pub async fn wait_until(
        &self,
        partition: PartitionId,
        mut predicate: impl FnMut(&PartitionView) -> bool,
    ) {
        let changed = self.changed.of(partition);
        changed.wait_until(|| self.read(partition, &mut predicate)).await;
    }

    /// Waits until the local replicas have applied `frontier`.
    pub async fn wait_until_applied(&self, frontier: &Frontier) {
        let missing: Vec<(PartitionId, Dot)> = self.unapplied(frontier).iter().collect();
        for (partition, change) in missing {
            self.wait_until(partition, |view| view.vector.covers(&change))
                .await;
        }
    }

    /// Waits until `find` returns a value. Calls it again whenever a replica stops.
    pub async fn wait_for_stop<T>(&self, find: impl FnMut() -> Option<T>) -> T {
        self.replica_stopped.wait_for(find).await
    }

    /// Subscribes to every [`Self::update`] in `scope`.
    pub fn subscribe_to_views(&self, scope: PartitionScope) -> Subscription {
        self.changed.subscribe(scope)
    }

    /// Subscribes to changes of [`Coverage::as_of`] in `scope`.
    pub fn subscribe_to_coverage(&self, scope: PartitionScope) -> Subscription {
        self.coverage_changed.subscribe(scope)
    }

    /// Marks that a local commit is about to be assigned timestamps. Call this before assigning
    /// them, so that no closed timestamp is sent to other regions while the commit is in flight.
    pub fn mark_timestamps_pending(&self, partition: PartitionId) {
        self.lock(partition).has_pending_timestamps = true;
    }

    /// Marks that a partition is about to write to the store. This must be called before the write.
    /// The next state update clears the mark.
    pub fn mark_writing(&self, partition: PartitionId) {
        self.lock(partition).is_writing = true;
    }

    /// Records the timestamp of a durable local commit.
    pub fn record_local_timestamp(&self, timestamp: Hlc) {
        let before = self.max_local_timestamp.fetch_max(timestamp.0, Ordering::AcqRel);
        if before < timestamp.0 {
            self.local_timestamp_advanced.notify();
        }
    }

    /// Waits until a local commit with a timestamp of at least `timestamp` is durable. The caller
    /// must apply a timeout.
    pub async fn wait_for_local_timestamp(&self, timestamp: Hlc) {
        let is_reached = || timestamp <= self.max_local_timestamp();
        self.local_timestamp_advanced.wait_until(is_reached).await;
    }

    /// Returns the highest timestamp of any durable local commit.
    ///
    /// All timestamps issued from now on are greater, even after a restart. Commits already in
    /// flight may have lower ones.
    pub fn max_local_timestamp(&self) -> Hlc {
        Hlc(self.max_local_timestamp.load(Ordering::Acquire))
    }

    /// Notifies subscribers that a partition has appended to its log.
    pub fn notify_subscribers(&self, partition: PartitionId) {
        for subscriber in self.subscribers.read().iter() {
            subscriber(partition);
        }
    }

    /// Registers a subscriber permanently.
    pub fn subscribe(&self, subscriber: AppendCallback) {
        self.subscribers.write().push(subscriber);
    }

    pub fn ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..u16::try_from(self.views.len()).expect("at most 1024 partitions")).map(PartitionId)
    }

    /// Returns the version vectors of all partitions, omitting empty vectors.
    pub fn vectors(&self) -> Vec<(PartitionId, VersionVector)> {
        let all = self
            .ids()
            .map(|partition| (partition, self.read(partition, |view| view.vector.clone())));
        all.filter(|(_, vector)| !vector.is_empty()).collect()
    }

    /// Returns the number of changes in `vector` that a partition has not applied, or 0 if this
    /// node does not hold the partition.
    pub fn missing(&self, partition: PartitionId, vector: &VersionVector) -> u64 {
        self.read(partition, |view| {
            if view.is_elsewhere {
                0
            } else {
                vector.changes_beyond(&view.vector)
            }
        })
    }

    /// Returns whether `partition` exists and this node has not applied `change` to it.
    pub fn is_missing(&self, partition: PartitionId, change: &Dot) -> bool {
        let view = self.views.get(usize::from(partition.0));
        view.is_some_and(|view| !view.lock().vector.covers(change))
    }

    /// Returns the entries of `frontier` for which [`Self::is_missing`] holds.
    pub fn unapplied(&self, frontier: &Frontier) -> Frontier {
        frontier.filter(|partition, change| self.is_missing(partition, change))
    }

    /// Returns the tombstones in the partitions that this node holds.
    pub fn purge_backlog(&self) -> PurgeBacklog {
        let mut backlog = PurgeBacklog::default();
        for partition in self.ids() {
            self.read(partition, |view| {
                if view.tombstones.count > 0 && !view.is_elsewhere {
                    backlog.tombstones = backlog.tombstones.plus(view.tombstones);
                    backlog.blocked_by.extend(&view.purge_blocked_by);
                }
            });
        }
        backlog
    }

    pub fn log_bytes(&self) -> u64 {
        self.ids()
            .map(|partition| self.read(partition, |view| view.log_bytes))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::causality::CoverageReport;
    use atoll_core::model::ids::{Incarnation, ReplicaId};
    use atoll_core::model::time::Tick;

    use super::*;

    #[test]
    fn rebuilding_replica_resets_freshness() {
        let region: RegionId = "eu".parse().unwrap();
        let replica = ReplicaId {
            region,
            incarnation: Incarnation::FIRST,
        };
        let state_at = |seq| PartitionState {
            vector: [Dot { replica, seq }].into_iter().collect(),
            ..PartitionState::new(PartitionId(0))
        };
        let mut view = PartitionView::default();
        view.update(&state_at(5), view.digest_root);
        let report = CoverageReport {
            vector: view.vector.clone(),
            through: Some(Hlc(7)),
            after: Some(Tick::from_millis(9)),
        };
        view.coverage.on_report(region, report, &view.vector);
        let mut freshness_at = |seq| {
            view.update(&state_at(seq), view.digest_root);
            (view.applied_through(region), view.coverage.as_of(region))
        };
        assert_eq!(freshness_at(6), (Hlc(7), Some(Tick::from_millis(9))));
        assert_eq!(freshness_at(2), (Hlc::ZERO, None));
    }
}
