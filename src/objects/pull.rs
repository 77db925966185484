//! Fetches referenced chunks that are missing on this node. They are discovered as new rows arrive,
//! and otherwise in the pull queue. The reference index is scanned only after a start or a loss.
//!
//! In a multi-node region, the partition leader fetches from other regions and followers fetch from
//! the leader, so each chunk crosses the WAN once. [`PullWorker`](super::PullWorker) schedules the
//! steps in this module.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::GroupTable;
use atoll_core::format::keys::ChunkQueue;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::Chunk;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::Tick;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::store::Store;
use atoll_runtime::env::{ChunkError, ChunkPage, Clock as _, ClusterClock, Priority};
use atoll_runtime::supervision::Throttle;
use atoll_storage::{NewReferences, NodeChunks};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::{Instant, sleep};

use crate::chunks::{ChunkReplicator, ChunkSource, LocalChunks};
use crate::exposure::find_losses;
use crate::pull_queue::{Pull, PullPlan};

/// Rank of a node in this region. Sources with a lower cost are queried first.
const NODE_COST: u8 = 0;
const PACK_COST: u8 = 1;
/// Rank of a leader in another region. A follower costs one more.
const LINK_COST: u8 = 2;
/// Added for a route through a hub, which therefore ranks after all direct links.
const HUB_COST: u8 = 2;
/// Throttles scans and fetches within the region while client requests are in flight.
const THROTTLE: Throttle = Throttle::new(3).at_most(Duration::from_millis(50));
/// Interval at which a download checks whether a client's request is fetching its chunks.
const OBSOLETE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum interval between scans of the pull queue, which dequeue the chunks that have arrived.
pub(super) const QUEUE_SCAN_INTERVAL: Duration = Duration::from_secs(600);

/// The state of the scans for missing chunks.
#[derive(Default)]
pub(crate) struct Scans {
    /// Whether the current scan reads the whole reference index instead of the pull queue.
    is_full: bool,
    /// Time of the next scan of the pull queue. A scan in progress finishes first.
    due: Tick,
    /// Number of corruptions that were detected before the latest full scan.
    corruptions: u64,
}

/// The result of one request to a source.
#[derive(Default)]
pub(super) struct Download {
    /// The source's [`ChunkSource::node`].
    pub(super) node: Option<NodeId>,
    pub(super) duration: Duration,
    /// Average size of the received chunks, if there were any.
    pub(super) average_bytes: Option<usize>,
    /// The chunks that did not fit in the response.
    pub(super) remaining: Vec<Pull>,
    /// The chunks that the source did not supply.
    pub(super) failed: Vec<Pull>,
    /// A chunk that was received but could not be stored. It stays in the backlog.
    pub(super) unstored: Option<(ChunkId, ChunkError)>,
}

/// Ranks `sources`. The first node of another region is its partition leader. Reads also prefer that
/// node, and can overtake only the pulls on their own connection.
fn costs(sources: &[ChunkSource], is_behind_hub: impl Fn(&ChunkSource) -> bool) -> Vec<u8> {
    let mut regions = BTreeSet::new();
    let cost = |source: &ChunkSource| match source {
        ChunkSource::Node(_) => NODE_COST,
        ChunkSource::Packs => PACK_COST,
        ChunkSource::Link(link) => {
            let is_follower = !regions.insert(link.peer().region);
            LINK_COST + HUB_COST * u8::from(is_behind_hub(source)) + u8::from(is_follower)
        }
    };
    sources.iter().map(cost).collect()
}

/// Finds, locates and downloads missing chunks.
pub(crate) struct ChunkPuller {
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) store: Arc<dyn Store>,
    pub(crate) chunks: Arc<NodeChunks>,
    pub(crate) local_chunks: Arc<LocalChunks>,
    pub(crate) replicator: Arc<ChunkReplicator>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) scans: Mutex<Scans>,
}

impl ChunkPuller {
    /// Adds the missing chunks among `new_references` to the backlog, and continues a pending scan.
    pub(super) async fn find_missing(&self, new_references: Option<NewReferences>) -> Result<(), ChunkError> {
        match new_references {
            None => {}
            Some(NewReferences::Unknown) => self.request_scan(),
            Some(NewReferences::Chunks(chunks)) => match self.chunks.with_listed(chunks).await? {
                Some(chunks) => {
                    let missing = self.chunks.missing(chunks).await?;
                    let missing: Vec<ChunkId> = missing.into_values().flatten().collect();
                    for partition in find_losses(&self.replicator, &missing).await? {
                        self.chunks.exposure().on_lost(partition);
                    }
                    if self.has_new_corruptions() {
                        self.chunks.queues.push(ChunkQueue::Pull, &missing).await?;
                    }
                    self.chunks.backlog().insert(missing, self.clock.tick());
                }
                None => self.request_scan(),
            },
        }
        self.start_queue_scan_if_due();
        let after = self.chunks.backlog().scan_cursor(self.clock.tick());
        if let Some(after) = after {
            let started_at = Instant::now();
            let found = Box::pin(self.scan_page(after)).await?;
            for partition in find_losses(&self.replicator, &found.ids).await? {
                self.chunks.exposure().on_lost_in_scan(partition);
            }
            let now = self.clock.tick();
            self.scans.lock().is_full &= found.next.is_some();
            self.chunks.backlog().on_scan_page(found.ids, found.next, now);
            self.start_queue_scan_if_due();
            self.throttle(started_at).await;
        }
        Ok(())
    }

