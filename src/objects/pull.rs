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

use crate::context::new_references::NewReferences;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::model::tick::Tick;
use crate::objects::Objects;
use crate::ports::chunks::ChunkError;
use crate::ports::clock::Clock as _;

/// Delay before retrying after a store error.
const TROUBLE: Duration = Duration::from_secs(1);
/// Ratio of pause time to work time while client requests are in flight.
const REST: u32 = 3;
/// Maximum throttling pause. On slow links, most of the measured work time is already spent
/// waiting.
const REST_MAX: Duration = Duration::from_millis(50);
/// Maximum wait for new references while no chunks are missing.
const IDLE: Duration = Duration::from_secs(3600);

impl Objects {
    /// Fetches missing chunks forever.
    pub(super) async fn pull(&self) {
        let context = self.context();
        // Force a full scan, because notifications consumed before a panic are not redelivered.
        context.new_references.note_unknown();
        loop {
            let room = context.store.check_writable(limits::CHUNK_BYTES_MAX as u64);
            let due = context.missing_chunks().next_due();
            let wait = match &room {
                Ok(()) => due.map_or(IDLE, |due| due.after(context.clock.tick())),
                Err(_) => TROUBLE,
            };
            let news = timeout(wait, context.new_references.next()).await;
            if let Err(error) = self.get_missing(news.ok(), room.is_ok()).await {
                tracing::warn!(region = %context.identity.region, %error, "failed to scan for missing chunks; retrying");
                context.missing_chunks().begin_search();
                sleep(TROUBLE).await;
            }
        }
    }

    /// Updates the set of missing chunks, and fetches them if the disk has space.
    async fn get_missing(&self, news: Option<NewReferences>, has_room: bool) -> Result<(), ChunkError> {
        let context = self.context();
        match news {
            None => {}
            Some(NewReferences::Unknown) => context.missing_chunks().begin_search(),
            Some(NewReferences::To(chunks)) => {
                let lacking = context.chunks.lacking(chunks).await?;
                let lacking = lacking.into_values().flatten();
                context.missing_chunks().note(lacking, context.clock.tick());
            }
        }
        if has_room {
            self.get_due().await?;
        }
        let after = context.missing_chunks().search_after(context.clock.tick());
        if let Some(after) = after {
            let begun = context.clock.tick();
            let found = context.chunks.missing_after(after).await?;
            let now = context.clock.tick();
            context.missing_chunks().searched(found.ids, found.next, now);
            self.give_way(begun).await;
        }
        Ok(())
    }

    /// Fetches the chunks whose next attempt is due.
    async fn get_due(&self) -> Result<(), ChunkError> {
        let context = self.context();
        let due = context.missing_chunks().due(context.clock.tick());
        if due.is_empty() {
            return Ok(());
        }
        let lacking = context
            .chunks
            .lacking(due.iter().map(|due| due.id).collect())
            .await?;
        let wanted: BTreeSet<ChunkId> = lacking.values().flatten().copied().collect();
        let overdue = due.iter().filter(|due| due.is_overdue);
        let overdue: BTreeSet<ChunkId> = overdue.map(|due| due.id).collect();
        // Drop chunks that a read has already fetched or that are no longer referenced.
        for gone in due.iter().filter(|due| !wanted.contains(&due.id)) {
            context.missing_chunks().forget(&gone.id);
        }
        let mut pulls = Vec::new();
        for (partition, chunks) in lacking {
            let is_leader = context.groups.decides(partition);
            let (abroad, inside): (Vec<_>, Vec<_>) = chunks
                .into_iter()
                .partition(|chunk| is_leader || overdue.contains(chunk));
            for (chunks, is_abroad) in [(abroad, true), (inside, false)] {
                let together = chunks.chunks(limits::PULL_CHUNKS_MAX);
                pulls.extend(together.map(|chunks| self.get_from_all(partition, chunks.to_vec(), is_abroad)));
            }
        }
        let pulls = stream::iter(pulls).buffer_unordered(limits::PULLS_MAX);
        pulls.collect::<Vec<()>>().await;
        Ok(())
    }

    /// Tries each source in turn until all the chunks have been fetched.
    async fn get_from_all(&self, partition: PartitionId, mut lacking: Vec<ChunkId>, is_abroad: bool) {
        let context = self.context();
        for source in self.region.chunk_sources(partition, is_abroad) {
            let mut asked = std::mem::take(&mut lacking);
            while !asked.is_empty() {
                let begun = context.clock.tick();
                let chunks = match self.region.get_chunks(&source, &asked).await {
                    Ok(chunks) => chunks,
                    Err(error) => {
                        tracing::debug!(%partition, %error, "failed to fetch chunks from a node");
                        break;
                    }
                };
                let rest = asked.split_off(chunks.len());
                for (id, chunk) in asked.into_iter().zip(chunks) {
                    let Some(chunk) = chunk else {
                        lacking.push(id);
                        continue;
                    };
                    let len = chunk.bytes().len();
                    match self.region.keep_chunk(chunk).await {
                        Ok(_) => context.missing_chunks().note_pulled(&id, len),
                        Err(error) => {
                            tracing::warn!(region = %context.identity.region, %error, "failed to store a fetched chunk; retrying");
                            self.give_up(&[id]);
                        }
                    }
                }
                asked = rest;
                self.give_way(begun).await;
            }
            lacking.extend(asked);
            if lacking.is_empty() {
                return;
            }
        }
        self.give_up(&lacking);
    }

    /// Records a failed attempt, so that the chunks are retried later.
    fn give_up(&self, chunks: &[ChunkId]) {
        let now = self.context().clock.tick();
        let mut missing = self.context().missing_chunks();
        chunks.iter().for_each(|chunk| missing.note_failure(chunk, now));
    }

    /// Pauses in proportion to the time since `begun`, if client requests are in flight.
    async fn give_way(&self, begun: Tick) {
        let context = self.context();
        if context.admissions.under_way() > 0 {
            let took = context.clock.tick().after(begun);
            sleep((took * REST).min(REST_MAX)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::FutureExt as _;

    use super::*;
    use crate::config::ClusterConfig;
    use crate::node::kit::{ports_on, start, surface};

    const REGIONS: &str = "
cluster = 'test'
partitions = 4
region = [{ id = 'us', node = [{ id = 'us-1', http = 'a:1', quic = 'a:2' }] }]
";

    #[tokio::test(start_paused = true)]
    async fn who_begins_anew_looks_through_all_references_again() {
        let cluster = ClusterConfig::parse("regions.toml", REGIONS).unwrap();
        let node = start(&cluster, "us-1", ports_on(&Arc::default()), surface()).await;
        sleep(Duration::from_secs(1)).await;
        let next_due = || node.context().missing_chunks().next_due();
        assert_eq!(next_due(), None, "the initial scan has finished");
        let objects = Objects::new(Arc::clone(node.region()), &cluster.objects);
        assert!(Box::pin(objects.pull()).now_or_never().is_none());
        assert!(next_due().is_some());
    }
}
