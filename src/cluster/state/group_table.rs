//! This node's view of the leader and local replica of each partition. Updated by the Raft groups
//! and read by links, requests and `status`.
//!
//! In a single-node region, the node always leads every partition and leadership is never updated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use atoll_core::model::consensus::{GroupId, Layout, SplitLevel, Term};
use atoll_core::model::ids::{NodeId, PartitionCount, PartitionId};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::time::Hlc;
use atoll_runtime::telemetry::GroupCounts;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::{Mutex, MutexGuard};

/// Exposes lease and failure detector state from the component that runs the Raft groups.
pub trait GroupLiveness: Send + Sync {
    /// Returns whether this node holds a partition's lease, which proves that it has been the
    /// leader without interruption.
    fn holds_lease(&self, partition: PartitionId) -> bool;

    /// Returns the nodes that are unreachable from this node, and the affected partitions.
    fn suspected_failures(&self) -> SuspectedFailures;

    /// Returns the partitions that have a reachable quorum only with the help of `nodes`.
    fn partitions_needing(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<PartitionId>;
}

/// Unreachable nodes and the partitions that have lost quorum as a result.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SuspectedFailures {
    /// Nodes suspected to have failed.
    pub suspected: BTreeSet<NodeId>,
    /// Partitions with too few reachable voters for a quorum.
    pub without_quorum: BTreeSet<PartitionId>,
}

/// This node's view of one partition's Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GroupView {
    /// The last known leader and its term.
    pub leader: Option<(NodeId, Term)>,
    /// Whether this node is the leader and has applied an entry from its own term, so that it can
    /// accept writes.
    pub is_serving: bool,
    /// Closed timestamp of a partition that this node leads. No later leader assigns a timestamp at
    /// or below it.
    pub closed_timestamp: Hlc,
    /// Whether the partition's actor has restarted and lost its leadership state. If this node is
    /// the leader, the actor must be notified of that again.
    pub has_restarted: bool,
}

/// The closed timestamp that this node may announce to other regions for the partitions it leads.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClosedTimestampScope {
    /// All timestamps assigned from now on are greater than this value.
    pub through: Hlc,
    /// Partitions that are excluded from the closed timestamp in `through`.
    pub except: BTreeSet<PartitionId>,
}

/// State of a local replica. The replica counts as "held", and can serve reads, if it is complete,
/// resynced, assigned to this node and not being dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ReplicaStatus {
    is_present: bool,
    /// Whether this region has received the data that already existed in other regions when this
    /// region started. Until then, even a complete replica must not be read.
    is_resynced: bool,
    is_dropping: bool,
    is_unassigned: bool,
}

/// Leadership and replica state of all partitions on a node.
pub struct GroupTable {
    local_node: NodeId,
    /// `None` in a single-node region.
    groups: Option<Mutex<Vec<GroupView>>>,
    /// Per-partition counter that is incremented whenever the local replica becomes available or
    /// unavailable for reads. An even value means that the replica is available.
    replica_generations: Vec<AtomicU64>,
    /// Per-partition replica state. The lock also serializes updates to `replica_generations`.
    replicas: Mutex<Vec<ReplicaStatus>>,
    changed: ChangeNotifier,
    count: PartitionCount,
    split_level: AtomicU8,
    /// Whether this node has been removed from its region.
    is_expelled: AtomicBool,
    is_revoked: AtomicBool,
    is_disk_stalled: AtomicBool,
    /// See [`Self::has_current_configurations`].
    has_current_configurations: AtomicBool,
    /// Source of lease and reachability information from the Raft groups. If unset, the table alone
    /// determines leadership.
    oracle: OnceLock<Box<dyn GroupLiveness>>,
    /// The other nodes whose data disks are full.
    full_nodes: Mutex<BTreeSet<NodeId>>,
    /// See [`Self::needs_full_node`].
    needing_full_nodes: Mutex<BTreeSet<PartitionId>>,
    /// Event counters for the groups.
    pub counts: GroupCounts,
}

impl GroupTable {
    /// Creates the table for a single-node region.
    pub fn single_node(local_node: NodeId, count: PartitionCount) -> Self {
        Self {
            groups: None,
            ..Self::new(local_node, count)
        }
    }

