//! The `--packs` campaign: clients upload, copy, delete and read objects in several storage classes
//! while nodes encode, repack, repair, rebalance and tier their chunks (decision 0092).
//!
//! Nodes crash, links fail, cold stores go offline, and one node per region loses shards. A shard
//! must exist when the catalog first lists it. Once the faults stop, every object must be readable
//! and every stripe complete. After all objects are deleted, nothing may remain on any disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::{Pack, PackId, PackState, Shard, Tier};
use atoll_storage::PackCatalog;

use crate::campaigns::rollback::run_for;
use crate::faults::chaos::Chaos;
use crate::feature_workloads::uploads::Uploads;
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::runner::settings::Settings;
use crate::world::World;
use crate::world::site::Site;

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 7] = [ENCODED, ARCHIVED, REPAIRED, MOVED, LOST, ABORTED, DELETED];
pub const SEEDS_THAT_REACH_ALL: u64 = 24;
pub const ENCODED: &str = "chunks erasure-coded";
pub const ARCHIVED: &str = "chunks moved to the cold store";
const REPAIRED: &str = "shard rebuilt in place";
const MOVED: &str = "shard moved to another node";
const LOST: &str = "pack retired because it was unreadable";
const ABORTED: &str = "unfinished pack aborted";
pub const DELETED: &str = "retired pack deleted";

const SECOND: Duration = Duration::from_secs(1);
/// Longer than any commit can be delayed. Runs with a quota delete packs much sooner.
const GRACE: Duration = Duration::from_secs(30);
/// A scan that finds no work pauses for 19 times its duration, and faults can delay it by 20 s.
const SCAN_PAUSE_MAX: Duration = Duration::from_secs(19 * 20);
/// Interval at which the catalogs are checked. No pack is activated and deleted within it.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes nodes pack and repair object data within a second.
pub fn shorten_intervals(settings: &mut Settings) {
    settings.set("storage", "pack_after_ms", 400);
    settings.set("storage", "pack_interval_ms", 200);
    settings.set("storage", "repair_after_ms", 500);
    settings.set("storage", "unsharded_catalog_rows", 0);
}

/// Returns the run for a seed.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "packs");
    let mut params = RunParams::draw_with_nodes(seed, [5, 3, 4, 1][seed as usize % 4]);
    params.regions = rng.between(1, 2);
    params.churn = None;
    params.duration = 20 * SECOND;
    params.has_packs = true;
    params.uploaders = 3;
    params.garbage_grace = Some(GRACE);
    params.partitions = params.partitions.min(8);
    params.scrub_interval = 3 * SECOND;
    let has_links = params.regions > 1 || params.nodes > 1;
    params.faults = Faults {
        crash: rng.between(1, 5),
        restart: rng.sometimes(25, 2),
        cut: rng.sometimes(40, 2) * u64::from(has_links),
        disk_full: rng.sometimes(25, 2),
        activity_panic: rng.sometimes(30, 20),
        ..Faults::default()
    };
    params
}

/// Returns the pack records that a node stores.
pub fn catalog(world: &World, site: Site) -> Vec<Pack> {
    let catalog = PackCatalog::partial(world.machine(site).disk.contents());
    let mut packs = Vec::<Pack>::new();
    loop {
        match catalog.page(packs.last().map(|pack| pack.id)) {
            Ok(page) if !page.is_empty() => packs.extend(page),
            _ => return packs,
        }
    }
}

fn holder(world: &World, region: RegionId, shard: &Shard) -> Site {
    let mut sites = world.sites_of(region).into_iter();
    sites
        .find(|site| site.node == shard.node)
        .expect("a holder is a node of the region")
}

fn exists(world: &World, region: RegionId, shard: &Shard) -> bool {
    world
        .machine(holder(world, region, shard))
        .disk
        .shards
        .ids()
        .contains(&shard.id)
}

