//! The background worker that keeps a window of chunk requests in flight to each source
//! (decision 0109). A run never waits for the network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::objects::{DueChunk, transfer_window};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_runtime::env::{ChunkError, Clock as _};
use atoll_runtime::supervision::{Activity, Backoff, Failure, Next, Schedule, Spec, Supervisor, Worker};
use atoll_storage::NewReferences;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{JoinError, JoinSet};

use crate::chunks::ChunkSource;
use crate::failure::chunk_failure;
use crate::pull::{ChunkPuller, Download, QUEUE_SCAN_INTERVAL};
use crate::pull_queue::{Pull, PullPlan, PullQueue};

/// Delay before retrying after a store error, and interval between checks for reconnected nodes.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of concurrent searches for sources above which due chunks wait, and form larger searches.
const SEARCHES_MAX: usize = 128;
/// Minimum time for which a pull that bypasses the leader or a hub stays queued.
const BYPASS_MS: u64 = 3000;

/// The supervised instance of a [`ChunkPuller`]. Dropping it cancels its requests.
pub(crate) struct PullWorker {
    puller: Arc<ChunkPuller>,
    /// References that were received since the previous run.
    new_references: Option<NewReferences>,
    searches: JoinSet<()>,
    /// Carries the results of `searches`. Bounded by the number of tracked chunks.
    found_tx: UnboundedSender<Pull>,
    found: UnboundedReceiver<Pull>,
    /// Keyed by [`ChunkSource::node`].
    queues: BTreeMap<Option<NodeId>, PullQueue>,
    downloads: JoinSet<Download>,
    /// The nodes that were connected at the last check. Updated only while pulls are failing.
    connected: BTreeSet<NodeId>,
    /// Scan cursor at the last error, until the scan has passed that cursor.
    failed_at: Option<ChunkId>,
    /// The last chunk that could not be stored, until that chunk leaves the backlog.
    unstored: Option<ChunkId>,
    /// The error for `unstored`, until a run has reported it.
    store_error: Option<ChunkError>,
}

impl Worker for PullWorker {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let puller = Arc::clone(&self.puller);
        let is_writable = puller
            .store
            .check_writable(limits::CHUNK_BYTES_MAX as u64)
            .is_ok();
        self.collect_results();
        self.retry_after_reconnection();
        if is_writable {
            self.start_downloads();
        }
        puller.chunks.backlog().is_downloading = !self.downloads.is_empty();
        // Until the pack catalog has arrived, every packed chunk would appear to be missing.
        if !puller.groups.has_replica(SYSTEM_PARTITION) {
            puller.request_scan();
            return Ok(Next::After(RETRY_DELAY));
        }
        let mut result = puller.find_missing(self.new_references.take()).await;
        if result.is_ok() && is_writable && self.searches.len() < SEARCHES_MAX {
            result = self.start_searches().await;
        }
        let backlog = puller.chunks.backlog();
        let cursor = backlog.scan_cursor(puller.clock.tick()).flatten();
        if let Err(error) = result {
            self.failed_at = cursor;
            drop(backlog);
            puller.request_scan();
            return Err(chunk_failure(error));
        }
        if let Some(error) = self.store_error.take() {
            return Err(chunk_failure(error));
        }
        self.unstored.take_if(|id| !backlog.contains(id));
        self.failed_at
            .take_if(|at| cursor.is_none_or(|cursor| cursor > *at));
        activity.set_retry_pending(self.failed_at.is_some() || self.unstored.is_some());
        activity.set_progress(backlog.pulled, Some(backlog.pulled + backlog.estimated_count()));
        Ok(match backlog.next_due() {
            _ if !is_writable || self.searches.len() >= SEARCHES_MAX => Next::After(RETRY_DELAY),
            Some(due) if backlog.has_failed_pulls() => {
                Next::After(due.duration_since(puller.clock.tick()).min(RETRY_DELAY))
            }
            Some(due) => Next::After(due.duration_since(puller.clock.tick())),
            None => Next::Scheduled,
        })
    }

    async fn notified(&mut self) {
        let puller = Arc::clone(&self.puller);
        tokio::select! {
            biased;
            references = puller.chunks.new_references.next() => self.new_references = Some(references),
            Some(pull) = self.found.recv() => self.enqueue(pull),
            Some(joined) = self.downloads.join_next() => self.on_downloaded(joined),
            Some(joined) = self.searches.join_next() => joined.unwrap_or_else(propagate_panic),
        }
    }
}

impl PullWorker {
    pub(crate) fn start(puller: ChunkPuller, supervisor: &Supervisor) {
        let schedule = Schedule::every(QUEUE_SCAN_INTERVAL)
            .first_after(Duration::ZERO)
            .retry(Backoff::new(RETRY_DELAY, RETRY_DELAY));
        let puller = Arc::new(puller);
        supervisor.spawn_worker(Spec::new("pull"), schedule, move || {
            // Force a full scan, because notifications consumed before a panic are not redelivered.
            puller.chunks.new_references.request_rescan();
            puller.chunks.backlog().abandon_pulls(puller.clock.tick());
            let (found_tx, found) = unbounded_channel();
            Self {
                puller: Arc::clone(&puller),
                new_references: None,
                searches: JoinSet::new(),
                found_tx,
                found,
                queues: BTreeMap::new(),
                downloads: JoinSet::new(),
                connected: BTreeSet::new(),
                failed_at: None,
                unstored: None,
                store_error: None,
            }
        });
    }

    fn collect_results(&mut self) {
        while let Some(joined) = self.searches.try_join_next() {
            joined.unwrap_or_else(propagate_panic);
        }
        while let Ok(pull) = self.found.try_recv() {
            self.enqueue(pull);
        }
        while let Some(joined) = self.downloads.try_join_next() {
            self.on_downloaded(joined);
        }
    }