    /// Creates the table for a node in a multi-node region, with no known leaders.
    pub fn new(local_node: NodeId, count: PartitionCount) -> Self {
        let groups = count.ids().map(|_| GroupView::default()).collect();
        let present = ReplicaStatus {
            is_present: true,
            is_resynced: true,
            is_dropping: false,
            is_unassigned: false,
        };
        Self {
            local_node,
            groups: Some(Mutex::new(groups)),
            replica_generations: count.ids().map(|_| AtomicU64::new(0)).collect(),
            replicas: Mutex::new(count.ids().map(|_| present).collect()),
            changed: ChangeNotifier::default(),
            count,
            split_level: AtomicU8::new(0),
            is_expelled: AtomicBool::new(false),
            is_revoked: AtomicBool::new(false),
            is_disk_stalled: AtomicBool::new(false),
            has_current_configurations: AtomicBool::new(false),
            full_nodes: Mutex::default(),
            needing_full_nodes: Mutex::default(),
            oracle: OnceLock::new(),
            counts: GroupCounts::default(),
        }
    }

    /// Returns whether this node is the only node in its region.
    pub fn is_single_node(&self) -> bool {
        self.groups.is_none()
    }

    /// Returns whether this node has caught up with the region's Raft group since startup. Until
    /// then, its namespace configurations may be stale because it was offline or lost unsynced
    /// changes in a crash.
    pub fn has_current_configurations(&self) -> bool {
        self.is_single_node() || self.has_current_configurations.load(Ordering::Acquire)
    }

    /// Records that this node has caught up with the region's Raft group.
    pub fn mark_configurations_current(&self) {
        self.has_current_configurations.store(true, Ordering::Release);
    }

