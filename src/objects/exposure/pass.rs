//! Locates the chunks of unconfirmed versions, and totals the data that is waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::Unconfirmed;
use atoll_core::format::manifest;
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{PartitionId, ReplicaId};
use atoll_core::model::limits;
use atoll_core::model::objects::object::{ChunkId, ObjectBytes};
use atoll_core::model::time::Hlc;
use atoll_runtime::supervision::Failure;
use tokio::time::Instant;

use super::prober::{ProbeBudget, Prober};
use crate::chunks::{ChunkReplicator, ChunkSource};

/// A kind of waiting data from one origin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ExposureQueue {
    Records(ReplicaId),
    Outgoing(ReplicaId),
    Incoming(ReplicaId),
}

/// The data in a [`ExposureQueue`], which the changes `first..=last` wrote.
pub(super) struct QueueContents {
    pub(super) bytes: u64,
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) oldest: Hlc,
}

/// A chunk of an unconfirmed version.
pub(super) struct Piece {
    pub(super) partition: PartitionId,
    pub(super) dot: Dot,
    pub(super) id: ChunkId,
    /// The object bytes in the chunk, or behind it if it is an unread manifest.
    pub(super) bytes: u64,
    hlc: Hlc,
    is_unread_manifest: bool,
}

/// The totals of a pass in progress.
pub(super) struct Pass {
    replicator: Arc<ChunkReplicator>,
    /// The generation of each replica that the pass covers.
    generations: BTreeMap<PartitionId, u64>,
    pub(super) led: BTreeSet<PartitionId>,
    pub(super) is_resyncing: bool,
    pub(super) queues: BTreeMap<(PartitionId, ExposureQueue), QueueContents>,
    /// The versions in the current page that need a marker.
    pending: BTreeSet<(PartitionId, Dot)>,
    pub(super) chunks: u32,
    /// Time spent waiting for other nodes.
    pub(super) waited: Duration,
}

impl Pass {
    pub(super) fn new(replicator: Arc<ChunkReplicator>) -> Self {
        Self {
            replicator,
            generations: BTreeMap::new(),
            led: BTreeSet::new(),
            is_resyncing: false,
            queues: BTreeMap::new(),
            pending: BTreeSet::new(),
            chunks: 0,
            waited: Duration::ZERO,
        }
    }

    /// Includes the partitions of which this node has a complete replica.
    pub(super) fn cover_local_replicas(&mut self) {
        let local = &self.replicator.local_chunks;
        for partition in local.partitions.ids() {
            if !local.groups.is_resynced(partition) {
                self.is_resyncing = true;
            } else if let Some(generation) = local.groups.replica_generation(partition) {
                self.generations.insert(partition, generation);
                self.led
                    .extend(local.groups.leads_group(partition).then_some(partition));
            }
        }
    }

    /// Returns whether this node has held a partition since the start of the pass.
    pub(super) fn covers(&self, partition: PartitionId) -> bool {
        let current = self.replicator.local_chunks.groups.replica_generation(partition);
        current.is_some() && current == self.generations.get(&partition).copied()
    }

