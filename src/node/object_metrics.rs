//! Metrics for object data.

use crate::context::NodeContext;
use crate::model::lifecycle::Ended;
use crate::node::metrics_page::{Page, label};
use crate::ports::clock::Clock as _;

pub(super) fn show_objects(page: &mut Page, context: &NodeContext) {
    let stored = context.chunks.stored().usage();
    page.about("Object chunks stored on this node")
        .gauge("chunks_stored", stored.chunks);
    page.about("Total size of the chunks stored on this node")
        .gauge("chunks_bytes", stored.bytes);
    page.about("Disk space used by chunks, including removed chunks that are not yet reclaimed")
        .gauge("chunks_disk_bytes", stored.disk_bytes);
    page.about("Unreferenced chunks removed before the end of the grace period because of a quota")
        .counter("chunks_swept", context.sweeps.removed.get());
    let missing = context.missing_chunks();
    page.about("Estimated number of referenced chunks that are missing on this node")
        .gauge("chunks_missing", missing.expected());
    let longest_ms = missing.longest_ms(context.clock.tick());
    page.about("Longest time that any chunk has been missing; 0 if no chunk is missing")
        .gauge("chunks_missing_seconds", longest_ms as f64 / 1000.0);
    page.about("Missing chunks fetched from other nodes")
        .counter("chunks_pulled", missing.pulled);
    page.about("Bytes of missing chunks fetched from other nodes")
        .counter("chunks_pulled_bytes", missing.pulled_bytes);
    page.about("Chunk fetches for which no queried node had the chunk")
        .counter("chunks_pull_failures", missing.failures);
    page.about("Chunks found to be corrupt when read")
        .counter("chunks_damaged", missing.damaged);
    let ended = Ended::ALL.into_iter().zip(&context.ended);
    let ended = ended.map(|(what, count)| (label("what", what.name()), count.get()));
    page.about("Expirations by bucket lifecycle rules, and cleanups of abandoned uploads")
        .counters("lifecycle_ended", ended);
}
