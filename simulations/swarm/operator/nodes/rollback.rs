//! Restores data directories from snapshots, or loses a majority of them. The object disks survive
//! (`docs/operations/resync.md` and `quarantine.md`).
//!
//! Atoll cannot keep a write that exists only in the overwritten directories. They are therefore
//! overwritten at a moment when other nodes have all their writes, and no write may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_runtime::env::store::{Durability, Store as _, WriteSet};
use atoll_storage::PackCatalog;
use atoll_storage::partition::{read_applied, read_position};
use parking_lot::Mutex;

use super::machines::REPLACEMENT_TIME;
use super::{
    ATTEMPTS_MAX, Claim, PAUSE, POLL_INTERVAL, Repeated, Steps, commands, in_region, machines, members,
    membership,
};
use crate::evidence::Moment;
use crate::runner::params::DEFAULT_REPLICAS;
use crate::swarm::properties::oracle::{Engine, Holdings};
use crate::swarm::workloads::packing;
use crate::swarm::{Activity, Call, Context, Definition, Feature, Key, losses};
use crate::world::disk::DiskImage;
use crate::world::external::FileDamage;
use crate::world::site::Site;
use crate::world::{Membership, World};

/// Restores one node of a multi-node region.
pub const RESTORE_NODE: Definition = Definition {
    fits: |shape| shape.nodes >= 3,
    activity: Some(|_| {
        Arc::new(Repeated(|context, region| {
            Box::pin(restore_node(context, region))
        }))
    }),
    ..Definition::DEFAULT
};

/// Restores a majority of a region's nodes, which may be its only node.
pub const RESTORE_MAJORITY: Definition = Definition {
    percent: 8,
    fits: |shape| shape.regions * shape.nodes > 1,
    activity: Some(|_| {
        Arc::new(Rollbacks(|context, region| {
            Box::pin(restore_majority(context, region))
        }))
    }),
    ..Definition::DEFAULT
};

/// Destroys the data directories of two of three nodes, or of a region's only node.
pub const LOSE_MAJORITY: Definition = Definition {
    percent: 8,
    fits: |shape| shape.regions * shape.nodes > 1 && shape.nodes <= 3,
    activity: Some(|_| {
        Arc::new(Rollbacks(|context, region| {
            Box::pin(lose_majority(context, region))
        }))
    }),
    ..Definition::DEFAULT
};

/// Interval between checks for a moment without unreplicated writes.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Time in which a region encodes a new object and releases its replicas.
const PACKING_TIME: Duration = Duration::from_secs(4);
/// Percentage of restores in which the intact nodes start later, so that the older state prevails.
const LATE_START_PERCENT: u64 = 50;
/// Time after a rollback at which the operator investigates an unfinished merge.
const MERGE_TIMEOUT: Duration = Duration::from_secs(20);

/// Repeats a procedure after which a region may start a new pack catalog.
struct Rollbacks(Steps);

#[async_trait]
impl Activity for Rollbacks {
    async fn run(&self, context: &Context) -> Result<(), String> {
        tokio::select! {
            biased;
            result = Box::pin(repeat_until_merged(context, self.0)) => result?,
            result = Box::pin(watch_merges(context)) => result?,
        }
        let regions = std::mem::take(&mut *context.shared::<RolledBack>().0.lock());
        for region in regions {
            in_region(context, region, Box::pin(claim_targets(context, region))).await?;
        }
        Ok(())
    }

    async fn check(&self, context: &Context) -> Result<(), String> {
        for region in context.regions() {
            context
                .world(move |world| delete_foreign_objects(world, region))
                .await;
        }
        Ok(())
    }
}

/// A rollback whose writes are back in the region, but possibly only on a diverged replica.
#[derive(Debug, Clone)]
struct Merge {
    region: RegionId,
    since: Moment,
    expected: Arc<Progress>,
}

