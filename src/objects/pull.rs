//! Fetches referenced chunks that are missing on this node. They are discovered as new rows arrive,
//! and by scanning the reference index.
//!
//! In a multi-node region, the partition leader fetches from other regions and followers fetch from
//! the leader, so each chunk crosses the WAN once.
//! [`MissingChunks`](crate::model::missing_chunks::MissingChunks) schedules the fetches.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::admission::Admissions;
use crate::coordinator::chunk_replicator::ChunkReplicator;
use crate::coordinator::local_chunks::LocalChunks;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::objects::failure::chunk_failure;
use crate::ports::chunks::ChunkError;
use crate::ports::clock::{Clock as _, ClusterClock};
use crate::ports::store::Store;
use crate::storage::NodeChunks;
use crate::storage::new_references::NewReferences;
use crate::supervision::{Activity, Backoff, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker};
use crate::topology::group_table::GroupTable;

/// Delay before retrying after a store error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Throttles background fetches while client requests are in flight. The pause is limited, because
/// a fetch over a slow link is already mostly idle time.
const THROTTLE: Throttle = Throttle::new(3).at_most(Duration::from_millis(50));
/// Maximum time that the background fetch task waits for new chunk references while no chunks are
/// missing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A chunk that was fetched but could not be stored. The chunk stays in the backlog, so the failure
/// requires no rescan.
struct FailedPut {
    id: ChunkId,
    error: ChunkError,
}

/// The supervised instance of a [`ChunkPuller`].
struct PullWorker {
    puller: Arc<ChunkPuller>,
    /// References that were received since the previous run.
    new_references: Option<NewReferences>,
    /// Scan cursor at the last error, until the restarted scan has passed that cursor.
    failed_at: Option<ChunkId>,
    /// The last chunk that could not be stored, until that chunk leaves the backlog.
    unstored: Option<ChunkId>,
}

impl Worker for PullWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let (puller, new_references) = (&self.puller, self.new_references.take());
        let is_writable = puller
            .store
            .check_writable(limits::CHUNK_BYTES_MAX as u64)
            .is_ok();
        let pulled = puller.pull_missing(new_references, is_writable).await;
        let mut backlog = puller.chunks.backlog();
        let cursor = backlog.scan_cursor(puller.clock.tick()).flatten();
        match pulled {
            Ok(None) => {}
            Ok(Some(FailedPut { id, error })) => {
                self.unstored = Some(id);
                return Err(chunk_failure(error));
            }
            Err(error) => {
                self.failed_at = cursor;
                backlog.start_scan();
                return Err(chunk_failure(error));
            }
        }
        self.unstored.take_if(|id| !backlog.contains(id));
        self.failed_at
            .take_if(|at| cursor.is_none_or(|cursor| cursor > *at));
        activity.set_retry_pending(self.failed_at.is_some() || self.unstored.is_some());
        activity.set_progress(backlog.pulled, Some(backlog.pulled + backlog.estimated_count()));
        Ok(match backlog.next_due() {
            _ if !is_writable => Next::After(RETRY_DELAY),
            Some(due) => Next::After(due.duration_since(puller.clock.tick())),
            None => Next::Scheduled,
        })
    }

    async fn notified(&mut self) {
        self.new_references = Some(self.puller.chunks.new_references.next().await);
    }
}

/// Fetches missing chunks in the background.
pub(crate) struct ChunkPuller {
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) chunks: Arc<NodeChunks>,
    pub(crate) local_chunks: Arc<LocalChunks>,
    pub(crate) replicator: Arc<ChunkReplicator>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) admissions: Arc<Admissions>,
}

impl ChunkPuller {
    pub(crate) fn start(self, supervisor: &Supervisor) {
        let schedule = Schedule::every(IDLE_TIMEOUT)
            .first_after(Duration::ZERO)
            .retry(Backoff::new(RETRY_DELAY, RETRY_DELAY));
        let puller = Arc::new(self);
        supervisor.spawn_worker(Spec::new("pull"), schedule, move || {
            // Force a full scan, because notifications consumed before a panic are not redelivered.
            puller.chunks.new_references.request_rescan();
            PullWorker {
                puller: Arc::clone(&puller),
                new_references: None,
                failed_at: None,
                unstored: None,
            }
        });
    }