    /// Returns the next missing chunks. They stay in the pull queue until they have arrived.
    async fn scan_page(&self, after: Option<ChunkId>) -> Result<ChunkPage, ChunkError> {
        let queues = &self.chunks.queues;
        let is_full = self.scans.lock().is_full;
        if is_full {
            let found = self.chunks.missing_after(after).await?;
            queues.push(ChunkQueue::Pull, &found.ids).await?;
            return Ok(found);
        }
        let page = queues.page(ChunkQueue::Pull, after).await?;
        let missing = self.chunks.missing(page.ids.clone()).await?;
        let missing: BTreeSet<ChunkId> = missing.into_values().flatten().collect();
        let (ids, done): (Vec<ChunkId>, Vec<ChunkId>) =
            page.ids.iter().copied().partition(|id| missing.contains(id));
        let next = page.next;
        queues.complete(page, done).await?;
        Ok(ChunkPage { ids, next })
    }

    /// Returns whether notifications may include corrupt chunks, which no change has queued.
    fn has_new_corruptions(&self) -> bool {
        self.chunks.stored().corruptions_detected() != self.scans.lock().corruptions
    }

    /// Schedules a scan that replaces lost notifications.
    pub(super) fn request_scan(&self) {
        if self.chunks.new_references.take_rescan_request() || self.has_new_corruptions() {
            let corruptions = self.chunks.stored().corruptions_detected();
            *self.scans.lock() = Scans {
                is_full: true,
                corruptions,
                ..Scans::default()
            };
            self.start_scan();
        } else {
            self.scans.lock().due = Tick::default();
        }
    }

    fn start_queue_scan_if_due(&self) {
        let now = self.clock.tick();
        let due = self.scans.lock().due;
        if due <= now && !self.chunks.backlog().is_scanning(now) {
            self.start_scan();
        }
    }

    fn start_scan(&self) {
        self.scans.lock().due = self.clock.tick().plus(QUEUE_SCAN_INTERVAL);
        self.chunks.exposure().lost_in_scan.clear();
        self.chunks.backlog().start_scan();
    }

    /// Sends each chunk to `found` with the cheapest source that has it, and reschedules the other
    /// chunks. Among sources of equal cost, the first to respond wins.
    pub(super) async fn search(
        self: Arc<Self>,
        plan: Arc<PullPlan>,
        ids: Vec<ChunkId>,
        found: UnboundedSender<Pull>,
    ) {
        let mut missing: BTreeSet<ChunkId> = ids.into_iter().collect();
        let costs = costs(&plan.sources, |source| self.replicator.is_behind_hub(source));
        let tiers: BTreeSet<u8> = costs.iter().copied().collect();
        let mut responders: Vec<ChunkSource> = Vec::new();
        for tier in tiers {
            self.postpone_expected(&responders, &mut missing).await;
            responders.clear();
            let ids: Vec<ChunkId> = missing.iter().copied().collect();
            let indexes = (0..costs.len()).filter(|index| costs[*index] == tier);
            let mut probes = broadcast(indexes, |index| self.probe(&plan, index, &ids));
            while !missing.is_empty()
                && let Some((index, presence)) = probes.next().await
            {
                if plan.is_bypass && !presence.is_empty() {
                    responders.push(plan.sources[index].clone());
                }
                for (id, is_present) in ids.iter().zip(presence) {
                    if is_present && missing.remove(id) {
                        // The receiver is dropped only together with this task.
                        let _ = found.send(Pull::new(*id, &plan, index));
                    }
                }
            }
        }
        let now = self.clock.tick();
        for id in &missing {
            if plan.is_restricted {
                self.chunks.backlog().postpone(id, now);
            } else {
                self.chunks.backlog().record_failure(id, now);
            }
        }
    }

    /// Returns to the backlog the `missing` chunks that one of `sources` is fetching. Bypassing a leader
    /// or hub whose link is merely slow would send those chunks over that link again.
    async fn postpone_expected(&self, sources: &[ChunkSource], missing: &mut BTreeSet<ChunkId>) {
        for source in sources {
            if missing.is_empty() {
                return;
            }
            let ids: Vec<ChunkId> = missing.iter().copied().collect();
            let expected = self.replicator.probe_expected(source, &ids).await;
            for (id, is_expected) in ids.iter().zip(expected) {
                if is_expected && missing.remove(id) {
                    self.chunks.backlog().postpone(id, self.clock.tick());
                }
            }
        }
    }