    /// Returns the versions whose data is not both on this node and in another region, and adds that
    /// data to the queues.
    pub(super) async fn find_pending(
        &mut self,
        versions: &[Unconfirmed],
        prober: &mut Prober,
        budget: ProbeBudget,
    ) -> Result<BTreeSet<(PartitionId, Dot)>, Failure> {
        if versions.is_empty() {
            return Ok(BTreeSet::new());
        }
        let local = Arc::clone(&self.replicator.local_chunks);
        // A marker outlives its row if the row is deleted during its verification or by version 1.0.0.
        let direct: Vec<ChunkId> = versions
            .iter()
            .flat_map(|version| version.data.chunks())
            .collect();
        let referenced = BTreeSet::from_iter(local.chunks.referenced(direct).await?);
        let mut pieces = Vec::new();
        for version in versions {
            if !version.data.chunks().iter().all(|id| referenced.contains(id)) {
                continue;
            }
            let piece = |id: ChunkId, bytes: u64| Piece {
                partition: version.partition,
                dot: version.dot,
                id,
                bytes,
                hlc: version.hlc,
                is_unread_manifest: false,
            };
            match &version.data {
                ObjectBytes::Inline(_) => {}
                ObjectBytes::Chunks(chunks) => {
                    pieces.extend(chunks.iter().map(|chunk| piece(chunk.id, chunk.len.into())));
                }
                ObjectBytes::Manifests(manifests) => {
                    for reference in manifests {
                        let encoded = local.read_local_chunk(reference.id).await;
                        let Some(listed) = encoded.and_then(|bytes| manifest::decode(&bytes)) else {
                            pieces.push(Piece {
                                is_unread_manifest: true,
                                ..piece(reference.id, reference.len)
                            });
                            continue;
                        };
                        pieces.push(piece(reference.id, 0));
                        pieces.extend(listed.iter().map(|chunk| piece(chunk.id, chunk.len.into())));
                        // One object can have millions of chunks.
                        if pieces.len() >= limits::MANIFEST_CHUNKS_MAX {
                            self.locate(&pieces, prober, budget).await?;
                            pieces.clear();
                        }
                    }
                }
            }
        }
        self.locate(&pieces, prober, budget).await?;
        Ok(std::mem::take(&mut self.pending))
    }

    async fn locate(
        &mut self,
        pieces: &[Piece],
        prober: &mut Prober,
        budget: ProbeBudget,
    ) -> Result<(), Failure> {
        for pieces in pieces.chunks(limits::CHUNK_PAGE_MAX) {
            let ids: Vec<ChunkId> = pieces.iter().map(|piece| piece.id).collect();
            let missing = self.replicator.local_chunks.chunks.missing(ids).await?;
            let mut missing: BTreeSet<ChunkId> = missing.into_values().flatten().collect();
            missing.extend(
                pieces
                    .iter()
                    .filter(|piece| piece.is_unread_manifest)
                    .map(|piece| piece.id),
            );
            let probed_at = Instant::now();
            self.remove_stored_in_region(pieces, &mut missing).await;
            let present: Vec<&Piece> = pieces
                .iter()
                .filter(|piece| !missing.contains(&piece.id))
                .collect();
            let exposed = prober.find_exposed(present, &self.led, budget).await;
            self.waited += probed_at.elapsed();
            for piece in pieces {
                self.chunks = self.chunks.saturating_add(1);
                if missing.contains(&piece.id) {
                    self.enqueue(ExposureQueue::Incoming(piece.dot.replica), piece);
                } else if exposed.contains(&piece.id) || piece.is_unread_manifest {
                    self.enqueue(ExposureQueue::Outgoing(piece.dot.replica), piece);
                }
            }
        }
        Ok(())
    }

    /// Removes from `missing` the uploaded chunks that other nodes of this region have. An upload
    /// needs only a majority, which may exclude the leader.
    async fn remove_stored_in_region(&self, pieces: &[Piece], missing: &mut BTreeSet<ChunkId>) {
        let mut ids = Vec::new();
        for piece in pieces {
            let is_local = piece.dot.replica.region == self.replicator.identity.region;
            if is_local && missing.contains(&piece.id) && self.led.contains(&piece.partition) {
                ids.push(piece.id);
            }
        }
        let Some(raft) = self.replicator.raft.as_ref().filter(|_| !ids.is_empty()) else {
            return;
        };
        for node in raft.router.reachable_peers() {
            let presence = self.replicator.probe_chunks(&ChunkSource::Node(node), &ids).await;
            for (id, is_present) in ids.iter().zip(presence.unwrap_or_default()) {
                if is_present {
                    missing.remove(id);
                }
            }
        }
    }

    fn enqueue(&mut self, queue: ExposureQueue, piece: &Piece) {
        self.pending.insert((piece.partition, piece.dot));
        let contents = self
            .queues
            .entry((piece.partition, queue))
            .or_insert(QueueContents {
                bytes: 0,
                first: piece.dot.seq,
                last: piece.dot.seq,
                oldest: piece.hlc,
            });
        contents.bytes = contents.bytes.saturating_add(piece.bytes);
        contents.first = contents.first.min(piece.dot.seq);
        contents.last = contents.last.max(piece.dot.seq);
        contents.oldest = contents.oldest.min(piece.hlc);
    }
}