    /// Updates the set of missing chunks, and fetches them if the disk has space.
    async fn pull_missing(
        &self,
        new_references: Option<NewReferences>,
        is_writable: bool,
    ) -> Result<Option<FailedPut>, ChunkError> {
        match new_references {
            None => {}
            Some(NewReferences::Unknown) => self.chunks.backlog().start_scan(),
            Some(NewReferences::Chunks(chunks)) => match self.chunks.with_listed(chunks).await? {
                Some(chunks) => {
                    let missing = self.chunks.missing(chunks).await?;
                    let missing = missing.into_values().flatten();
                    self.chunks.backlog().insert(missing, self.clock.tick());
                }
                None => self.chunks.backlog().start_scan(),
            },
        }
        let failed = if is_writable { self.pull_due().await? } else { None };
        let after = self.chunks.backlog().scan_cursor(self.clock.tick());
        if let Some(after) = after {
            let started_at = Instant::now();
            let found = self.chunks.missing_after(after).await?;
            let now = self.clock.tick();
            self.chunks.backlog().on_scan_page(found.ids, found.next, now);
            self.throttle(started_at).await;
        }
        Ok(failed)
    }

    /// Fetches the chunks whose next attempt is due.
    async fn pull_due(&self) -> Result<Option<FailedPut>, ChunkError> {
        let due = self.chunks.backlog().due(self.clock.tick());
        if due.is_empty() {
            return Ok(None);
        }
        let missing = self
            .chunks
            .missing(due.iter().map(|due| due.id).collect())
            .await?;
        let wanted: BTreeSet<ChunkId> = missing.values().flatten().copied().collect();
        let overdue = due.iter().filter(|due| due.is_overdue);
        let overdue: BTreeSet<ChunkId> = overdue.map(|due| due.id).collect();
        // Drop chunks that a read has already fetched or that are no longer referenced.
        for obsolete in due.iter().filter(|due| !wanted.contains(&due.id)) {
            self.chunks.backlog().remove(&obsolete.id);
        }
        let mut pulls = Vec::new();
        for (partition, chunks) in missing {
            let is_leader = self.groups.leads_group(partition);
            let (cross_region, intra_region): (Vec<_>, Vec<_>) = chunks
                .into_iter()
                .partition(|chunk| is_leader || overdue.contains(chunk));
            for (chunks, includes_other_regions) in [(cross_region, true), (intra_region, false)] {
                let batches = chunks.chunks(limits::PULL_CHUNKS_MAX);
                pulls.extend(batches.map(|chunks| {
                    let is_overdue = chunks.iter().any(|chunk| overdue.contains(chunk));
                    self.pull_from_sources(partition, chunks.to_vec(), includes_other_regions, is_overdue)
                }));
            }
        }
        let pulls = stream::iter(pulls).buffer_unordered(limits::PULLS_MAX);
        let failed: Vec<Option<FailedPut>> = pulls.collect().await;
        Ok(failed.into_iter().flatten().next())
    }

    /// Tries each source in turn until all the chunks have been fetched.
    async fn pull_from_sources(
        &self,
        partition: PartitionId,
        mut missing: Vec<ChunkId>,
        includes_other_regions: bool,
        is_overdue: bool,
    ) -> Option<FailedPut> {
        let mut failed = None;
        for source in self.replicator.chunk_sources(partition, includes_other_regions) {
            // Wait for the hub's copy, so that a spoke does not upload a chunk to every region.
            if !is_overdue && self.replicator.is_behind_hub(&source) {
                continue;
            }
            let mut requested = std::mem::take(&mut missing);
            while !requested.is_empty() {
                let started_at = Instant::now();
                let chunks = match self.replicator.get_chunks(&source, &requested).await {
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
                    match self.local_chunks.store_local_chunk(chunk).await {
                        Ok(_) => self.chunks.backlog().record_pull(&id, len),
                        Err(error) => {
                            failed = Some(FailedPut { id, error });
                            self.schedule_retry(&[id]);
                        }
                    }
                }
                requested = rest;
                self.throttle(started_at).await;
            }
            missing.extend(requested);
            if missing.is_empty() {
                return failed;
            }
        }
        self.schedule_retry(&missing);
        failed
    }

    /// Records a failed attempt, so that the chunks are retried later.
    fn schedule_retry(&self, chunks: &[ChunkId]) {
        let now = self.clock.tick();
        let mut missing = self.chunks.backlog();
        chunks.iter().for_each(|chunk| missing.record_failure(chunk, now));
    }

    /// Pauses in proportion to the time since `started_at`, if client requests are in flight.
    async fn throttle(&self, started_at: Instant) {
        if self.admissions.in_flight() > 0 {
            THROTTLE.pause(started_at).await;
        }
    }
}
