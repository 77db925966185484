//! Queries other regions for the chunks of unconfirmed versions, within a traffic budget.
//!
//! Chunks usually arrive oldest first, so each pass probes from the oldest page until a page shows
//! no progress. A sweep covers the remaining pages over several passes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_core::inject_bug;
use atoll_core::model::cluster::CONFIRMED_CHUNKS_MAX;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::objects::object::ChunkId;
use tokio::time::Instant;

use super::pass::Piece;
use crate::chunks::{ChunkReplicator, ChunkSource};

/// Time after which an unsuccessful probe of one chunk is paid for. Equals 2.4 kB/s.
const PROBE_COST: Duration = Duration::from_millis(20);
/// Confirmed bytes that pay for one unsuccessful probe. Keeps probes near 1% of the data.
const BYTES_PER_PROBE: u64 = 4800;
/// Maximum debt, which allows a burst of 3,000 probes.
const DEBT_MAX: Duration = Duration::from_secs(60);
/// Number of nearest regions that every probe queries. It also queries one of the others, in turn.
const NEAREST_REGIONS: usize = 2;

/// Whether probes may be postponed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbeBudget {
    Limited,
    /// For the verification of rows, which probes each chunk once.
    Unlimited,
}

/// Finds the chunks that no other region has confirmed.
pub(super) struct Prober {
    replicator: Arc<ChunkReplicator>,
    /// Chunks that another region has, as found or used in this pass.
    confirmed: BTreeSet<ChunkId>,
    /// The value of `confirmed` after the previous pass.
    earlier: BTreeSet<ChunkId>,
    /// Total size of the chunks that probes have confirmed, in partitions that this node led.
    pub(super) confirmed_bytes: u64,
    pass_started_at: Instant,
    /// Whether every probed page of this pass has shown progress.
    is_at_front: bool,
    front_debt: Duration,
    sweep_debt: Duration,
    /// Number of pages with unconfirmed chunks in this pass.
    pages: usize,
    /// The last page that the sweep has probed.
    swept: usize,
    probes: usize,
}

impl Prober {
    pub(super) fn new(replicator: Arc<ChunkReplicator>) -> Self {
        Self {
            replicator,
            confirmed: BTreeSet::new(),
            earlier: BTreeSet::new(),
            confirmed_bytes: 0,
            pass_started_at: Instant::now(),
            is_at_front: true,
            front_debt: Duration::ZERO,
            sweep_debt: Duration::ZERO,
            pages: 0,
            swept: 0,
            probes: 0,
        }
    }

    pub(super) fn start_pass(&mut self) {
        let elapsed = std::mem::replace(&mut self.pass_started_at, Instant::now()).elapsed();
        self.front_debt = self.front_debt.saturating_sub(elapsed);
        self.sweep_debt = self.sweep_debt.saturating_sub(elapsed);
        if self.swept >= self.pages {
            self.swept = 0;
        }
        self.pages = 0;
        self.is_at_front = true;
        self.earlier = std::mem::take(&mut self.confirmed);
        self.take_received();
    }

    /// Discards all evidence, because the region that provided it may have lost its data.
    pub(super) fn discard_confirmations(&mut self) {
        self.confirmed.clear();
        self.earlier.clear();
    }

    fn confirm(&mut self, id: ChunkId) {
        if self.confirmed.len() < CONFIRMED_CHUNKS_MAX {
            self.confirmed.insert(id);
        }
    }

    fn take_received(&mut self) {
        let received = std::mem::take(&mut self.replicator.exposure().received);
        for id in received {
            self.confirm(id);
        }
    }