    fn lock(&self) -> Option<MutexGuard<'_, Vec<GroupView>>> {
        Some(self.groups.as_ref()?.lock())
    }

    /// Returns whether this node has a replica of the partition that can serve reads.
    pub fn holds(&self, partition: PartitionId) -> bool {
        self.replica_generation(partition).is_some()
    }

    /// Returns the generation of the replica, or `None` if it is not held.
    ///
    /// The generation changes when the replica is dropped, even if it is later restored. A read is
    /// valid only if the generation is the same before and after it.
    pub fn replica_generation(&self, partition: PartitionId) -> Option<u64> {
        let generation = match self.replica_generations.get(usize::from(partition.0)) {
            Some(generation) => generation.load(Ordering::Acquire),
            None => 0,
        };
        generation.is_multiple_of(2).then_some(generation)
    }

    /// Marks the replica's data as complete. Call this only after all data has arrived.
    pub fn mark_complete(&self, partition: PartitionId) {
        self.update_replica(partition, |replica| replica.is_present = true);
    }

    /// Marks the replica's data as incomplete. Call this before removing any data.
    pub fn mark_incomplete(&self, partition: PartitionId) {
        self.update_replica(partition, |replica| replica.is_present = false);
    }

    /// Sets whether this region has resynced the partition. A resynced partition has all data that
    /// already existed in other regions when this region started.
    pub fn set_resynced(&self, partition: PartitionId, is_resynced: bool) {
        self.update_replica(partition, |replica| replica.is_resynced = is_resynced);
    }

    /// Returns whether this region has resynced the partition (see [`Self::set_resynced`]).
    /// Defaults to `true` if this node has no replica to check.
    pub fn is_resynced(&self, partition: PartitionId) -> bool {
        self.replica(partition).is_none_or(|replica| replica.is_resynced)
    }

    /// Stops the replica from serving reads, because it is about to be dropped.
    pub fn start_dropping(&self, partition: PartitionId) {
        self.update_replica(partition, |replica| replica.is_dropping = true);
    }

    /// Reverses [`Self::start_dropping`].
    pub fn stop_dropping(&self, partition: PartitionId) {
        self.update_replica(partition, |replica| replica.is_dropping = false);
    }

    pub fn is_dropping(&self, partition: PartitionId) -> bool {
        self.replica(partition).is_some_and(|replica| replica.is_dropping)
    }

    /// Sets whether the partition is unassigned from this node, regardless of whether a replica is
    /// still present.
    pub fn set_unassigned(&self, partition: PartitionId, is_unassigned: bool) {
        self.update_replica(partition, |replica| replica.is_unassigned = is_unassigned);
    }

    /// Returns whether the local replica's data is complete, even if the replica cannot currently
    /// serve reads.
    pub fn has_replica(&self, partition: PartitionId) -> bool {
        self.replica(partition).is_none_or(|replica| replica.is_present)
    }

    fn replica(&self, partition: PartitionId) -> Option<ReplicaStatus> {
        let replicas = self.replicas.lock();
        replicas.get(usize::from(partition.0)).copied()
    }

    fn update_replica(&self, partition: PartitionId, change: impl FnOnce(&mut ReplicaStatus)) {
        let index = usize::from(partition.0);
        let mut replicas = self.replicas.lock();
        let (Some(replica), Some(generation)) =
            (replicas.get_mut(index), self.replica_generations.get(index))
        else {
            return;
        };
        let before = *replica;
        change(replica);
        let is_held =
            replica.is_present && replica.is_resynced && !replica.is_dropping && !replica.is_unassigned;
        if generation.load(Ordering::Acquire).is_multiple_of(2) != is_held {
            generation.fetch_add(1, Ordering::AcqRel);
        }
        if *replica != before {
            self.changed.notify();
        }
    }

    /// Returns the partitions in `all` that this node holds.
    pub fn held(&self, all: impl Iterator<Item = PartitionId>) -> PartitionSet {
        all.filter(|partition| self.holds(*partition)).collect()
    }

    /// Returns an error message if this node was removed from its region. A removed node must not
    /// serve requests because its data is no longer updated.
    pub fn expelled(&self) -> Option<String> {
        self.is_expelled.load(Ordering::Acquire).then(|| {
            format!(
                "{} was removed from its region: use another node. Stop the removed node, and \
                 move its data directory aside before adding it again",
                self.local_node
            )
        })
    }

    /// Sets whether this node has been removed from its region. See [`Self::expelled`].
    pub fn set_expelled(&self, is_expelled: bool) {
        self.is_expelled.store(is_expelled, Ordering::Release);
    }

    /// Returns an error message if this node must not serve clients, because it was removed or its
    /// peers have revoked its certificate.
    pub fn exclusion(&self) -> Option<String> {
        if !self.is_revoked.load(Ordering::Acquire) {
            return self.expelled();
        }
        Some(format!(
            "the certificate of this machine was revoked, usually because another machine has replaced \
             {}: use another node, and stop this one",
            self.local_node
        ))
    }

    pub fn set_revoked(&self, is_revoked: bool) {
        self.is_revoked.store(is_revoked, Ordering::Release);
    }

    /// Returns whether this node's data disk was stalled at the last health check.
    pub fn is_disk_stalled(&self) -> bool {
        self.is_disk_stalled.load(Ordering::Relaxed)
    }

    pub fn set_disk_stalled(&self, is_stalled: bool) {
        self.is_disk_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Returns the layout of this node's Raft groups. Not meaningful in a single-node region.
    pub fn layout(&self) -> Layout {
        Layout::new(self.count, SplitLevel(self.split_level.load(Ordering::Acquire)))
    }

    /// Publishes the layout at startup or after a split.
    pub fn set_layout(&self, layout: Layout) {
        self.split_level.store(layout.level().0, Ordering::Release);
    }

    /// Returns this node's view of a partition's group.
    pub fn view(&self, partition: PartitionId) -> GroupView {
        let single_node = GroupView {
            leader: Some((self.local_node, Term(0))),
            // A single node cannot serve a partition that it does not hold yet.
            is_serving: self.holds(partition),
            ..GroupView::default()
        };
        self.lock()
            .map_or(single_node, |groups| groups[usize::from(partition.0)])
    }

    /// Returns whether this node leads a partition and accepts its writes.
    pub fn leads(&self, partition: PartitionId) -> bool {
        self.view(partition).is_serving && self.is_resynced(partition)
    }

    /// Returns whether this node leads a partition's group, even if the partition still needs a
    /// resync.
    pub fn leads_group(&self, partition: PartitionId) -> bool {
        self.is_single_node() || self.view(partition).is_serving
    }

    /// Returns whether this node leads a partition under a valid lease. If so, no other node can
    /// have become leader, and the local replica includes every acknowledged write. To validate a
    /// read, call this after reading the data.
    pub fn leads_by_lease(&self, partition: PartitionId) -> bool {
        self.leads(partition) && self.holds_lease(partition)
    }

    /// Like [`Self::leads_group`], but also requires a valid lease.
    pub fn leads_group_by_lease(&self, partition: PartitionId) -> bool {
        self.leads_group(partition) && self.holds_lease(partition)
    }

    fn holds_lease(&self, partition: PartitionId) -> bool {
        self.oracle
            .get()
            .is_none_or(|oracle| oracle.holds_lease(partition))
    }

    /// Installs the source of lease and reachability information. Later calls are ignored.
    pub fn set_oracle(&self, oracle: Box<dyn GroupLiveness>) {
        let _ = self.oracle.set(oracle);
    }

    /// Returns the partitions that have no reachable quorum without `nodes`, or `None` if no Raft
    /// groups are running.
    pub fn partitions_needing(&self, nodes: &BTreeSet<NodeId>) -> Option<BTreeSet<PartitionId>> {
        Some(self.oracle.get()?.partitions_needing(nodes))
    }

    /// Records the other nodes whose data disks are full.
    pub(crate) fn set_full_nodes(&self, nodes: &BTreeSet<NodeId>) {
        let oracle = self.oracle.get().filter(|_| !nodes.is_empty());
        let partitions = oracle.map(|oracle| oracle.partitions_needing(nodes));
        *self.needing_full_nodes.lock() = partitions.unwrap_or_default();
        self.full_nodes.lock().clone_from(nodes);
    }

    /// Returns whether another node has recently reported that its data disk is full.
    pub fn is_full_node(&self, node: NodeId) -> bool {
        self.full_nodes.lock().contains(&node)
    }

    /// Returns whether every reachable quorum of a partition includes a node with a full data disk.
    pub fn needs_full_node(&self, partition: PartitionId) -> bool {
        self.needing_full_nodes.lock().contains(&partition)
    }

    /// Returns the unreachable nodes of the region. The result is empty if no Raft groups are
    /// running.
    pub fn unreachable_nodes(&self) -> SuspectedFailures {
        self.oracle
            .get()
            .map(|oracle| oracle.suspected_failures())
            .unwrap_or_default()
    }

    /// Returns the last known leader of a partition.
    pub fn leader(&self, partition: PartitionId) -> Option<NodeId> {
        self.view(partition).leader.map(|(node, _)| node)
    }

    /// Returns the partitions for which this node accepts writes, with their terms. Empty in a
    /// single-node region.
    pub fn led(&self) -> BTreeMap<PartitionId, Term> {
        let Some(groups) = self.lock() else {
            return BTreeMap::new();
        };
        let led = (0..).map(PartitionId).zip(groups.iter());
        led.filter(|(partition, group)| group.is_serving && self.is_resynced(*partition))
            .filter_map(|(partition, group)| group.leader.map(|(_, term)| (partition, term)))
            .collect()
    }

    /// Returns the closed timestamp to announce to other regions. The result never exceeds
    /// `target`, the timestamp that this node has closed locally.
    pub fn closed_timestamp(&self, target: Hlc) -> ClosedTimestampScope {
        let Some(groups) = self.lock() else {
            return ClosedTimestampScope {
                through: target,
                except: BTreeSet::new(),
            };
        };
        let led: Vec<(PartitionId, Hlc)> = (0..)
            .map(PartitionId)
            .zip(groups.iter())
            .filter(|(partition, group)| group.is_serving && self.is_resynced(*partition))
            .map(|(partition, group)| (partition, group.closed_timestamp.min(target)))
            .collect();
        let through = led.iter().map(|(_, closed)| *closed).max().unwrap_or_default();
        let except = led.iter().filter(|(_, closed)| *closed < through);
        ClosedTimestampScope {
            through,
            except: except.map(|(partition, _)| *partition).collect(),
        }
    }

    /// Records that a partition's actor failed and lost its leadership state. Does nothing in a
    /// single-node region.
    pub fn on_actor_failure(&self, partition: PartitionId) {
        if !self.is_single_node() {
            self.update(partition, |group| {
                group.is_serving = false;
                group.has_restarted = false;
            });
        }
    }

    /// Records that a failed actor has restarted, so that it is notified again if this node is the
    /// leader. Does nothing in a single-node region.
    pub fn on_actor_restart(&self, partition: PartitionId) {
        if !self.is_single_node() {
            self.update(partition, |group| {
                group.is_serving = false;
                group.has_restarted = true;
            });
        }
    }

    /// Returns the partitions whose actors have restarted since the last call.
    pub fn take_restarted(&self) -> Vec<PartitionId> {
        let Some(mut views) = self.lock() else {
            return Vec::new();
        };
        self.count
            .ids()
            .zip(views.iter_mut())
            .filter_map(|(partition, view)| std::mem::take(&mut view.has_restarted).then_some(partition))
            .collect()
    }

    /// Updates the view of a partition, and wakes waiters if its leader or serving state changed.
    ///
    /// # Panics
    /// Panics in a single-node region.
    pub fn update(&self, partition: PartitionId, change: impl FnMut(&mut GroupView)) {
        self.update_all(GroupId::single(partition), change);
    }

    /// Like [`Self::update`], but atomically updates every partition of `group`.
    pub fn update_all(&self, group: GroupId, mut change: impl FnMut(&mut GroupView)) {
        let mut groups = self.lock().expect("a single-node region has no groups");
        let mut is_changed = false;
        for partition in group.partitions() {
            let view = &mut groups[usize::from(partition.0)];
            let before = (view.leader, view.is_serving);
            change(view);
            is_changed |= before != (view.leader, view.is_serving);
        }
        drop(groups);
        if is_changed {
            self.changed.notify();
        }
    }

    /// Subscribes to changes of the leaders, of the status of the local replicas, and of the region
    /// from which they resync.
    pub fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }

    /// Wakes the requests that wait for a resync, which may now be able to use its source region.
    pub fn on_resync_planned(&self) {
        self.changed.notify();
    }

    /// Waits until `found` returns `Some` for the partition's group. The caller sets the timeout.
    pub async fn wait_until<T>(&self, partition: PartitionId, found: impl Fn(&GroupView) -> Option<T>) -> T {
        self.changed.wait_for(move || found(&self.view(partition))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> GroupTable {
        GroupTable::new("n1".parse().unwrap(), PartitionCount::new(4).unwrap())
    }

    fn lead(table: &GroupTable, partition: u16, closed_timestamp: u64) {
        table.update(PartitionId(partition), |group| {
            *group = GroupView {
                leader: Some(("n1".parse().unwrap(), Term(2))),
                is_serving: true,
                closed_timestamp: Hlc(closed_timestamp),
                ..GroupView::default()
            };
        });
    }

    #[test]
    fn single_node_leads_all_partitions_and_closes_any_timestamp() {
        let table = GroupTable::single_node("n1".parse().unwrap(), PartitionCount::new(4).unwrap());
        assert!(table.leads(PartitionId(2)) && table.is_single_node());
        let closed = table.closed_timestamp(Hlc(7));
        assert_eq!((closed.through, closed.except.len()), (Hlc(7), 0));
    }

    #[test]
    fn reacquired_replica_has_new_generation() {
        let single_node = GroupTable::single_node("n1".parse().unwrap(), PartitionCount::new(4).unwrap());
        single_node.mark_incomplete(PartitionId(1));
        assert!(
            !single_node.holds(PartitionId(1))
                && !single_node.leads(PartitionId(1))
                && single_node.leads(PartitionId(2))
        );
        let table = table();
        let before = table.replica_generation(PartitionId(1));
        table.mark_complete(PartitionId(1));
        assert!(before.is_some() && table.replica_generation(PartitionId(1)) == before);
        table.mark_incomplete(PartitionId(1));
        table.mark_incomplete(PartitionId(1));
        assert!(!table.holds(PartitionId(1)) && table.holds(PartitionId(0)));
        assert_eq!(table.held((0..4).map(PartitionId)).len(), 3);
        table.mark_complete(PartitionId(1));
        assert!(table.holds(PartitionId(1)) && table.replica_generation(PartitionId(1)) != before);
    }

    #[test]
    fn dropping_or_unassigned_replica_is_not_held() {
        let table = table();
        table.set_unassigned(PartitionId(1), true);
        assert!(!table.holds(PartitionId(1)) && table.has_replica(PartitionId(1)));
        table.set_unassigned(PartitionId(1), false);
        assert!(table.holds(PartitionId(1)));
        table.start_dropping(PartitionId(1));
        table.mark_complete(PartitionId(1));
        assert!(!table.holds(PartitionId(1)));
        table.mark_incomplete(PartitionId(1));
        table.stop_dropping(PartitionId(1));
        assert!(!table.holds(PartitionId(1)));
        table.mark_complete(PartitionId(1));
        assert!(table.holds(PartitionId(1)));
    }

    #[test]
    fn closed_timestamp_is_limited_to_majority_stored_value() {
        let table = table();
        assert_eq!(table.closed_timestamp(Hlc(9)), ClosedTimestampScope::default());
        lead(&table, 0, 5);
        lead(&table, 2, 8);
        let except = BTreeSet::from([PartitionId(0)]);
        let through = Hlc(8);
        assert_eq!(
            table.closed_timestamp(Hlc(9)),
            ClosedTimestampScope { through, except }
        );
        // The result is capped at the target, which both groups have stored.
        let target = Hlc(4);
        let all = ClosedTimestampScope {
            through: target,
            except: BTreeSet::new(),
        };
        assert_eq!(table.closed_timestamp(target), all);
    }
}
