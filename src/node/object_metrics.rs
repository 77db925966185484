//! The metrics of the bytes of objects.

use crate::context::NodeContext;
use crate::model::lifecycle::Ended;
use crate::node::metrics_page::{Page, label};
use crate::ports::clock::Clock as _;

pub(super) fn show_objects(page: &mut Page, context: &NodeContext) {
    let stored = context.chunks.stored().usage();
    page.about("Chunks of objects on the disk of this node")
        .gauge("chunks_stored", stored.chunks);
    page.about("Bytes of these chunks")
        .gauge("chunks_bytes", stored.bytes);
    page.about("What they take on the disk, with what was removed and is still there")
        .gauge("chunks_disk_bytes", stored.disk_bytes);
    page.about("Unreferenced chunks removed before the end of the grace period because of a quota")
        .counter("chunks_swept", context.sweeps.removed.get());
    let missing = context.missing_chunks();
    page.about("About how many chunks this node lacks that its rows need")
        .gauge("chunks_missing", missing.expected());
    let longest_ms = missing.longest_ms(context.clock.tick());
    page.about("How long the one is missing that is missing for longest; 0 when none is")
        .gauge("chunks_missing_seconds", longest_ms as f64 / 1000.0);
    page.about("Chunks that other nodes have given, since they were missing here")
        .counter("chunks_pulled", missing.pulled);
    page.about("The same in bytes")
        .counter("chunks_pulled_bytes", missing.pulled_bytes);
    page.about("Times that nobody who was asked had a chunk")
        .counter("chunks_pull_failures", missing.failures);
    page.about("Chunks that were not any more what had been written when they were read")
        .counter("chunks_damaged", missing.damaged);
    let ended = Ended::ALL.into_iter().zip(&context.ended);
    let ended = ended.map(|(what, count)| (label("what", what.name()), count.get()));
    page.about("What the lifecycle rules of buckets have ended, and uploads that nobody has finished")
        .counters("lifecycle_ended", ended);
}
