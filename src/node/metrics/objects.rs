//! Metrics for object data.

use atoll_cluster::EngineState;
use atoll_core::model::cluster::TransferBacklog;
use atoll_core::model::objects::{
    DiskReport, ExpiredKind, QuarantineReport, Reclaimable, StorageTally, TierUsage, UnknownKind,
};
use atoll_core::model::time::Tick;
use atoll_runtime::telemetry::NodeCounters;
use atoll_storage::NodeChunks;

use crate::metrics::page::{MetricsPage, label};

pub(crate) fn render_objects(
    page: &mut MetricsPage,
    chunks: &NodeChunks,
    counters: &NodeCounters,
    now: Tick,
) {
    let stored = chunks.stored().usage();
    page.help("Object chunks stored on this node")
        .gauge("chunks_stored", stored.chunks);
    page.help("Total size of the chunks stored on this node")
        .gauge("chunks_bytes", stored.bytes);
    page.help("Disk space used by chunks, including removed chunks that are not yet reclaimed")
        .gauge("chunks_disk_bytes", stored.disk_bytes);
    page.help(
        "Unreferenced chunks removed before the end of the grace period because of a quota, an erasure or low space",
    )
    .counter("chunks_swept", chunks.sweeps.removed.get());
    let missing = chunks.backlog();
    page.help("Estimated number of referenced chunks that are missing on this node")
        .gauge("chunks_missing", missing.estimated_count());
    let longest_ms = missing.oldest_age_ms(now);
    page.help("Longest time that any chunk has been missing; 0 if no chunk is missing")
        .gauge("chunks_missing_seconds", longest_ms as f64 / 1000.0);
    page.help("Missing chunks fetched from other nodes")
        .counter("chunks_pulled", missing.pulled);
    page.help("Bytes of missing chunks fetched from other nodes")
        .counter("chunks_pulled_bytes", missing.pulled_bytes);
    page.help("Chunk fetches for which no queried node had the chunk")
        .counter("chunks_pull_failures", missing.failures);
    page.help("Chunks found to be corrupt when read")
        .counter("chunks_corrupt", missing.corrupt);
    let expired = ExpiredKind::ALL
        .into_iter()
        .zip(&counters.lifecycle_expirations)
        .map(|(kind, count)| (label("kind", kind.name()), count.get()));
    page.help("Expirations by bucket lifecycle rules, and cleanups of abandoned uploads")
        .counters("lifecycle_expirations", expired);
    page.help("Object versions whose storage class a lifecycle rule has changed")
        .counter("lifecycle_transitions", counters.lifecycle_transitions.get());
    page.help("Object versions and uploads read to schedule or apply lifecycle rules")
        .counter("lifecycle_reads", counters.lifecycle_reads.get());
    page.help("Object versions and delete markers copied by imports")
        .counter("import_copied_versions", counters.imported_versions.get());
    page.help("Bytes of object data copied by imports")
        .counter("import_copied_bytes", counters.imported_bytes.get());
    page.help("Failed attempts to import an object version or a bucket")
        .counter("import_failures", counters.import_failures.get());
    page.help("Reads of object data that were served from the source of an import")
        .counter("import_source_reads", counters.import_source_reads.get());
    let logs = &counters.access_logs;
    page.help("S3 access log records written to their target buckets")
        .counter("access_log_delivered_records", logs.delivered.get());
    let dropped = [
        ("buffer_full", &logs.overflowed),
        ("rejected", &logs.rejected),
        ("quota", &logs.over_quota),
        ("unavailable", &logs.expired),
    ];
    let dropped = dropped.map(|(reason, count)| (label("reason", reason), count.get()));
    page.help("S3 access log records that were dropped")
        .counters("access_log_dropped_records", dropped);
}

/// Renders the exposure of the partitions that this node leads.
pub(crate) fn render_exposure(page: &mut MetricsPage, engine: &EngineState) {
    let is_verified = engine.peers.unavailable(engine.identity.partitions).is_empty();
    let state = engine.chunks.exposure();
    let report = &state.report;
    let by_direction = |value: fn(TransferBacklog) -> f64| {
        [("outgoing", report.outgoing), ("incoming", report.incoming)]
            .map(|(name, backlog)| (label("direction", name), value(backlog)))
    };
    page.help(
        "Data that exists only in this region (outgoing), and object data that has yet to arrive (incoming)",
    )
    .gauges("exposure_bytes", by_direction(|backlog| backlog.bytes as f64));
    page.help("Time for which the oldest unreplicated data has been waiting")
        .gauges(
            "exposure_oldest_seconds",
            by_direction(|backlog| backlog.oldest_ms as f64 / 1000.0),
        );
    page.help("Rate at which unreplicated data was transferred in the last 15 seconds")
        .gauges(
            "exposure_transfer_bytes_per_second",
            by_direction(|backlog| backlog.bytes_per_second as f64),
        );
    page.help("Time to transfer the unreplicated data at the current rate; NaN if the transfer is stalled")
        .gauges(
            "exposure_catch_up_seconds",
            by_direction(|backlog| backlog.catch_up_ms().map_or(f64::NAN, |ms| ms as f64 / 1000.0)),
        );
    let measured = if is_verified { state.measured.len() } else { 0 };
    page.help("Partitions that this node's exposure metrics cover completely; 0 while another region is unavailable")
        .gauge("exposure_measured_partitions", measured as u64);
}

