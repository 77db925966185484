//! Fetches referenced chunks that are missing on this node. They are discovered as new rows arrive,
//! and by scanning the reference index.
//!
//! In a multi-node region, the partition leader fetches from other regions and followers fetch from
//! the leader, so each chunk crosses the WAN once.
//! [`MissingChunks`](crate::model::missing_chunks::MissingChunks) schedules the fetches.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::time::{sleep, timeout};

use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::model::tick::Tick;
use crate::objects::Objects;
use crate::ports::chunks::ChunkError;
use crate::ports::clock::Clock as _;
use crate::storage::new_references::NewReferences;

/// Delay before retrying after a store error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Ratio of pause time to work time for background chunk fetching. Applies only while client
/// requests are in flight.
const THROTTLE_FACTOR: u32 = 3;
/// Maximum pause when throttling background chunk fetches. The pause is proportional to the
/// duration of a fetch, which on a slow link is already mostly idle time.
const THROTTLE_PAUSE_MAX: Duration = Duration::from_millis(50);
/// Maximum time that the background fetch task waits for new chunk references while no chunks are
/// missing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

impl Objects {
    /// Fetches missing chunks forever.
    pub(super) async fn pull(&self) {
        let context = self.context();
        // Force a full scan, because notifications consumed before a panic are not redelivered.
        context.chunks.new_references.request_rescan();
        loop {
            let writable = context
                .database
                .store
                .check_writable(limits::CHUNK_BYTES_MAX as u64);
            let due = context.chunks.backlog().next_due();
            let wait = match &writable {
                Ok(()) => due.map_or(IDLE_TIMEOUT, |due| due.duration_since(context.clock.tick())),
                Err(_) => RETRY_DELAY,
            };
            let new_references = timeout(wait, context.chunks.new_references.next()).await;
            if let Err(error) = self.pull_missing(new_references.ok(), writable.is_ok()).await {
                tracing::warn!(region = %context.identity.region, %error, "failed to scan for missing chunks; retrying");
                context.chunks.backlog().start_scan();
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Updates the set of missing chunks, and fetches them if the disk has space.
    async fn pull_missing(
        &self,
        new_references: Option<NewReferences>,
        is_writable: bool,
    ) -> Result<(), ChunkError> {
        let context = self.context();
        match new_references {
            None => {}
            Some(NewReferences::Unknown) => context.chunks.backlog().start_scan(),
            Some(NewReferences::Chunks(chunks)) => {
                let missing = context.chunks.missing(chunks).await?;
                let missing = missing.into_values().flatten();
                context.chunks.backlog().insert(missing, context.clock.tick());
            }
        }
        if is_writable {
            self.pull_due().await?;
        }
        let after = context.chunks.backlog().scan_cursor(context.clock.tick());
        if let Some(after) = after {
            let started_at = context.clock.tick();
            let found = context.chunks.missing_after(after).await?;
            let now = context.clock.tick();
            context.chunks.backlog().on_scan_page(found.ids, found.next, now);
            self.throttle(started_at).await;
        }
        Ok(())
    }

    /// Fetches the chunks whose next attempt is due.
    async fn pull_due(&self) -> Result<(), ChunkError> {
        let context = self.context();
        let due = context.chunks.backlog().due(context.clock.tick());
        if due.is_empty() {
            return Ok(());
        }
        let missing = context
            .chunks
            .missing(due.iter().map(|due| due.id).collect())
            .await?;
        let wanted: BTreeSet<ChunkId> = missing.values().flatten().copied().collect();
        let overdue = due.iter().filter(|due| due.is_overdue);
        let overdue: BTreeSet<ChunkId> = overdue.map(|due| due.id).collect();
        // Drop chunks that a read has already fetched or that are no longer referenced.
        for obsolete in due.iter().filter(|due| !wanted.contains(&due.id)) {
            context.chunks.backlog().remove(&obsolete.id);
        }
        let mut pulls = Vec::new();
        for (partition, chunks) in missing {
            let is_leader = context.groups.leads_group(partition);
            let (cross_region, intra_region): (Vec<_>, Vec<_>) = chunks
                .into_iter()
                .partition(|chunk| is_leader || overdue.contains(chunk));
            for (chunks, includes_other_regions) in [(cross_region, true), (intra_region, false)] {
                let batches = chunks.chunks(limits::PULL_CHUNKS_MAX);
                pulls.extend(batches.map(|chunks| {
                    self.pull_from_sources(partition, chunks.to_vec(), includes_other_regions)
                }));
            }
        }
        let pulls = stream::iter(pulls).buffer_unordered(limits::PULLS_MAX);
        pulls.collect::<Vec<()>>().await;
        Ok(())
    }

    /// Tries each source in turn until all the chunks have been fetched.
    async fn pull_from_sources(
        &self,
        partition: PartitionId,
        mut missing: Vec<ChunkId>,
        includes_other_regions: bool,
    ) {
        let context = self.context();
        for source in self.region.chunk_sources(partition, includes_other_regions) {
            let mut requested = std::mem::take(&mut missing);
            while !requested.is_empty() {
                let started_at = context.clock.tick();
                let chunks = match self.region.get_chunks(&source, &requested).await {
                    Ok(chunks) => chunks,
                    Err(error) => {
                        tracing::debug!(%partition, %error, "failed to fetch chunks from a node");
                        break;
                    }
                };
                let rest = requested.split_off(chunks.len());
                for (id, chunk) in requested.into_iter().zip(chunks) {
                    let Some(chunk) = chunk else {
                        missing.push(id);
                        continue;
                    };
                    let len = chunk.bytes().len();
                    match self.region.store_local_chunk(chunk).await {
                        Ok(_) => context.chunks.backlog().record_pull(&id, len),
                        Err(error) => {
                            tracing::warn!(region = %context.identity.region, %error, "failed to store a fetched chunk; retrying");
                            self.schedule_retry(&[id]);
                        }
                    }
                }
                requested = rest;
                self.throttle(started_at).await;
            }
            missing.extend(requested);
            if missing.is_empty() {
                return;
            }
        }
        self.schedule_retry(&missing);
    }

    /// Records a failed attempt, so that the chunks are retried later.
    fn schedule_retry(&self, chunks: &[ChunkId]) {
        let now = self.context().clock.tick();
        let mut missing = self.context().chunks.backlog();
        chunks.iter().for_each(|chunk| missing.record_failure(chunk, now));
    }

    /// Pauses in proportion to the time since `started_at`, if client requests are in flight.
    async fn throttle(&self, started_at: Tick) {
        let context = self.context();
        if context.admissions.in_flight() > 0 {
            let elapsed = context.clock.tick().duration_since(started_at);
            sleep((elapsed * THROTTLE_FACTOR).min(THROTTLE_PAUSE_MAX)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::node::test_cluster::TestCluster;

    #[tokio::test(start_paused = true)]
    async fn restart_rescans_all_references() {
        let node = TestCluster::single_node().start_isolated().await;
        sleep(Duration::from_secs(1)).await;
        let next_due = || node.context().chunks.backlog().next_due();
        assert_eq!(next_due(), None, "the initial scan has finished");
        assert!(Box::pin(node.objects.pull()).now_or_never().is_none());
        assert!(next_due().is_some());
    }
}
