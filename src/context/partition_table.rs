//! What partitions show to others without being asked: vectors, digests, where their logs end. Written by each
//! partition after its entry is durable, read by shippers, heartbeats, `status` and metrics.
//!
//! Locks are held for copies only, never over an await.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::sync::Notify;

use crate::context::partition_queue::PartitionQueue;
use crate::model::coverage::Coverage;
use crate::model::digest::DigestSum;
use crate::model::hlc::Hlc;
use crate::model::ids::{LogIndex, PartitionCount, PartitionId, RegionId};
use crate::model::partition::PartitionState;
use crate::model::raft::RaftIndex;
use crate::model::replication::inbox::Missing;
use crate::model::session::SessionToken;
use crate::model::vector::VersionVector;

/// One partition, as of its last durable entry.
#[derive(Debug, Clone, Default)]
pub struct PartitionView {
    pub vector: VersionVector,
    /// The highest stamp applied of each region.
    pub stamps: BTreeMap<RegionId, Hlc>,
    /// What the other regions have said of it.
    pub coverage: Coverage,
    /// A local commit is on its way to the disk, and has or will have stamps that nobody knows of yet; or entries that were agreed on wait
    /// for the rows, which may hold such a commit. Nothing is promised to other regions meanwhile.
    pub has_unknown_stamps: bool,
    /// An entry is on its way into the store: what it changes may show in reads before it shows here.
    pub is_writing: bool,
    pub digest_root: DigestSum,
    pub applied_index: LogIndex,
    /// The first log entry that is kept.
    pub first_index: LogIndex,
    pub log_bytes: u64,
    /// Entries that it has ever put into the ledger.
    pub losers_written: u64,
    /// Remote commits that wait for others.
    pub held_commits: usize,
    /// Changes that it lacks and that no other region could be got to give, if so.
    pub missing: Option<Missing>,
    /// Why it no longer works, if so.
    pub stopped: Option<String>,
    /// Why it refuses writes for now, if so.
    pub write_trouble: Option<String>,
    /// The last entry of its group that is in the rows; zero in a region of one node.
    pub raft_applied: RaftIndex,
    /// Its rows were not those of the node that leads it when an entry was applied last.
    pub differs_from_leader: bool,
    /// Other nodes of the region have it, and this one has no copy or not all of one yet.
    pub is_elsewhere: bool,
    /// Regions that reported changes of the current incarnation which this region never made. They
    /// discard new changes with those sequence numbers as duplicates, so their acknowledgments do
    /// not count until the node restarts.
    pub forked_from: BTreeSet<RegionId>,
}

impl PartitionView {
    pub fn update(&mut self, state: &PartitionState, digest_root: DigestSum) {
        // The copy was given up, or is built anew: what held of the old one would make old rows look fresh.
        if !state.vector.covers_all(&self.vector) {
            self.coverage = Coverage::default();
        }
        self.vector.clone_from(&state.vector);
        self.stamps.clone_from(&state.stamps);
        self.coverage.advance(&self.vector);
        self.has_unknown_stamps = false;
        self.is_writing = false;
        self.digest_root = digest_root;
        self.applied_index = state.applied_index;
        self.first_index = state.first_index;
        self.log_bytes = state.log_bytes;
        self.losers_written = state.losers_written;
    }

    /// Everything of a region with a stamp up to this one was applied. Of the own region everything always is.
    pub fn through(&self, region: RegionId) -> Hlc {
        let applied = self.stamps.get(&region).copied().unwrap_or_default();
        applied.max(self.coverage.through(region))
    }

    /// Whether everything that a client has seen was applied.
    pub fn covers(&self, token: &SessionToken, own: RegionId) -> bool {
        // `<=`: the stamp itself was applied.
        token
            .iter()
            .all(|(region, stamp)| region == own || stamp <= self.through(region))
    }
}

/// Called when a partition has appended something; must only send a message.
pub type Subscriber = Box<dyn Fn(PartitionId) + Send + Sync>;

pub struct PartitionTable {
    views: Vec<Mutex<PartitionView>>,
    /// By partition: its view has changed.
    changed: Vec<Notify>,
    /// By partition: what waits for it.
    queues: Vec<Arc<PartitionQueue>>,
    /// The highest stamp of an own commit that is durable.
    own_through: AtomicU64,
    /// That has grown.
    own_stamped: Notify,
    subscribers: RwLock<Vec<Subscriber>>,
}

impl PartitionTable {
    pub fn new(count: PartitionCount) -> Self {
        let views = count
            .ids()
            .map(|_| Mutex::new(PartitionView::default()))
            .collect();
        let changed = count.ids().map(|_| Notify::new()).collect();
        let queues = count.ids().map(|_| Arc::default()).collect();
        Self {
            views,
            changed,
            queues,
            own_through: AtomicU64::new(0),
            own_stamped: Notify::new(),
            subscribers: RwLock::new(Vec::new()),
        }
    }

