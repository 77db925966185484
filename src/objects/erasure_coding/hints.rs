//! Routes this node's changes to the custodians of the affected packs (decision 0148).
//!
//! A hint only schedules a visit, which then reads the actual state. A lost hint therefore delays
//! work until the custodian's patrol, and a wrong hint is harmless.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::format::keys::ChunkQueue;
use atoll_core::format::packs::PackHints;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{ChunkId, PackId, Tier};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::ChangeSet;
use tokio::time::Instant;

use crate::erasure_coding::custody::Custody;
use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::region::{PackRegion, unavailable};

/// Maximum interval at which the queue of changed chunks is drained.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Number of changed chunks that are kept while the catalog is unreadable. They take about 4 MiB.
const UNROUTED_MAX: usize = 64 * 1024;

/// The inputs of one engine's pack workers.
#[derive(Default)]
pub struct HintQueues {
    /// Chunks of `INTELLIGENT_TIERING` objects that clients have read.
    pub(super) accessed: ChangeSet<ChunkId>,
    /// Packs with a local shard that could not be read.
    pub(super) unreadable: ChangeSet<PackId>,
    /// Packs that are being written, each with its writer, which may have abandoned the pack.
    pub(super) unfinished: ChangeSet<(NodeId, PackId)>,
    /// Packs for the compactor whose records have changed.
    pub(super) rewritten: ChangeSet<PackId>,
    /// Packs for the compactor whose chunks have changed.
    pub(super) to_survey: ChangeSet<PackId>,
    /// Packs for the repairer.
    pub(super) to_probe: ChangeSet<PackId>,
    /// Nodes that may have lost any of their shards.
    pub(super) suspects: ChangeSet<NodeId>,
    pub(super) packer_visits: AtomicU64,
    pub(super) compactor_visits: AtomicU64,
    pub(super) repairer_visits: AtomicU64,
}

impl HintQueues {
    pub(super) fn receive(&self, hints: PackHints) {
        self.to_survey.extend(hints.changed);
        self.to_probe.extend(hints.unreadable);
        self.suspects.extend(hints.suspect);
        if hints.has_overflowed {
            self.to_survey.mark_overflowed();
        }
        if hints.is_uncertain {
            self.to_survey.mark_uncertain();
        }
    }

    /// Returns the number of replicas or packs that each worker has visited.
    pub fn visits(&self) -> [(&'static str, u64); 3] {
        let counters = [
            ("packer", &self.packer_visits),
            ("compactor", &self.compactor_visits),
            ("repairer", &self.repairer_visits),
        ];
        counters.map(|(worker, count)| (worker, count.load(Ordering::Relaxed)))
    }
}

/// Returns whether all reachable nodes send hints. Atoll 1.0 does not.
pub(super) fn are_complete(region: &PackRegion) -> bool {
    region
        .reachable()
        .into_iter()
        .all(|node| region.is_upgraded(node))
}

pub(super) fn start(reader: &Arc<PackReader>, supervisor: &Supervisor) {
    let schedule = Schedule::every(INTERVAL_MAX.min(reader.region.options.pack_interval));
    let reader = Arc::clone(reader);
    supervisor.spawn_worker(Spec::new("hints"), schedule, move || HintRouter {
        reader: Arc::clone(&reader),
        custody: Custody::of(&reader.region),
        last_loss: None,
        outboxes: BTreeMap::new(),
        unrouted: Vec::new(),
        has_overflowed: false,
    });
}

struct HintRouter {
    reader: Arc<PackReader>,
    custody: Custody,
    /// The time of this node's latest loss, as of the last run.
    last_loss: Option<Instant>,
    /// The hints that each node has yet to acknowledge.
    outboxes: BTreeMap<NodeId, PackHints>,
    /// The chunks that have left the persistent queue, and whose packs have yet to be located.
    unrouted: Vec<ChunkId>,
    /// Whether chunks were dropped from `unrouted`, so that the custodians must visit all packs.
    has_overflowed: bool,
}

impl HintRouter {
    /// Returns the outbox for a node. The first message reports that this node has restarted, which
    /// may have cost it both hints and shards.
    fn outbox(&mut self, node: NodeId) -> &mut PackHints {
        let local = self.reader.region.identity.node;
        self.outboxes.entry(node).or_insert_with(|| PackHints {
            suspect: (node != local).then_some(local),
            is_uncertain: true,
            ..PackHints::default()
        })
    }

    /// Adds the packs of `ids` in `hottest` or a colder tier to the outboxes of their custodians.
    async fn route(&mut self, ids: &[ChunkId], hottest: Tier) -> Result<(), RequestError> {
        for page in ids.chunks(limits::CHUNK_PAGE_MAX) {
            let located = self.reader.locate(page).await?;
            for (pack, _) in located.into_iter().flatten() {
                if pack.tier >= hottest
                    && let Some(node) = self.custody.custodian(pack.id)
                {
                    self.outbox(node).add_changed(pack.id);
                }
            }
        }
        Ok(())
    }