    /// Returns the chunks among one page of `pieces` that no other region is known to have.
    pub(super) async fn find_exposed(
        &mut self,
        mut pieces: Vec<&Piece>,
        led: &BTreeSet<PartitionId>,
        budget: ProbeBudget,
    ) -> BTreeSet<ChunkId> {
        self.take_received();
        for piece in &pieces {
            if self.earlier.contains(&piece.id) {
                self.confirm(piece.id);
            }
        }
        pieces.retain(|piece| !self.confirmed.contains(&piece.id));
        let mut exposed: BTreeSet<ChunkId> = pieces.iter().map(|piece| piece.id).collect();
        if pieces.is_empty() {
            return exposed;
        }
        inject_bug!(ConfirmChunksWithRow, return BTreeSet::new());
        if budget == ProbeBudget::Unlimited {
            let found = self.probe(&pieces).await.unwrap_or_default();
            return &exposed - &found;
        }
        self.pages += 1;
        let is_front = self.is_at_front && self.front_debt < DEBT_MAX;
        if !is_front {
            if self.pages <= self.swept || self.sweep_debt >= DEBT_MAX {
                return exposed;
            }
            self.swept = self.pages;
        }
        let Some(found) = self.probe(&pieces).await else {
            return exposed;
        };
        let mut found_bytes = 0;
        for piece in pieces {
            if found.contains(&piece.id) {
                exposed.remove(&piece.id);
                self.confirm(piece.id);
                found_bytes += piece.bytes;
                if led.contains(&piece.partition) {
                    self.confirmed_bytes += piece.bytes;
                }
            }
        }
        self.is_at_front &= !found.is_empty();
        let debt = if is_front {
            &mut self.front_debt
        } else {
            &mut self.sweep_debt
        };
        *debt = (*debt + cost(exposed.len() as u64)).saturating_sub(cost(found_bytes / BYTES_PER_PROBE));
        exposed
    }

    /// Returns the chunks that other regions have, or `None` if no reachable region has their rows.
    async fn probe(&mut self, pieces: &[&Piece]) -> Option<BTreeSet<ChunkId>> {
        self.probes += 1;
        let requests = self.plan_requests(pieces);
        if requests.is_empty() {
            return None;
        }
        let probes = broadcast(&requests, |(source, ids)| {
            self.replicator.probe_chunks(source, ids)
        });
        let mut found = BTreeSet::new();
        for ((_, ids), response) in probes.all().await {
            if let Ok(presence) = response {
                found.extend(
                    ids.iter()
                        .zip(presence)
                        .filter_map(|(id, has)| has.then_some(*id)),
                );
            }
        }
        Some(found)
    }

    /// Groups chunks by the nodes that lead their partitions in the nearest regions.
    fn plan_requests(&self, pieces: &[&Piece]) -> Vec<(ChunkSource, Vec<ChunkId>)> {
        let mut by_partition: BTreeMap<PartitionId, Vec<&Piece>> = BTreeMap::new();
        for piece in pieces {
            by_partition.entry(piece.partition).or_default().push(*piece);
        }
        let peers = &self.replicator.peers;
        let mut requests: BTreeMap<(RegionId, NodeId), (ChunkSource, Vec<ChunkId>)> = BTreeMap::new();
        for (partition, pieces) in by_partition {
            let mut leaders: Vec<_> = peers
                .links()
                .filter(|link| peers.is_responsive(link) && link.leads().contains(partition))
                .filter_map(|link| Some((link, link.outbound()?)))
                .collect();
            leaders.sort_by_cached_key(|(_, connection)| connection.round_trip());
            if leaders.len() > NEAREST_REGIONS {
                let selected = NEAREST_REGIONS + self.probes % (leaders.len() - NEAREST_REGIONS);
                leaders.swap(NEAREST_REGIONS, selected);
            }
            for (link, connection) in leaders.into_iter().take(NEAREST_REGIONS + 1) {
                let node = (connection.peer().region, connection.peer().node);
                let (_, ids) = requests
                    .entry(node)
                    .or_insert_with(|| (ChunkSource::Link(connection), Vec::new()));
                // Without the row, the region's copy of a chunk may be garbage.
                let applied = link.watermark(partition);
                let referenced = pieces.iter().filter(|piece| applied.covers(&piece.dot));
                ids.extend(referenced.map(|piece| piece.id));
            }
        }
        requests.retain(|_, (_, ids)| !ids.is_empty());
        requests.into_values().collect()
    }
}

fn cost(probes: u64) -> Duration {
    PROBE_COST * u32::try_from(probes).unwrap_or(u32::MAX)
}