    /// Ends the backoff of failed pulls if a node has connected since the last check.
    fn retry_after_reconnection(&mut self) {
        if !self.puller.chunks.backlog().has_failed_pulls() {
            return;
        }
        let nodes = self.puller.replicator.all_sources().into_iter().flatten();
        let connected: BTreeSet<NodeId> = nodes.filter_map(|(_, source)| source?.node()).collect();
        if !connected.is_subset(&self.connected) {
            self.puller
                .chunks
                .backlog()
                .retry_failed(self.puller.clock.tick());
        }
        self.connected = connected;
    }

    fn enqueue(&mut self, pull: Pull) {
        self.puller.chunks.backlog().record_source(&pull.id);
        let queue = self.queues.entry(pull.source().node()).or_default();
        let bypass_ms = BYPASS_MS.max(self.puller.chunks.backlog().search_interval_ms());
        queue.push(pull, self.puller.clock.tick().plus_millis(bypass_ms));
    }

    fn on_downloaded(&mut self, joined: Result<Download, JoinError>) {
        let download = match joined {
            Ok(download) => download,
            Err(error) => return propagate_panic(error),
        };
        let now = self.puller.clock.tick();
        let queue = self.queues.entry(download.node).or_default();
        queue.in_flight -= 1;
        if let Some(average_bytes) = download.average_bytes {
            queue.on_delivered(average_bytes, download.duration, now);
        } else {
            queue.on_aborted(download.duration, now);
        }
        for pull in download.remaining.into_iter().rev() {
            queue.waiting.push_front(pull);
        }
        for mut pull in download.failed {
            if pull.fail_over() {
                self.enqueue(pull);
            } else {
                self.puller.chunks.backlog().record_failure(&pull.id, now);
            }
        }
        if let Some((id, error)) = download.unstored {
            self.unstored = Some(id);
            self.store_error = Some(error);
        }
    }

    /// Fills the window of each source.
    fn start_downloads(&mut self) {
        let busy = self
            .queues
            .values()
            .filter(|queue| !queue.waiting.is_empty())
            .count();
        let limit = (limits::PULLS_MAX / busy.max(1)).max(transfer_window::SIZE_INITIAL);
        for queue in self.queues.values_mut() {
            while let Some(pulls) = queue.next_request(limit) {
                let now = self.puller.clock.tick();
                let delay = queue.window.schedule(now);
                self.downloads
                    .spawn(Arc::clone(&self.puller).download(pulls, delay, queue.priority(now)));
            }
        }
    }

    /// Starts searching for the sources of the chunks whose next attempt is due.
    async fn start_searches(&mut self) -> Result<(), ChunkError> {
        let puller = Arc::clone(&self.puller);
        let due = puller.chunks.backlog().due(puller.clock.tick());
        if due.is_empty() {
            return Ok(());
        }
        let mut due: BTreeMap<ChunkId, DueChunk> = due.into_iter().map(|chunk| (chunk.id, chunk)).collect();
        let ids: Vec<ChunkId> = due.keys().copied().collect();
        for (partition, ids) in puller.chunks.missing(ids).await? {
            let chunks: Vec<DueChunk> = ids.iter().filter_map(|id| due.remove(id)).collect();
            self.search_in(partition, &chunks);
        }
        // A read has fetched the other chunks, or they are no longer referenced.
        for id in due.keys() {
            puller.chunks.backlog().remove(id);
        }
        Ok(())
    }

    fn search_in(&mut self, partition: PartitionId, chunks: &[DueChunk]) {
        let replicator = &self.puller.replicator;
        let is_leader = self.puller.groups.leads_group(partition);
        let all = replicator.chunk_sources(partition);
        let mut preferred = if is_leader {
            all.clone()
        } else {
            replicator.sources_in_region(partition)
        };
        // Wait for the hub's copy, so that a spoke does not upload a chunk to every region. In a
        // placement, the hub may not be a member.
        if preferred
            .iter()
            .any(|source| source.is_remote() && !replicator.is_behind_hub(source))
        {
            preferred.retain(|source| !replicator.is_behind_hub(source));
        }
        let delivered_at = |source: &ChunkSource| self.queues.get(&source.node())?.delivered_at;
        let upstream = preferred.iter().filter(|source| source.is_remote() == is_leader);
        let delivered_at = upstream.filter_map(delivered_at).max();
        let now = self.puller.clock.tick();
        let mut recent = Vec::new();
        let mut overdue = Vec::new();
        for chunk in chunks {
            self.puller.chunks.backlog().start_pull(&chunk.id);
            if chunk.is_overdue(delivered_at, now) {
                overdue.push(chunk.id);
            } else {
                recent.push(chunk.id);
            }
        }
        let source_count = all.len();
        let preferred_count = preferred.len();
        for (ids, sources) in [(recent, preferred), (overdue, all)] {
            if ids.is_empty() {
                continue;
            }
            let plan = PullPlan {
                partition,
                is_leader,
                is_restricted: sources.len() < source_count,
                is_bypass: sources.len() > preferred_count,
                sources,
            };
            let puller = Arc::clone(&self.puller);
            self.searches
                .spawn(puller.search(Arc::new(plan), ids, self.found_tx.clone()));
        }
    }
}

/// Restarts the worker if one of its tasks has panicked. Tasks are canceled only at shutdown.
fn propagate_panic(error: JoinError) {
    if let Ok(panic) = error.try_into_panic() {
        std::panic::resume_unwind(panic);
    }
}