impl Merge {
    /// Returns whether every replica in the region has the expected writes.
    fn is_complete(&self, world: &World) -> bool {
        for site in world.members_of(self.region) {
            let disk = Arc::clone(&world.machine(site).disk);
            for ((_, partition), vectors) in &self.expected.0 {
                let has_replica =
                    read_applied(disk.contents(), *partition).is_ok_and(|applied| applied.last.is_some());
                let has_writes = read_position(disk.contents(), *partition)
                    .is_ok_and(|position| vectors.iter().all(|vector| position.vector.covers_all(vector)));
                if has_replica && !has_writes {
                    return false;
                }
            }
        }
        true
    }

    /// The region stays available during the recovery, and a delete cannot affect a missing record.
    fn excuse_deletes(&self, context: &Context) {
        context.ledger().excuse(|_, write| {
            write.region == self.region && write.value.is_none() && write.sent >= self.since
        });
    }
}

/// The unfinished merges. The next rollback does not wait for them.
#[derive(Default)]
struct Merges(Mutex<Vec<Merge>>);

async fn repeat_until_merged(context: &Context, steps: Steps) -> Result<(), String> {
    Repeated(steps).run(context).await?;
    let attempt = || async move {
        let pending = context.shared::<Merges>().0.lock().clone();
        if pending.is_empty() {
            return Ok(());
        }
        Err(format!("some replicas are missing the writes of {pending:?}"))
    };
    context.eventually(attempt).await
}

/// Follows the unfinished merges. Returns only if a command fails.
async fn watch_merges(context: &Context) -> Result<(), String> {
    loop {
        context.sleep(POLL_INTERVAL).await;
        let pending = context.shared::<Merges>().0.lock().clone();
        for merge in pending {
            let region = merge.region;
            let checked = merge.clone();
            let is_complete = context.world(move |world| checked.is_complete(world)).await;
            merge.excuse_deletes(context);
            if is_complete || !context.regions().contains(&region) {
                context
                    .shared::<Merges>()
                    .0
                    .lock()
                    .retain(|other| other.region != region || other.since != merge.since);
            } else if context.now() >= merge.since + MERGE_TIMEOUT {
                in_region(context, region, Box::pin(unblock_merge(context, region))).await?;
            }
        }
    }
}

/// Runs `node recover` without node names if the region reports a merge that has no quorum.
async fn unblock_merge(context: &Context, region: RegionId) -> Result<(), String> {
    let health = context.send(region, &Call::get("/health/region")).await;
    if !health.text().contains("quorum to merge") {
        return Ok(());
    }
    // The plan is rejected while a node is unreachable.
    let plan = context
        .send(region, &Call::post("/v1/cluster/nodes/recover"))
        .await;
    if plan.status() == Some(200) {
        commands::recover(context, region, &[]).await?;
        context.reached("quorum recovered without a lost node");
    }
    Ok(())
}

/// The regions that have yet to claim their targets after a rollback.
#[derive(Default)]
struct RolledBack(Mutex<BTreeSet<RegionId>>);

/// Claims the cold store and the backup targets. A rolled-back region is indistinguishable from a
/// clone, so the manual prescribes `--force`.
async fn claim_targets(context: &Context, region: RegionId) -> Result<(), String> {
    let file = context.params().machines();
    let mut targets = Vec::new();
    if file.region(&region).is_ok_and(|config| config.cold.is_some()) {
        targets.push("storage".to_owned());
    }
    for backup in &file.backups {
        if backup.region == Some(region) {
            targets.push(format!("backups/{}", backup.name));
        }
    }
    for target in targets {
        let call = Call::post(format!("/v1/cluster/{target}/claim?force=true"));
        context.send_until_ok(region, &call).await?;
    }
    Ok(())
}

