//! Restores data directories from snapshots, or loses a majority of them. The object disks survive
//! (`docs/operations/resync.md` and `quarantine.md`).
//!
//! Atoll cannot keep a write that exists only in the overwritten directories. They are therefore
//! overwritten at a moment when other nodes have all their writes, and no write may be lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::store::{Durability, Store as _, WriteSet};
use atoll_storage::PackCatalog;
use bytes::Bytes;
use futures_util::future::join;
use parking_lot::Mutex;

use super::lost_writes::{Progress, Recoveries};
use super::machines::REPLACEMENT_TIME;
use super::{
    ATTEMPTS_MAX, Claim, PAUSE, Repeated, Steps, commands, in_region, machines, members, membership,
};
use crate::runner::params::DEFAULT_REPLICAS;
use crate::swarm::properties::oracle::{Engine, Holdings};
use crate::swarm::workloads::packing;
use crate::swarm::{Activity, Call, Context, Definition, Feature, Key, Level, Property, losses};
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
/// Percentage of restores during whose recovery the snapshots for another restore are taken.
const OVERLAP_PERCENT: u64 = 30;
/// Interval at which the operator checks for blocked merges during an upgrade.
const MERGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time in which the nodes of a region detect a node that has started.
const DETECTION_TIME: Duration = Duration::from_millis(700);

/// Repeats a procedure after which a region may start a new pack catalog.
struct Rollbacks(Steps);

