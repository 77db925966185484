//! Looks at all chunks of this node from time to time: removes those that nobody needs any more, and finds those that are not any more what was
//! written.

use std::time::Duration;

use tokio::time::sleep;

use crate::model::hlc::WallTime;
use crate::model::object::ChunkId;
use crate::objects::Objects;
use crate::ports::chunks::ChunkError;
use crate::ports::clock::Clock as _;

/// Looks in the grace time: garbage goes two of them later at most. Each takes some microseconds for a chunk.
pub(crate) const GARBAGE_LOOKS: u32 = 8;
/// The first look is so long after a start at most: a node that never runs for hours must get rid of garbage, too.
const FIRST_LOOK: Duration = Duration::from_secs(300);
/// Bytes that are read again until others have the disk.
const SCRUBBED_BYTES: u64 = 8 * 1024 * 1024;
/// For so many times as long as it has read the scrub rests, so that it takes a sixteenth of the disk at most: a terabyte in some hours.
const REST: u32 = 15;

impl Objects {
    /// For ever.
    pub(super) async fn collect_garbage(&self) {
        let context = self.context();
        // By the steady time from here on: a clock that is set makes nothing older.
        let (now, begun) = (context.clock.now(), context.clock.tick());
        let interval = self.grace / GARBAGE_LOOKS;
        let mut pause = interval.min(FIRST_LOOK);
        loop {
            sleep(std::mem::replace(&mut pause, interval)).await;
            // What was proposed may still be agreed on, and refers to chunks that no row has needed meanwhile.
            if !context.groups.silence().without_majority.is_empty() {
                continue;
            }
            let region = context.identity.region;
            let now = now.plus(context.clock.tick().after(begun));
            match self.collect_once(now).await {
                Ok(0) => {}
                Ok(removed) => {
                    tracing::info!(%region, removed, "removed unreferenced chunks");
                }
                Err(error) => {
                    tracing::warn!(%region, %error, "failed to remove unreferenced chunks; retrying");
                }
            }
        }
    }

    /// Looks at all chunks once. Tells how many were removed.
    pub(crate) async fn collect_once(&self, now: WallTime) -> Result<u64, ChunkError> {
        let context = self.context();
        let (mut removed, mut after) = (0, None);
        loop {
            let begun = context.clock.tick();
            let (mut garbage, next) = context.chunks.garbage_after(after, self.grace, now).await?;
            if !garbage.is_empty() {
                let ids: Vec<ChunkId> = garbage.iter().map(|garbage| garbage.id).collect();
                let lacked = self.region.lacked_by_others(&ids).await;
                garbage.retain(|garbage| !lacked.contains(&garbage.id));
                removed += context.chunks.remove(garbage, self.grace).await?;
            }
            after = next;
            if after.is_none() {
                break;
            }
            // As long as it has worked: others get at least half.
            sleep(context.clock.tick().after(begun)).await;
        }
        while context.chunks.stored().compact().await? > 0 {}
        Ok(removed)
    }

    /// Reads all chunks again and again, each time in so long, or longer if there are many. What is damaged is got from others.
    pub(super) async fn scrub(&self, interval: Duration) {
        let context = self.context();
        let chunks = context.chunks.stored();
        let mut after = None;
        loop {
            let begun = context.clock.tick();
            match chunks.verify_some(after, SCRUBBED_BYTES).await {
                Ok(page) => {
                    after = page.next;
                    let damaged = page.ids.len();
                    if damaged > 0 {
                        tracing::error!(region = %context.identity.region, damaged, "found chunks corrupted by the disk or another process; fetching \
                             them from other nodes");
                        context.missing_chunks().damaged += damaged as u64;
                        context.new_references.note(page.ids);
                    }
                }
                Err(error) => {
                    tracing::warn!(region = %context.identity.region, %error, "failed to scrub chunks; retrying later");
                }
            }
            let portions = chunks.usage().bytes / SCRUBBED_BYTES + 1;
            let pause = interval / u32::try_from(portions).unwrap_or(u32::MAX);
            let took = context.clock.tick().after(begun);
            sleep(pause.max(took * REST)).await;
        }
    }
}