/// Deletes the cold directories of earlier catalogs, as the manual advises once all objects are
/// readable. Atoll cannot distinguish them from the directories of another cluster.
fn delete_foreign_objects(world: &World, region: RegionId) {
    for engine in Engine::all_in(world, region) {
        let holdings = Holdings::of_members(world, engine);
        let totals = holdings
            .disks
            .values()
            .find_map(|disk| PackCatalog(disk.contents()).totals().ok()?);
        let current = totals.map(|totals| totals.id.to_string());
        for path in holdings
            .packs
            .values()
            .filter_map(|pack| pack.cold_path.as_deref())
        {
            if path.rsplit('/').nth(1) != current.as_deref() {
                world.external().damage(path, FileDamage::Delete);
                world.recorder().reached("foreign cold object deleted");
            }
        }
    }
}

/// The version vectors of some nodes' replicas, by placement and partition.
#[derive(Debug, Default)]
struct Progress(BTreeMap<(Option<PlacementName>, PartitionId), Vec<VersionVector>>);

impl Progress {
    fn read(world: &World, sites: &[Site]) -> Self {
        let mut progress = Self::default();
        for site in sites {
            let global = Arc::clone(&world.machine(*site).disk);
            let placed = global
                .copies()
                .into_iter()
                .map(|(copy, disk)| (Some(copy.name), disk));
            for (placement, disk) in placed.chain([(None, global)]) {
                for partition in world.partitions().ids() {
                    let vector = read_position(disk.contents(), partition).map(|position| position.vector);
                    progress
                        .0
                        .entry((placement, partition))
                        .or_default()
                        .extend(vector);
                }
            }
        }
        progress
    }

    fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(key, vectors)| {
            vectors.iter().all(|vector| {
                self.0
                    .get(key)
                    .into_iter()
                    .flatten()
                    .any(|ours| ours.covers_all(vector))
            })
        })
    }
}

/// Kills `victims` if the other members of the `live` regions durably have all their writes.
fn try_kill(world: &mut World, victims: &[Site], live: &[RegionId]) -> bool {
    let members = live.iter().flat_map(|region| world.members_of(*region));
    let survivors: Vec<Site> = members.filter(|site| !victims.contains(site)).collect();
    if !Progress::read(world, &survivors).covers(&Progress::read(world, victims)) {
        return false;
    }
    let is_synced = survivors
        .iter()
        .flat_map(|site| world.machine(*site).disk.with_copies())
        .all(|disk| {
            disk.contents().deferred_writes() == 0
                || disk.write(&[WriteSet::new()], Durability::Synced).is_ok()
        });
    // A stopped node may have acknowledged writes in its Raft log that it has yet to apply again.
    if !is_synced || !victims.iter().all(|site| world.is_serving(*site)) {
        return false;
    }
    for &site in victims {
        // A frozen process cannot acknowledge another write before it crashes.
        world.freeze(site, world.now());
        machines::kill(world, site);
        world.recorder().allow_rewritten_logs(site.region);
    }
    true
}

/// Returns whether `victims` were killed at a moment without unreplicated writes.
async fn kill_when_replicated(context: &Context, victims: &[Site]) -> bool {
    for _ in 0..ATTEMPTS_MAX {
        let live = context.regions();
        let victims = victims.to_vec();
        if context.world(move |world| try_kill(world, &victims, &live)).await {
            return true;
        }
        context.sleep(CHECK_INTERVAL).await;
    }
    false
}

/// Waits until each write is on some node of the region, and leaves the rest to [`watch_merges`].
async fn wait_for_recovery(context: &Context, region: RegionId, since: Moment) -> Result<(), String> {
    let live = context.regions();
    let expected = context
        .world(move |world| {
            let sites: Vec<Site> = live.iter().flat_map(|region| world.members_of(*region)).collect();
            let mut progress = Progress::read(world, &sites);
            progress.0.retain(|(placement, _), _| placement.is_none());
            Arc::new(progress)
        })
        .await;
    let attempt = || {
        let expected = Arc::clone(&expected);
        context.world(move |world| {
            let members = world.members_of(region);
            let found = Progress::read(world, &members);
            if members.iter().all(|site| world.is_serving(*site)) && found.covers(&expected) {
                return Ok(());
            }
            Err(format!("{region} has recovered {found:?} of {expected:?}"))
        })
    };
    context.eventually(attempt).await?;
    context.shared::<RolledBack>().0.lock().insert(region);
    let merge = Merge {
        region,
        since,
        expected,
    };
    merge.excuse_deletes(context);
    context.shared::<Merges>().0.lock().push(merge);
    Ok(())
}