/// Renders this node's share of the region's totals. The sum over all nodes is the region's total.
pub(crate) fn render_packs(page: &mut MetricsPage, tally: &StorageTally, visits: [(&str, u64); 3]) {
    page.help("Replicas that the packer has examined, and packs that the other workers have examined")
        .counters(
            "pack_visits",
            visits.map(|(worker, count)| (label("worker", worker), count)),
        );
    let by_tier = |size: fn(TierUsage) -> u64| {
        tally
            .usage()
            .map(move |(tier, usage)| (label("tier", &tier), size(usage)))
    };
    page.help("Size of the object data for which this node is responsible, as clients wrote it")
        .gauges("storage_logical_bytes", by_tier(|usage| usage.logical));
    page.help("Space that this data takes, including redundancy and garbage")
        .gauges("storage_physical_bytes", by_tier(|usage| usage.physical));
    page.help("Object data that is waiting to be packed, or to be moved to another tier or pack")
        .gauge("storage_pending_bytes", tally.pending_bytes());
    page.help("Stripes with a missing, corrupt or unreachable shard")
        .gauge("stripes_degraded", tally.health.degraded);
    page.help("Stripes that are queued for repair or rebalancing")
        .gauge("stripes_queued", tally.health.queued);
    page.help("Unreadable packs with data that has not been recovered from another region")
        .gauge("packs_lost", tally.health.lost);
    page.help("Bytes of shards that this node has rebuilt or moved")
        .counter("shards_repaired_bytes", tally.repaired_bytes);
    page.help("Reads that reconstructed data from other shards")
        .counter("stripe_degraded_reads", tally.degraded_reads);
    page.help("1 if this node's last request to the cold store failed")
        .gauge("cold_store_failing", u8::from(tally.cold_error.is_some()));
}

pub(crate) fn render_quarantine(page: &mut MetricsPage, report: &QuarantineReport) {
    let kinds = || {
        UnknownKind::ALL
            .into_iter()
            .map(|kind| (label("kind", &kind.to_string()), report.amount(kind)))
    };
    page.help("Shards, cold objects, packs and chunks that are kept because they are unknown")
        .gauges(
            "storage_quarantined_items",
            kinds().map(|(kind, amount)| (kind, amount.count)),
        );
    page.help("Space that the quarantined data takes").gauges(
        "storage_quarantined_bytes",
        kinds().map(|(kind, amount)| (kind, amount.bytes)),
    );
    page.help("Packs and shards that were missing from the catalog, and that this node has adopted")
        .counter("storage_adoptions", report.adopted);
}

pub(crate) fn render_reclaimable(page: &mut MetricsPage, reclaimable: Reclaimable) {
    page.help("Space of deleted object data that is waiting for the end of its grace period")
        .gauge("storage_reclaimable_bytes", reclaimable.bytes);
    page.help("Estimated time until all reclaimable data is removed")
        .gauge("storage_reclaimable_wait_seconds", reclaimable.wait_seconds);
    page.help("Space of deleted object data in files that are rewritten only when space is low")
        .gauge("storage_fragmented_bytes", reclaimable.fragmented_bytes);
}

pub(crate) fn render_disks(page: &mut MetricsPage, disks: &[DiskReport]) {
    let by_disk = |value: fn(&DiskReport) -> u64| {
        disks
            .iter()
            .map(move |disk| (label("disk", &disk.path), value(disk)))
    };
    page.help("Size of the file system of a disk for object data")
        .gauges("object_disk_size_bytes", by_disk(|disk| disk.total_bytes));
    page.help("Free space on a disk for object data, reduced if inodes are scarce")
        .gauges(
            "object_disk_available_bytes",
            by_disk(|disk| disk.available_bytes),
        );
    page.help("1 if a disk for object data has failed or rejects writes")
        .gauges("object_disk_failed", by_disk(|disk| disk.error.is_some().into()));
}
