//! Checks that the region is missing no object data. Each node scans its own share (decision 0154).

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_cluster::rpc::{RpcResult, broadcast, calls};
use atoll_core::model::RequestError;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{ChunkId, Pack, PackId, Shard, ShardState, SlotSet};
use atoll_core::model::partitions::SYSTEM_PARTITION;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::erasure_coding::custody::Custody;
use crate::erasure_coding::reader::probe_each;
use crate::erasure_coding::region::{PackRegion, unavailable};

/// Time after which a scan returns its cursor, well before the request times out.
const STEP_TIME: Duration = Duration::from_secs(1);

impl PackRegion {
    /// Returns whether every active stripe is readable, and no node is missing a chunk. Otherwise,
    /// a pack with unknown contents may hold the missing data.
    ///
    /// # Errors
    /// Fails if a node does not finish its share.
    pub async fn is_all_data_listed(&self) -> Result<bool, RequestError> {
        if !self.reaches_all_members() {
            return Ok(false);
        }
        let custody = Custody::of(self);
        let mut shares = BTreeMap::<NodeId, SlotSet>::new();
        for slot in 0..=u8::MAX {
            let node = custody.scanner(slot).unwrap_or(self.identity.node);
            shares.entry(node).or_default().insert(slot);
        }
        let mut scans = broadcast(shares, |(node, slots)| self.has_lost_stripes(node, slots));
        while let Some((_, has_loss)) = scans.next().await {
            if has_loss? {
                return Ok(false);
            }
        }
        // Chunks come second, because the retirement of a lost stripe makes its chunks missing.
        let nodes = self.upgraded_nodes();
        let mut scans = broadcast(nodes.clone(), |node| self.has_missing_chunks(node));
        while let Some((_, has_loss)) = scans.next().await {
            if has_loss? {
                return Ok(false);
            }
        }
        Ok(self.reaches_all_members() && self.upgraded_nodes().iter().all(|node| nodes.contains(node)))
    }

    async fn has_lost_stripes(&self, node: NodeId, slots: SlotSet) -> RpcResult<bool> {
        let mut after = None;
        loop {
            let (has_loss, next) = self.call(node, calls::HasLostStripes(slots, after)).await?;
            if has_loss || next.is_none() {
                return Ok(has_loss);
            }
            after = next;
        }
    }

    async fn has_missing_chunks(&self, node: NodeId) -> RpcResult<bool> {
        let mut after = None;
        loop {
            let (has_loss, next) = self.call(node, calls::HasMissingChunks(after)).await?;
            if has_loss || next.is_none() {
                return Ok(has_loss);
            }
            after = next;
        }
    }
}

/// Serves [`calls::HasLostStripes`]. Boxed, because the scan sends requests to `region`.
pub(super) fn scan_stripes(
    region: &PackRegion,
    slots: SlotSet,
    mut after: Option<PackId>,
) -> BoxFuture<'_, RpcResult<(bool, Option<PackId>)>> {
    Box::pin(async move {
        let started = Instant::now();
        let generation = region.groups.replica_generation(SYSTEM_PARTITION);
        region.catch_up().await?;
        loop {
            let mut packs = region
                .catalog(move |catalog| catalog.page_in(slots, after))
                .await?;
            if generation.is_none() || generation != region.groups.replica_generation(SYSTEM_PARTITION) {
                return Err(RequestError::unavailable("the pack catalog is being installed"));
            }
            after = packs.last().map(|pack| pack.id);
            packs.retain(Pack::is_active);
            let shards: Vec<Shard> = packs.iter().flat_map(Pack::shards).copied().collect();
            let states = probe_each(region, &shards).concat().await;
            let has_loss = packs.iter().flat_map(|pack| &pack.stripe).any(|stripe| {
                let present = stripe
                    .shards
                    .iter()
                    .filter(|shard| states.get(&shard.id) == Some(&ShardState::Present));
                present.count() < usize::from(stripe.scheme.data)
            });
            if has_loss || after.is_none() || started.elapsed() >= STEP_TIME {
                return Ok((has_loss, after));
            }
        }
    })
}

/// Serves [`calls::HasMissingChunks`].
pub(super) async fn scan_references(
    region: &PackRegion,
    mut after: Option<ChunkId>,
) -> RpcResult<(bool, Option<ChunkId>)> {
    let started = Instant::now();
    region.catch_up().await?;
    loop {
        let missing = region.chunks.missing_after(after).await.map_err(unavailable)?;
        let has_loss = !missing.ids.is_empty();
        after = missing.next;
        if has_loss || after.is_none() || started.elapsed() >= STEP_TIME {
            return Ok((has_loss, after));
        }
    }
}
