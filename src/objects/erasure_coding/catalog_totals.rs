//! Recomputes the totals of a sharded catalog. One owner counts the packs of each slot.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_cluster::rpc::{broadcast, calls};
use atoll_core::model::RequestError;
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{CatalogTotals, PackId, SlotSet};
use tokio::time::Instant;

use crate::erasure_coding::custody::Custody;
use crate::erasure_coding::region::PackRegion;

/// Time after which a node responds with a partial count, well within the timeout of the request.
const PAGE_DURATION: Duration = Duration::from_secs(1);

async fn empty(region: &PackRegion) -> Result<CatalogTotals, RequestError> {
    Ok(CatalogTotals {
        id: region.catalog_id().await?,
        cold_packs: 0,
        shards: BTreeMap::new(),
    })
}

fn add(totals: &mut CatalogTotals, part: CatalogTotals) {
    totals.cold_packs += part.cold_packs;
    for (node, count) in part.shards {
        *totals.shards.entry(node).or_default() += count;
    }
}

/// Returns the totals of all packs. The caller must prevent concurrent changes to the catalog.
pub(super) async fn count_all(region: &PackRegion) -> Result<CatalogTotals, RequestError> {
    let custody = Custody::of(region);
    let mut shares = BTreeMap::<NodeId, SlotSet>::new();
    for slot in 0..=u8::MAX {
        // Any node can count a slot whose rows are all in the buffer.
        let node = custody.scanner(slot).unwrap_or(region.identity.node);
        shares.entry(node).or_default().insert(slot);
    }
    let mut totals = empty(region).await?;
    let counts = broadcast(shares, |(node, slots)| count_share(region, node, slots));
    for (_, part) in counts.try_all().await? {
        add(&mut totals, part);
    }
    Ok(totals)
}

async fn count_share(
    region: &PackRegion,
    node: NodeId,
    slots: SlotSet,
) -> Result<CatalogTotals, RequestError> {
    let mut totals = empty(region).await?;
    let mut cursor = Some(None);
    while let Some(after) = cursor {
        let (part, next) = region.call(node, calls::CountPacks(slots, after)).await?;
        add(&mut totals, part);
        cursor = next.map(Some);
    }
    Ok(totals)
}

/// Counts the packs in `slots` that follow `after`. Also returns a cursor if more may follow.
pub(super) async fn count_page(
    region: &PackRegion,
    slots: SlotSet,
    mut after: Option<PackId>,
) -> Result<(CatalogTotals, Option<PackId>), RequestError> {
    let started = Instant::now();
    region.catch_up().await?;
    let mut totals = empty(region).await?;
    loop {
        let packs = region
            .catalog(move |catalog| catalog.page_in(slots, after))
            .await?;
        for pack in &packs {
            totals.add_pack(pack);
        }
        after = packs.last().map(|pack| pack.id);
        if after.is_none() || started.elapsed() >= PAGE_DURATION {
            // Fails if a snapshot installation has hidden the remaining records.
            region.catalog_id().await?;
            return Ok((totals, after));
        }
    }
}