/// Follows one region's catalog and injects faults into its shards.
struct Monitor {
    region: RegionId,
    /// The only node that loses shards, so that no stripe loses more than one. `None` in a
    /// single-node region, whose stripes have no parity.
    victim: Option<Site>,
    /// The latest record that any node has had for each pack.
    latest: BTreeMap<PackId, Pack>,
    /// The packs that any node had at the last observation.
    present: BTreeSet<PackId>,
}

impl Monitor {
    fn observe(&mut self, world: &World) -> Result<(), String> {
        let region = self.region;
        let recorder = world.recorder();
        let mut present = BTreeSet::new();
        let mut packs: Vec<Pack> = world
            .sites_of(region)
            .into_iter()
            .flat_map(|site| catalog(world, site))
            .collect();
        packs.sort_by_key(|pack| std::cmp::Reverse(pack.revision));
        for pack in packs {
            present.insert(pack.id);
            let before = self.latest.get(&pack.id);
            if before.is_some_and(|before| before.revision >= pack.revision) {
                continue;
            }
            let old = before.map_or(&[][..], Pack::shards);
            for (index, shard) in pack
                .shards()
                .iter()
                .enumerate()
                .filter(|(_, shard)| !old.contains(shard))
            {
                if Some(holder(world, region, shard)) != self.victim && !exists(world, region, shard) {
                    return Err(format!(
                        "{pack:?} was committed, but shard {} does not exist",
                        shard.id
                    ));
                }
                match old.get(index) {
                    Some(old) => recorder.reached(if old.node == shard.node { REPAIRED } else { MOVED }),
                    None if pack.shards().len() > 2 => recorder.reached(ENCODED),
                    None => {}
                }
            }
            match pack.state {
                PackState::Active if pack.tier == Tier::Cold => recorder.reached(ARCHIVED),
                PackState::Retired { is_lost: true, .. } => recorder.reached(LOST),
                _ => {}
            }
            self.latest.insert(pack.id, pack);
        }
        for id in self.present.difference(&present) {
            recorder.reached(if self.latest[id].revision == 1 {
                ABORTED
            } else {
                DELETED
            });
        }
        self.present = present;
        Ok(())
    }

    fn inject_fault(&self, world: &World, rng: &Rng) {
        let site = world.sites_of(self.region)[0];
        if let Some(cold) = world.machine(site).cold.as_ref().filter(|_| rng.percent(3)) {
            if rng.percent(25) {
                cold.mark_unreachable();
            } else {
                cold.clear_unreachable();
            }
        }
        let Some(shards) = self
            .victim
            .filter(|_| rng.percent(3))
            .map(|site| &world.machine(site).disk.shards)
        else {
            return;
        };
        match shards.ids() {
            ids if !ids.is_empty() && rng.percent(70) => shards.corrupt(*rng.pick(&ids)),
            _ => shards.clear(),
        }
    }
}

/// Checks that a region's disks and cold store have exactly the data that its catalog lists, and
/// that every active stripe is complete.
fn check_settled(world: &World, region: RegionId) -> Result<(), String> {
    let sites = world.sites_of(region);
    let packs: Vec<Pack> = sites.iter().flat_map(|site| catalog(world, *site)).collect();
    let is_complete = |pack: &Pack| pack.shards().iter().all(|shard| exists(world, region, shard));
    let is_unsettled = |pack: &&Pack| {
        matches!(pack.state, PackState::Writing(_))
            || pack.is_moving
            || (pack.is_active() && !is_complete(pack))
    };
    if let Some(pack) = packs.iter().find(is_unsettled) {
        return Err(format!("{region} has not finished or repaired {pack:?}"));
    }
    for site in &sites {
        let mut ids = world.machine(*site).disk.shards.ids().into_iter();
        if let Some(id) = ids.find(|id| !packs.iter().any(|pack| pack.claims(*id, site.node))) {
            return Err(format!("{site} has the orphaned shard {id}"));
        }
    }
    let cold = world
        .machine(sites[0])
        .cold
        .as_ref()
        .map(|cold| cold.objects().clone());
    let is_orphan = |path: &String| !packs.iter().any(|pack| path.ends_with(&pack.id.to_string()));
    let orphan = cold.unwrap_or_default().into_keys().find(is_orphan);
    orphan.map_or(Ok(()), |path| {
        Err(format!("{region} has the orphaned cold object {path}"))
    })
}