async fn take_snapshots(context: &Context, sites: Vec<Site>) -> BTreeMap<Site, DiskImage> {
    context.event("taking snapshots");
    let images = context
        .world(move |world| {
            sites
                .into_iter()
                .map(|site| (site, world.machine(site).disk.snapshot()))
                .collect()
        })
        .await;
    context.pause(PAUSE).await;
    images
}

async fn restore(context: &Context, images: BTreeMap<Site, DiskImage>) {
    context.sleep(REPLACEMENT_TIME).await;
    context
        .world(move |world| {
            for (site, image) in images {
                world.restore_data_directory(site, &image);
                world.release(site);
            }
        })
        .await;
}

async fn restore_node(context: &Context, region: RegionId) -> Result<(), String> {
    let Some(claim) = Claim::any_member(context, region).await else {
        return Ok(());
    };
    let site = claim.sites[0];
    let images = take_snapshots(context, vec![site]).await;
    if let Some(_loss) = losses::permit(context, &claim.sites).await {
        context.world(move |world| machines::kill(world, site)).await;
        restore(context, images).await;
        context.reached("one node restored from a snapshot");
    }
    Ok(())
}

async fn restore_majority(context: &Context, region: RegionId) -> Result<(), String> {
    let Some(_claim) = Claim::region(context, region).await else {
        return Ok(());
    };
    let mut restored = members(context, region).await;
    let mut late = restored.split_off(restored.len().min(restored.len() / 2 + 1));
    if !context.rng().percent(LATE_START_PERCENT) {
        late.clear();
    }
    let is_packing = context.plan().has(Feature::ErasureCoding) && context.plan().has(Feature::Objects);
    if is_packing {
        // The snapshots contain this object, but not the stripe that replaces its replicas.
        let key = Key::object(
            "objects",
            &format!("unpacked-{}", context.now().elapsed().as_millis()),
        );
        packing::store(context, region, &key, packing::WARM).await?;
    }
    let images = take_snapshots(context, restored.clone()).await;
    if is_packing {
        context.sleep(PACKING_TIME).await;
    }
    let _loss = losses::planned(context).await;
    if !kill_when_replicated(context, &restored).await {
        return Ok(());
    }
    let since = context.now();
    for &site in &late {
        context.world(move |world| machines::kill(world, site)).await;
    }
    restore(context, images).await;
    for site in late {
        context.sleep(PAUSE).await;
        machines::start(context, site).await?;
    }
    context.reached("majority restored from snapshots");
    wait_for_recovery(context, region, since).await
}

async fn lose_majority(context: &Context, region: RegionId) -> Result<(), String> {
    let Some(_claim) = Claim::region(context, region).await else {
        return Ok(());
    };
    let mut lost = members(context, region).await;
    let has_survivor = lost.len() > 1;
    if lost.len() > DEFAULT_REPLICAS {
        return Ok(());
    }
    lost.truncate(lost.len() / 2 + 1);
    let _loss = losses::planned(context).await;
    if !kill_when_replicated(context, &lost).await {
        return Ok(());
    }
    let since = context.now();
    context.sleep(REPLACEMENT_TIME).await;
    for &site in &lost {
        context
            .world(move |world| {
                world.replace_data_directory(site);
                if has_survivor {
                    machines::set_membership(world, site, Membership::Joining);
                }
                world.release(site);
            })
            .await;
    }
    if has_survivor {
        commands::recover(context, region, &lost).await?;
        for &site in &lost {
            membership::join(context, site).await?;
        }
    }
    context.reached("majority of the data directories replaced");
    wait_for_recovery(context, region, since).await
}