    /// Routes the dequeued chunks, and keeps the remaining chunks after a failure.
    async fn route_dequeued(&mut self, region: &PackRegion) -> Result<(), RequestError> {
        if self.unrouted.is_empty() || !region.should_scan_catalog() {
            self.unrouted.clear();
            return Ok(());
        }
        // An outdated catalog would direct the hints to the former packs of the chunks.
        region.catch_up().await?;
        while !self.unrouted.is_empty() {
            let start = self.unrouted.len().saturating_sub(limits::CHUNK_PAGE_MAX);
            let ids = self.unrouted[start..].to_vec();
            self.route(&ids, Tier::Hot).await?;
            self.unrouted.truncate(start);
        }
        if std::mem::take(&mut self.has_overflowed) {
            for outbox in self.outboxes.values_mut() {
                outbox.has_overflowed = true;
            }
        }
        Ok(())
    }

    /// Drains the queue of changed chunks, even if the catalog is unreadable.
    async fn route_chunks(&mut self, region: &PackRegion) -> Result<(), RequestError> {
        let chunks = &region.chunks;
        let mut after = None;
        let mut routed = Ok(());
        loop {
            let page = chunks
                .queues
                .page(ChunkQueue::Packs, after)
                .await
                .map_err(unavailable)?;
            let ids = page.ids.clone();
            chunks.changes.replicas.extend(ids.iter().copied());
            self.unrouted.extend_from_slice(&ids);
            if routed.is_ok() {
                routed = Box::pin(self.route_dequeued(region)).await;
            }
            self.has_overflowed |= self.unrouted.len() > UNROUTED_MAX;
            self.unrouted.truncate(UNROUTED_MAX);
            after = page.next;
            chunks.queues.complete(page, ids).await.map_err(unavailable)?;
            if after.is_none() {
                return routed;
            }
            self.route_packs(region);
            Box::pin(self.send(region)).await;
        }
    }

    /// Routes the reads that may move chunks to a hotter tier.
    async fn route_accesses(&mut self, region: &PackRegion) -> Result<(), RequestError> {
        let accessed = &region.stats.hints.accessed;
        let ids: Vec<ChunkId> = accessed.take().keys.into_iter().collect();
        let routed = self.route(&ids, Tier::Warm).await;
        if routed.is_err() {
            accessed.extend(ids);
        }
        routed
    }

    fn route_packs(&mut self, region: &PackRegion) {
        let queues = &region.stats.hints;
        // Every node applies the changes of the catalog, so these hints stay on this node.
        let mut changed = region.chunks.changes.packs.take();
        changed.keys.retain(|id| self.custody.is_local(*id));
        for queue in [&queues.rewritten, &queues.to_probe] {
            queue.extend(changed.keys.iter().copied());
            if changed.has_overflowed || changed.is_uncertain {
                queue.mark_overflowed();
            }
        }
        let mut moved = region.chunks.changes.stripes.take();
        moved.keys.retain(|id| self.custody.is_local(*id));
        queues.to_probe.extend(moved.keys);
        if moved.has_overflowed {
            queues.to_probe.mark_overflowed();
        }
        for (writer, id) in queues.unfinished.take().keys {
            self.outbox(writer).add_changed(id);
        }
        for id in queues.unreadable.take().keys {
            if let Some(node) = self.custody.custodian(id) {
                self.outbox(node).add_unreadable(id, region.identity.node);
            }
        }
    }

    /// Sends the outboxes of the reachable nodes. The next run repeats a failed call.
    async fn send(&mut self, region: &PackRegion) {
        if !region.should_scan_catalog() {
            return;
        }
        let mut nodes = region.upgraded_nodes();
        nodes.retain(|node| *self.outbox(*node) != PackHints::default());
        let outboxes = &self.outboxes;
        let calls = broadcast(nodes, |node| {
            region.call(node, calls::SendPackHints(outboxes[&node].clone()))
        });
        let responses = calls.all().await;
        for (node, response) in responses {
            if response.is_ok() {
                self.outboxes.insert(node, PackHints::default());
            }
        }
    }
}

impl Worker for HintRouter {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let region = Arc::clone(&self.reader.region);
        let custody = Custody::of(&region);
        let last_loss = region.conditions.losses.poll_local();
        if custody != self.custody || last_loss != self.last_loss {
            region.stats.scans.invalidate();
        }
        self.last_loss = last_loss;
        if custody != self.custody {
            // Earlier hints may have reached a node that was not the custodian.
            self.custody = custody;
            for outbox in self.outboxes.values_mut() {
                outbox.is_uncertain = true;
            }
        }
        self.route_packs(&region);
        let routed = Box::pin(self.route_chunks(&region)).await;
        let routed = routed.and(Box::pin(self.route_accesses(&region)).await);
        Box::pin(self.send(&region)).await;
        routed.map(|()| Next::Scheduled).map_err(external)
    }
}