fn check_empty(world: &World, region: RegionId) -> Result<(), String> {
    for site in world.sites_of(region) {
        let packs = catalog(world, site);
        let chunks = world.machine(site).disk.chunks().ids();
        if !packs.is_empty() || !chunks.is_empty() {
            return Err(format!(
                "all objects are deleted, but {site} still has {packs:?} and {chunks:?}"
            ));
        }
    }
    check_settled(world, region)
}

/// Runs the world until `check` passes for every region.
fn wait_for(
    world: &mut World,
    chaos: &Chaos,
    monitors: &mut [Monitor],
    check: fn(&World, RegionId) -> Result<(), String>,
) -> Result<(), String> {
    let deadline = world.now() + 4 * GRACE + SCAN_PAUSE_MAX;
    loop {
        let result = world.members_serving().and_then(|_| {
            monitors
                .iter()
                .try_for_each(|monitor| check(world, monitor.region))
        });
        if result.is_ok() || world.now() > deadline {
            return result;
        }
        chaos.recover_nodes(world);
        run_for(world, POLL_INTERVAL);
        monitors
            .iter_mut()
            .try_for_each(|monitor| monitor.observe(world))?;
    }
}

fn run_checked(
    params: &RunParams,
    world: &mut World,
    chaos: &mut Chaos,
    uploads: &Uploads,
) -> Result<(), String> {
    let rng = Rng::new(params.seed, "shard faults");
    let monitor = |region| Monitor {
        region,
        victim: (params.nodes > 1).then(|| *rng.pick(&world.sites_of(region))),
        latest: BTreeMap::new(),
        present: BTreeSet::new(),
    };
    let mut monitors: Vec<Monitor> = world.regions().into_iter().map(monitor).collect();
    let until = world.now() + params.duration;
    while world.now() < until {
        let poll_at = world.now() + POLL_INTERVAL;
        while world.now() < poll_at {
            chaos.act(world);
            world.step();
        }
        for monitor in &mut monitors {
            monitor.observe(world)?;
            monitor.inject_fault(world, &rng);
        }
    }
    chaos.heal(world);
    for site in world.sites() {
        world
            .machine(site)
            .cold
            .iter()
            .for_each(|cold| cold.clear_unreachable());
    }
    // Lets the clients finish their last requests.
    let finished = world.now() + 20 * SECOND;
    while world.now() < finished {
        chaos.recover_nodes(world);
        run_for(world, POLL_INTERVAL);
        monitors
            .iter_mut()
            .try_for_each(|monitor| monitor.observe(world))?;
    }
    wait_for(world, chaos, &mut monitors, check_settled)?;
    uploads.verify(params, world)?;
    crate::monitors::exposure::check_drained(world);
    if let [first, _] = world.regions()[..] {
        // The other region has every object, so this region must recover from losing all its packs.
        for site in world.sites_of(first) {
            world.machine(site).disk.shards.clear();
            world
                .machine(site)
                .cold
                .iter()
                .for_each(|cold| cold.objects().clear());
        }
        uploads.verify(params, world)?;
        wait_for(world, chaos, &mut monitors, check_settled)?;
    }
    uploads.delete_all(params, world);
    wait_for(world, chaos, &mut monitors, check_empty)
}

/// Runs the workload and reports violations to the recorder. Returns the number of objects.
pub fn run(params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
    run_for(world, 3 * SECOND);
    let uploads = Uploads::start(params, world);
    if let Err(detail) = run_checked(params, world, chaos, &uploads) {
        world.recorder().report_violation("packs", detail);
    }
    uploads.count()
}
