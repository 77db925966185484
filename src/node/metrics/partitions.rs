//! Metrics of partitions, their Raft groups and the store.

use atoll_cluster::EngineState;
use atoll_cluster::health::ScrubState;
use atoll_cluster::health::overview::{NodeReachability, RegionOverview};
use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{GroupTable, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::model::replication::ResyncProgress;
use atoll_replication::maintenance::SearchIndexer;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_storage::RocksStore;
use parking_lot::Mutex;

use crate::metrics::page::{MetricsPage, label};

pub(super) fn render_repairs(
    page: &mut MetricsPage,
    resync_progress: &Mutex<ResyncProgress>,
    scrub: &ScrubState,
    partitions: &PartitionTable,
) {
    let resync = resync_progress.lock().clone();
    page.help("Partitions that need a resync because log shipping cannot bring them up to date")
        .gauge("partitions_incomplete", resync.missing);
    page.help("Rows received from other regions during resync")
        .counter("resync_rows", resync.rows);
    page.help("Bytes received from other regions during resync")
        .counter("resync_bytes", resync.bytes);
    let scrub = scrub.progress().clone();
    page.help("Rows checked for corruption by the scrubber")
        .counter("scrubbed_rows", scrub.rows);
    page.help("Digest leaves whose corrupt rows were repaired")
        .counter("repaired_leaves", scrub.repaired);
    let corrupt = scrub.corrupt.len() + partitions.differing_from_leaders().len();
    page.help("Partitions with corrupt rows that could not be repaired")
        .gauge("partitions_corrupt", corrupt);
}

pub(super) fn render_partitions(page: &mut MetricsPage, partitions: &PartitionTable, clock: &ClusterClock) {
    let mut writes = 0;
    let mut writes_max = 0;
    let mut messages = 0;
    let mut losing_versions = 0;
    let mut held = 0;
    let mut max_hlc = partitions.max_local_timestamp();
    for partition in partitions.ids() {
        let queue = partitions.queue(partition);
        writes += queue.writes();
        writes_max = writes_max.max(queue.writes());
        messages += queue.messages();
        partitions.read(partition, |view| {
            losing_versions += view.losing_versions_written;
            held += view.held_commits;
            max_hlc = view.timestamps.values().copied().fold(max_hlc, Ord::max);
        });
    }
    page.help("Writes queued across all partitions")
        .gauge("partition_waiting_writes", writes);
    page.help("Length of the longest partition write queue")
        .gauge("partition_waiting_writes_max", writes_max);
    page.help("Messages in the mailboxes of all partitions")
        .gauge("partition_waiting_messages", messages);
    page.help("Total entries written to the conflict log")
        .gauge("conflict_log_entries_written", losing_versions);
    page.help("Remote commits buffered until their dependencies arrive")
        .gauge("held_commits", held);
    page.help("Total size of the partition logs")
        .gauge("log_bytes", partitions.log_bytes());
    let now = clock.now().as_micros();
    let ahead = max_hlc.wall().as_micros().saturating_sub(now);
    page.help("Time by which the highest HLC timestamp is ahead of this node's clock")
        .gauge("hlc_ahead_seconds", ahead as f64 / 1e6);
    page.help("Time by which the removal of expired data is delayed because the clock is unconfirmed")
        .gauge("clock_uncertainty_seconds", clock.uncertainty().as_secs());
}

pub(super) fn render_purge(page: &mut MetricsPage, partitions: &PartitionTable, peers: &PeerRegions) {
    let backlog = partitions.purge_backlog();
    page.help("Tombstones that are waiting to be purged")
        .gauge("purge_waiting_rows", backlog.tombstones.count);
    page.help("Size of the tombstones that are waiting to be purged")
        .gauge("purge_waiting_bytes", backlog.tombstones.bytes);
    // A region that is being evicted blocks purging but is no longer a peer.
    let mut regions = backlog.blocked_by.clone();
    regions.extend(peers.iter().map(|peer| peer.region()));
    let blocked = regions.iter().map(|region| {
        let is_blocking = backlog.blocked_by.contains(region);
        (label("peer", region.as_str()), u8::from(is_blocking))
    });
    page.help("Whether the peer region blocks the purging of tombstones")
        .gauges("purge_blocked", blocked);
}

pub(super) fn render_search(page: &mut MetricsPage, handles: &EngineState) {
    let pending = SearchIndexer::pending(&handles.namespaces, &handles.groups, &handles.partitions);
    page.help("Search indexes that this node has yet to build or remove, one per bucket and partition")
        .gauge("search_indexes_pending", pending.len());
}

/// Renders only the highest quota utilization, because metrics must not reveal namespace names.
pub(super) fn render_quotas(page: &mut MetricsPage, namespaces: &NamespaceCatalog, quotas: &Quotas) {
    let limits = namespaces.quotas().into_iter();
    let ratios = limits.map(|(namespace, quota)| quota.used_ratio(quotas.in_region(&namespace)));
    page.help("Highest utilization of any record or byte quota, where 1 is the limit")
        .gauge("quota_used_ratio", ratios.fold(0.0, f64::max));
    let dropped = quotas.dropped().into_values();
    page.help("Bytes of dropped namespaces that remain on this node, including tombstones")
        .gauge(
            "dropped_bytes",
            dropped.fold(0.0, |total, usage| total + usage.footprint as f64),
        );
}

/// Renders metrics for the region's nodes and the placement of its partitions.
pub(super) fn render_groups(
    page: &mut MetricsPage,
    identity: &NodeIdentity,
    groups: &GroupTable,
    region: &RegionOverview,
) {
    let local = identity.node;
    let held = groups.held(identity.partitions.ids());
    page.help("Partitions with a replica on this node")
        .gauge("partitions_held", held.len());
    let led = region.nodes.iter().find(|node| node.node == local);
    page.help("Partitions that this node leads in its region")
        .gauge("partitions_led", led.map_or(0, |node| node.partitions_led));
    let leaderless = region.leaderless.iter().map(|group| group.partitions.len());
    page.help("Partitions with no leader known to this node")
        .gauge("partitions_leaderless", leaderless.sum::<usize>());
    let others = region.nodes.iter().filter(|node| node.node != local);
    let reachable = others.filter(|node| node.reach == NodeReachability::Up);
    page.help("Other nodes in the region that are reachable from this node")
        .gauge("nodes_reachable", reachable.count());
}

/// Renders Raft metrics, which are all zero in a single-node region.
pub(super) fn render_raft(page: &mut MetricsPage, handles: &EngineState) {
    let counts = &handles.groups.counts;
    let partitions = &handles.partitions;
    let is_replicated = !handles.groups.is_single_node();
    let groups = is_replicated.then(|| handles.groups.layout().groups().count());
    page.help("Raft groups in the region, according to this node")
        .gauge("groups", groups.unwrap_or(0));
    page.help("Times that this node split its Raft groups")
        .counter("group_splits", counts.splits.get());
    page.help("Committed Raft entries that this node dispatched to its partitions")
        .counter("group_entries", counts.entries.get());
    page.help("Partition proposals in the dispatched Raft entries")
        .counter("group_proposals", counts.proposals.get());
    let unapplied = partitions.ids().map(|id| partitions.queue(id).unapplied());
    page.help("Committed Raft entries waiting to be applied, summed over all partitions")
        .gauge("partition_unapplied_entries", unapplied.sum::<usize>());
    page.help("Raft elections won by this node; the sum over all nodes is the number of leader changes")
        .counter("elections_won", counts.elections_won.get());
    page.help("Restarts of Raft groups")
        .counter("group_restarts", counts.restarts.get());
    page.help("Partition snapshots sent to other nodes in the region")
        .counter("snapshots_sent", counts.snapshots_sent.get());
    page.help("Partition snapshots received from other nodes in the region")
        .counter("snapshots_received", counts.snapshots_received.get());
    page.help("Raft groups that `atoll node recover` rebuilt on this node")
        .counter("group_rebuilds", counts.rebuilds.get());
}

/// Renders storage engine metrics. They are omitted if the store is unavailable, and `status`
/// reports the cause.
pub(super) fn render_store(page: &mut MetricsPage, store: &RocksStore) {
    let Ok(stats) = store.engine_stats() else { return };
    page.help("Free bytes on the data volume, reduced if inodes are scarce")
        .gauge("disk_free_bytes", stats.free_bytes);
    page.help("Bytes in memtables")
        .gauge("storage_memtable_bytes", stats.memtable_bytes);
    page.help("Bytes in the block cache")
        .gauge("storage_block_cache_bytes", stats.block_cache_bytes);
    page.help("Bytes pending compaction")
        .gauge("storage_pending_compaction_bytes", stats.pending_compaction_bytes);
    page.help("1 while the storage engine has stopped writes")
        .gauge("storage_write_stopped", u8::from(stats.is_write_stopped));
    let stalls = [("delay", stats.write_delays), ("stop", stats.write_stops)];
    page.help("Write stalls in the storage engine").counters(
        "storage_stalls",
        stalls.map(|(kind, count)| (label("kind", kind), count)),
    );
}