#[async_trait]
impl Activity for Rollbacks {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let procedures = async {
            Repeated(self.0).run(context).await?;
            let attempt = || async move { context.shared::<Recoveries>().check_finished(&context.regions()) };
            context.eventually(attempt).await
        };
        tokio::select! {
            biased;
            result = Box::pin(procedures) => result?,
            () = Box::pin(unblock_merges_before_finalization(context)) => {}
        }
        let regions = std::mem::take(&mut *context.shared::<RolledBack>().0.lock());
        for region in regions {
            in_region(context, region, Box::pin(claim_targets(context, region))).await?;
        }
        Ok(())
    }

    fn on_tick(&self, context: &Context, world: &mut World) {
        context.shared::<Recoveries>().on_tick(context, world);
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

/// Runs `node recover` for blocked merges below feature level 3, as the status advises. Never returns.
async fn unblock_merges_before_finalization(context: &Context) {
    loop {
        context.sleep(MERGE_TIMEOUT).await;
        for region in context.regions() {
            let is_blocked = move |world: &mut World| {
                let mut engines = world
                    .members_of(region)
                    .into_iter()
                    .flat_map(|site| world.engines(site));
                engines.any(|engine| {
                    engine.peers.levels.active() < FeatureLevel::V3
                        && engine
                            .conditions
                            .all()
                            .iter()
                            .any(|found| found.summary.contains("quorum to merge"))
                })
            };
            let plan = Call::post("/v1/cluster/nodes/recover");
            if context.world(is_blocked).await && context.send(region, &plan).await.status() == Some(200) {
                // A merge that stays blocked fails the run.
                let _ = commands::recover(context, region, &[]).await;
            }
        }
    }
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
            .find_map(|disk| PackCatalog::local(disk.contents()).totals().ok()?);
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

/// Kills `victims` if the other members of the `live` regions durably have all their writes.
fn try_kill(world: &mut World, victims: &[Site], live: &[RegionId]) -> Option<Progress> {
    let members = live.iter().flat_map(|region| world.members_of(*region));
    let survivors: Vec<Site> = members.filter(|site| !victims.contains(site)).collect();
    let writes = Progress::read(world, victims);
    if !Progress::read_recoverable(world, &survivors).covers(&writes) {
        return None;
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
        return None;
    }
    for &site in victims {
        // A frozen process cannot acknowledge another write before it crashes.
        world.freeze(site, world.now());
        machines::kill(world, site);
        world.recorder().allow_rewritten_logs(site.region);
    }
    Some(writes)
}

/// Tries to kill `victims` at a moment without unreplicated writes, and returns their writes.
async fn kill_when_replicated(context: &Context, victims: &[Site]) -> Option<Progress> {
    for _ in 0..ATTEMPTS_MAX {
        let live = context.regions();
        let victims = victims.to_vec();
        if let Some(writes) = context.world(move |world| try_kill(world, &victims, &live)).await {
            return Some(writes);
        }
        context.sleep(CHECK_INTERVAL).await;
    }
    None
}

/// Waits until each write is on some node of the region, and leaves the rest to [`Recoveries`].
async fn wait_for_recovery(context: &Context, region: RegionId) -> Result<(), String> {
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
    let mut sites = members(context, region).await;
    if sites.len() > 1 && context.rng().percent(OVERLAP_PERCENT) {
        Box::pin(roll_back_majority(
            context,
            region,
            sites.clone(),
            IntactNodes::StartLate,
        ))
        .await?;
        // The next snapshots include a diverged replica, which leaves the region with three histories.
        sites.reverse();
        return Box::pin(roll_back_majority(context, region, sites, IntactNodes::StartLate)).await;
    }
    let intact = *context
        .rng()
        .pick(&[IntactNodes::KeepRunning, IntactNodes::StartLateAndServe]);
    Box::pin(roll_back_majority(context, region, sites, intact)).await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum IntactNodes {
    KeepRunning,
    /// The nodes start after the restored nodes, so that the older state prevails.
    StartLate,
    /// Like `StartLate`, and a client uses each node at once.
    StartLateAndServe,
}

/// Restores the first majority of the members in `restored`.
async fn roll_back_majority(
    context: &Context,
    region: RegionId,
    mut restored: Vec<Site>,
    intact: IntactNodes,
) -> Result<(), String> {
    let mut late = restored.split_off(restored.len().min(restored.len() / 2 + 1));
    if intact == IntactNodes::KeepRunning {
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
    let has_client = context.plan().has(Feature::Records) && intact == IntactNodes::StartLateAndServe;
    let key = Key::register(
        "records",
        &format!("rolled-back-{}", context.now().elapsed().as_millis()),
    );
    if has_client {
        context
            .write(region, &key, Some(Bytes::from("before")), Level::Local)
            .await;
    }
    if is_packing {
        context.sleep(PACKING_TIME).await;
    }
    let _loss = losses::planned(context).await;
    let Some(writes) = kill_when_replicated(context, &restored).await else {
        return Ok(());
    };
    let since = context.now();
    for &site in &late {
        context.world(move |world| machines::kill(world, site)).await;
    }
    restore(context, images).await;
    context.shared::<Recoveries>().start(region, since, writes);
    for site in late {
        context.sleep(PAUSE).await;
        if has_client {
            Box::pin(start_and_use(context, site, &key)).await?;
        } else {
            machines::start(context, site).await?;
        }
    }
    context.reached("majority restored from snapshots");
    wait_for_recovery(context, region).await
}

/// Starts an intact node. Deletes a key that only the node may have, and reads a key that it is
/// missing.
async fn start_and_use(context: &Context, site: Site, rolled_back: &Key) -> Result<(), String> {
    let key = Key::register(&rolled_back.container, &format!("after-{}", rolled_back.name));
    context
        .write(site.region, &key, Some(Bytes::from("after")), Level::Local)
        .await;
    machines::start(context, site).await?;
    context.sleep(DETECTION_TIME).await;
    let since = context.now();
    let delete = context.write(site.region, rolled_back, None, Level::Local);
    let (_, read) = join(delete, context.read(site, &key)).await;
    let ledger = context.ledger();
    if let Ok(found) = read
        && !ledger
            .history(&key)
            .iter()
            .any(|write| ledger.may_be_proxied(&key, write))
        && let Err(detail) = ledger.check(&key, found.as_ref(), since)
    {
        context.violation(Property::Safety, format!("on {site}, {detail}"));
    }
    Ok(())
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
    let Some(writes) = kill_when_replicated(context, &lost).await else {
        return Ok(());
    };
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
    context.shared::<Recoveries>().start(region, since, writes);
    if has_survivor {
        commands::recover(context, region, &lost).await?;
        for &site in &lost {
            membership::join(context, site).await?;
        }
    }
    context.reached("majority of the data directories replaced");
    wait_for_recovery(context, region).await
}