    fn lock(&self, partition: PartitionId) -> MutexGuard<'_, PartitionView> {
        self.views[usize::from(partition.0)].lock()
    }

    /// A copy of one partition's view.
    pub fn view(&self, partition: PartitionId) -> PartitionView {
        self.lock(partition).clone()
    }

    /// Reads from one partition's view.
    pub fn read<T>(&self, partition: PartitionId, read: impl FnOnce(&PartitionView) -> T) -> T {
        read(&self.lock(partition))
    }

    /// How much waits for a partition.
    pub fn queue(&self, partition: PartitionId) -> &Arc<PartitionQueue> {
        &self.queues[usize::from(partition.0)]
    }

    /// Changes one partition's view.
    pub fn update(&self, partition: PartitionId, change: impl FnOnce(&mut PartitionView)) {
        change(&mut self.lock(partition));
        self.changed[usize::from(partition.0)].notify_waiters();
    }

    /// The partitions that do not have the rows of the nodes that lead them in this region.
    pub fn differing_from_leaders(&self) -> Vec<PartitionId> {
        let differs = |partition: &PartitionId| self.read(*partition, |view| view.differs_from_leader);
        self.ids().filter(differs).collect()
    }

    /// Waits until a partition's view is as wanted; the caller bounds the time.
    pub async fn wait_until(&self, partition: PartitionId, mut holds: impl FnMut(&PartitionView) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed[usize::from(partition.0)].notified());
            // Before the look: a change after it is not missed.
            changed.as_mut().enable();
            if self.read(partition, &mut holds) {
                return;
            }
            changed.await;
        }
    }

    /// A local commit is about to take stamps. To be called before it does: what is promised to other regions rests on
    /// it.
    pub fn begin_stamping(&self, partition: PartitionId) {
        self.lock(partition).has_unknown_stamps = true;
    }

    /// A partition is about to change the store. To be called before it does; the next update ends it.
    pub fn begin_writing(&self, partition: PartitionId) {
        self.lock(partition).is_writing = true;
    }

    /// An own commit with this stamp is durable.
    pub fn note_own_stamp(&self, stamp: Hlc) {
        let before = self.own_through.fetch_max(stamp.0, Ordering::AcqRel);
        if before < stamp.0 {
            self.own_stamped.notify_waiters();
        }
    }

    /// Waits until an own commit with this stamp or a higher one is durable; the caller bounds the time.
    pub async fn wait_for_own_stamp(&self, stamp: Hlc) {
        loop {
            let mut grown = std::pin::pin!(self.own_stamped.notified());
            // Before the look: a stamp after it is not missed.
            grown.as_mut().enable();
            if stamp <= self.own_through() {
                return;
            }
            grown.await;
        }
    }

    /// The highest stamp of an own commit that is durable. Whatever takes a stamp from now on gets a greater one, also
    /// after a restart; commits that were on their way already may have lower ones.
    pub fn own_through(&self) -> Hlc {
        Hlc(self.own_through.load(Ordering::Acquire))
    }

    /// Tells the subscribers that a partition has appended something.
    pub fn announce(&self, partition: PartitionId) {
        for subscriber in self.subscribers.read().iter() {
            subscriber(partition);
        }
    }

    /// Registers a subscriber for good.
    pub fn subscribe(&self, subscriber: Subscriber) {
        self.subscribers.write().push(subscriber);
    }

    pub fn ids(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..u16::try_from(self.views.len()).expect("at most 1024 partitions")).map(PartitionId)
    }

    /// The vectors of all partitions that have applied something.
    pub fn vectors(&self) -> Vec<(PartitionId, VersionVector)> {
        let all = self
            .ids()
            .map(|partition| (partition, self.read(partition, |view| view.vector.clone())));
        all.filter(|(_, vector)| !vector.is_empty()).collect()
    }

    /// How many changes of `vector` a partition has not applied; none where other nodes of the region have it.
    pub fn missing(&self, partition: PartitionId, vector: &VersionVector) -> u64 {
        self.read(partition, |view| match view.is_elsewhere {
            true => 0,
            false => vector.changes_beyond(&view.vector),
        })
    }

    pub fn log_bytes(&self) -> u64 {
        self.ids()
            .map(|partition| self.read(partition, |view| view.log_bytes))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::coverage::Said;
    use crate::model::ids::{Incarnation, ReplicaId};
    use crate::model::tick::Tick;
    use crate::model::vector::Dot;

    #[test]
    fn a_copy_that_is_built_anew_is_not_as_fresh_as_the_old_one() {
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
        let said = Said {
            vector: view.vector.clone(),
            through: Some(Hlc(7)),
            after: Some(Tick::from_millis(9)),
        };
        view.coverage.hear(region, said, &view.vector);
        let mut freshness_at = |seq| {
            view.update(&state_at(seq), view.digest_root);
            (view.through(region), view.coverage.as_of(region))
        };
        assert_eq!(freshness_at(6), (Hlc(7), Some(Tick::from_millis(9))));
        assert_eq!(freshness_at(2), (Hlc::ZERO, None));
    }
}