    /// Returns whether each chunk should be requested from the source at `index`.
    async fn probe(&self, plan: &PullPlan, index: usize, ids: &[ChunkId]) -> Vec<bool> {
        // Without an alternative, a query would only add a round trip.
        if plan.sources.len() == 1 && !plan.is_restricted {
            return vec![true; ids.len()];
        }
        let probed = self.replicator.probe_for_pull(&plan.sources[index], ids).await;
        probed.unwrap_or_default()
    }

    /// Requests chunks from their common source after `delay`, and stores them. `pulls` is not empty.
    pub(super) async fn download(
        self: Arc<Self>,
        mut pulls: Vec<Pull>,
        delay: Duration,
        priority: Priority,
    ) -> Download {
        let source = pulls[0].source().clone();
        let mut download = Download {
            node: source.node(),
            ..Download::default()
        };
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let started_at = Instant::now();
        self.retain_needed(&mut pulls).await;
        let ids: Vec<ChunkId> = pulls.iter().map(|pull| pull.id).collect();
        let received = tokio::select! {
            biased;
            () = self.wait_until_obsolete(&ids) => {
                for id in &ids {
                    self.chunks.backlog().postpone(id, self.clock.tick());
                }
                return download;
            }
            received = self.replicator.get_chunks(&source, &ids, priority) => received,
        };
        let received = received.unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to fetch chunks from a node");
            vec![None; ids.len()]
        });
        download.remaining = pulls.split_off(received.len());
        let mut puts = Vec::new();
        let mut bytes = 0_usize;
        for (pull, chunk) in pulls.into_iter().zip(received) {
            match chunk {
                Some(chunk) => {
                    bytes += chunk.bytes().len();
                    puts.push(self.put(chunk));
                }
                None => download.failed.push(pull),
            }
        }
        download.average_bytes = bytes.checked_div(puts.len());
        // Concurrent puts share an fsync.
        download.unstored = join_all(puts).await.into_iter().flatten().next();
        download.duration = started_at.elapsed();
        if !source.is_remote() {
            self.throttle(started_at).await;
        }
        download
    }

    /// Returns to the backlog the pulls whose circumstances changed while they were queued.
    async fn retain_needed(&self, pulls: &mut Vec<Pull>) {
        let ids: Vec<ChunkId> = pulls.iter().map(|pull| pull.id).collect();
        // After an error, the worker repeats the check and reports the error.
        let missing = self.chunks.missing(ids).await.unwrap_or_default();
        let missing: BTreeSet<ChunkId> = missing.into_values().flatten().collect();
        let now = self.clock.tick();
        pulls.retain(|pull| {
            let is_deposed = pull.plan.is_leader && !self.groups.leads_group(pull.plan.partition);
            let mut backlog = self.chunks.backlog();
            if is_deposed || pull.is_expired(now) || !missing.contains(&pull.id) {
                backlog.reschedule(&pull.id, now);
                return false;
            }
            let is_claimed = backlog.claimed.contains(&pull.id);
            if is_claimed {
                backlog.postpone(&pull.id, now);
            } else {
                backlog.record_request(&pull.id, now);
            }
            !is_claimed
        });
    }

    /// Waits until each of `ids` has left the backlog or is being fetched for a client.
    async fn wait_until_obsolete(&self, ids: &[ChunkId]) {
        let is_needed = || {
            let backlog = self.chunks.backlog();
            ids.iter()
                .any(|id| backlog.contains(id) && !backlog.claimed.contains(id))
        };
        while is_needed() {
            sleep(OBSOLETE_POLL_INTERVAL).await;
        }
    }

    /// Stores a chunk. On failure, schedules another attempt and returns the error.
    async fn put(&self, chunk: Chunk) -> Option<(ChunkId, ChunkError)> {
        let id = chunk.id();
        let error = self.local_chunks.store_fetched_chunk(chunk).await.err()?;
        self.chunks.backlog().record_failure(&id, self.clock.tick());
        Some((id, error))
    }

    /// Pauses in proportion to the time since `started_at`, if client requests are in flight.
    async fn throttle(&self, started_at: Instant) {
        if self.admissions.in_flight() > 0 {
            THROTTLE.pause(started_at).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_cluster::rpc::test_kit::MemoryConnection;
    use atoll_core::model::cluster::PeerNode;

    use super::*;

    #[test]
    fn leaders_of_other_regions_precede_their_followers() {
        let sources = [("eu", "eu-2"), ("eu", "eu-1"), ("us", "us-1")].map(|(region, node)| {
            let (connection, _) = MemoryConnection::to(PeerNode {
                region: region.parse().unwrap(),
                node: node.parse().unwrap(),
            });
            ChunkSource::Link(connection)
        });
        assert_eq!(costs(&sources, |_| false), [2, 3, 2]);
    }
}
