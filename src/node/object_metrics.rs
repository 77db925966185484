//! Metrics for object data.

use crate::model::lifecycle::ExpiredKind;
use crate::model::tick::Tick;
use crate::node::metrics_page::{Page, label};
use crate::storage::NodeChunks;
use crate::telemetry::counts::NodeCounters;

pub(super) fn render_objects(page: &mut Page, chunks: &NodeChunks, counters: &NodeCounters, now: Tick) {
    let stored = chunks.stored().usage();
    page.help("Object chunks stored on this node")
        .gauge("chunks_stored", stored.chunks);
    page.help("Total size of the chunks stored on this node")
        .gauge("chunks_bytes", stored.bytes);
    page.help("Disk space used by chunks, including removed chunks that are not yet reclaimed")
        .gauge("chunks_disk_bytes", stored.disk_bytes);
    page.help(
        "Unreferenced chunks removed before the end of the grace period because of a quota or an erasure",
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
    let expired = ExpiredKind::ALL.into_iter().zip(&counters.lifecycle_expirations);
    let expired = expired.map(|(kind, count)| (label("kind", kind.name()), count.get()));
    page.help("Expirations by bucket lifecycle rules, and cleanups of abandoned uploads")
        .counters("lifecycle_expirations", expired);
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
