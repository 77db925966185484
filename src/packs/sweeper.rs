//! Deletes the shards and cold objects that interrupted operations leave behind, and moves shards
//! between this node's disks.

use std::sync::Arc;

use futures_util::StreamExt as _;
use tokio::time::Instant;

use crate::model::errors::RegionError;
use crate::model::limits;
use crate::model::pack::{Pack, PackId, ShardId};
use crate::model::partitioning::SYSTEM_PARTITION;
use crate::model::storage_class::{COLD_AFTER_DAYS, Tier};
use crate::packs::next_scan;
use crate::packs::reader::PackReader;
use crate::packs::region::{PackRegion, TIMEOUT, unavailable};
use crate::ports::clock::Clock as _;
use crate::ports::store::{Durability, commit};
use crate::storage::chunk_demand::expired_accesses;
use crate::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use crate::wire::keys::chunks as keys;

/// Number of pack intervals between listings of the cold store, whose requests cost money.
const COLD_INTERVALS: u32 = 30;

pub(super) fn start(reader: &Arc<PackReader>, supervisor: &Supervisor) {
    let (interval, region, reader) = (
        reader.region.options.pack_interval,
        Arc::clone(&reader.region),
        Arc::clone(reader),
    );
    supervisor.spawn_worker(Spec::new("shard-sweeper"), Schedule::every(interval), move || {
        ShardSweeper(Arc::clone(&region))
    });
    let schedule = Schedule::every(interval * COLD_INTERVALS).first_after(interval);
    supervisor.spawn_worker(Spec::new("cold-sweeper"), schedule, move || {
        ColdSweeper(Arc::clone(&reader))
    });
}

/// Lists the local shards in a bucket, each with its pack if the local catalog lists that shard.
pub(super) async fn list_shards(
    region: &PackRegion,
    bucket: u8,
) -> Result<Vec<(ShardId, Option<Pack>)>, RegionError> {
    let ids = region.shards.list(bucket).await.map_err(unavailable)?;
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let local = region.identity.node;
    let read = region.catalog(move |catalog| {
        let is_listed = |pack: &Pack, id| {
            pack.shards()
                .iter()
                .any(|shard| (shard.id, shard.node) == (id, local))
        };
        ids.into_iter()
            .map(|id| Ok((id, catalog.pack(id.pack)?.filter(|pack| is_listed(pack, id)))))
            .collect()
    });
    read.await
}

/// Deletes the local shards that the catalog does not claim. Returns whether there were any.
pub(super) async fn sweep_shards(region: &PackRegion) -> Result<bool, RegionError> {
    let (mut has_worked, mut result) = (false, Ok(()));
    for bucket in 0..=u8::MAX {
        let mut unlisted = Vec::new();
        for (id, pack) in list_shards(region, bucket).await? {
            let Some(Pack {
                tier,
                stripe: Some(stripe),
                ..
            }) = pack
            else {
                unlisted.push(id);
                continue;
            };
            // The repairer replaces a shard that cannot be moved because it is corrupt.
            if let Err(error) = region.shards.relocate(id, tier, stripe.shard_bytes).await {
                tracing::debug!(%error, "failed to move a shard to another disk");
            }
        }
        if !unlisted.is_empty() {
            has_worked = true;
            result = result.and(region.delete_unclaimed(unlisted).await);
        }
    }
    result.map(|()| has_worked)
}

/// Deletes the cold objects that are not in the catalog. Returns the number of active packs found.
pub(super) async fn sweep_cold(reader: &PackReader) -> Result<u64, RegionError> {
    let (region, mut active) = (&reader.region, 0);
    let (Some(cold), Some(totals)) = (&reader.cold, region.catalog(|catalog| catalog.totals()).await?) else {
        return Ok(0);
    };
    let mut pages = cold
        .store
        .list(&cold.catalog_directory(totals.id))
        .ready_chunks(limits::CHUNK_PAGE_MAX);
    loop {
        let page = async { pages.next().await.unwrap_or_default().into_iter().collect() };
        let paths: Vec<String> = reader.on_cold(TIMEOUT, page).await.map_err(unavailable)?;
        if paths.is_empty() {
            return Ok(active);
        }
        let ids: Vec<PackId> = paths
            .iter()
            .filter_map(|path| PackId::parse(path.rsplit('/').next()?))
            .collect();
        region.catch_up().await?;
        let listed = ids.clone();
        let packs = region
            .catalog(move |catalog| catalog.packs_if_complete(&listed))
            .await?;
        for (id, pack) in ids.into_iter().zip(packs.into_iter().flatten()) {
            match pack {
                Some(pack) => active += u64::from(pack.is_active()),
                None => reader
                    .on_cold(TIMEOUT, cold.store.remove(&cold.path(totals.id, id)))
                    .await
                    .map_err(unavailable)?,
            }
        }
    }
}

/// Deletes the access times that are too old to keep a chunk out of the cold tier.
async fn expire_accesses(region: &PackRegion) -> Result<(), RegionError> {
    let limit = region
        .clock
        .now()
        .minus(region.objects.lifecycle_day * COLD_AFTER_DAYS);
    let mut rest = Some(keys::accesses());
    while let Some(range) = rest.take() {
        let deletions;
        (deletions, rest) = region
            .database
            .run(move |store| expired_accesses(store, &range, limit))
            .await??;
        if !deletions.is_empty() {
            commit(
                region.database.committer.as_ref(),
                deletions,
                Durability::Deferred,
            )
            .await
            .map_err(unavailable)?;
        }
    }
    Ok(())
}

struct ShardSweeper(Arc<PackRegion>);

impl Worker for ShardSweeper {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let (region, started) = (&self.0, Instant::now());
        expire_accesses(region).await.map_err(external)?;
        let has_worked =
            region.should_scan_catalog() && Box::pin(sweep_shards(region)).await.map_err(external)?;
        Ok(next_scan(region.options.pack_interval, started, has_worked))
    }
}

/// Compares the cold store with the catalog, on the leader of the system partition.
struct ColdSweeper(Arc<PackReader>);

impl ColdSweeper {
    async fn compare(&self) -> Result<(), RegionError> {
        let region = &self.0.region;
        let found = sweep_cold(&self.0).await?;
        if region
            .catalog(|catalog| catalog.totals())
            .await?
            .is_none_or(|totals| totals.cold_packs <= found)
        {
            return Ok(());
        }
        let mut after = None;
        while let Some(packs) = region.next_page(&mut after).await? {
            for pack in packs
                .iter()
                .filter(|pack| pack.tier == Tier::Cold && pack.is_active())
            {
                if !self.0.is_in_cold_store(pack.id).await? && region.retire(pack, true).await?.is_some() {
                    tracing::error!(pack = %pack.id, "a pack is missing from the cold store; fetching its chunks from other regions");
                }
            }
        }
        Ok(())
    }
}

impl Worker for ColdSweeper {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let (region, started) = (&self.0.region, Instant::now());
        // Other nodes list the store only to clear an error that they have recorded.
        let has_failed = region.stats.tally.lock().cold_error.is_some();
        if region.should_scan_catalog() && (has_failed || region.groups.leads_group(SYSTEM_PARTITION)) {
            Box::pin(self.compare()).await.map_err(external)?;
        }
        Ok(next_scan(
            region.options.pack_interval * COLD_INTERVALS,
            started,
            false,
        ))
    }
}
