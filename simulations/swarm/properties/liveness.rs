//! Checks that a healed cluster regains its redundancy and reclaims its garbage. The checks inspect
//! the disks, because a read or a requested survey would help the cluster by triggering repairs.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_core::config::RegionConfig;
use atoll_core::model::durability::DurabilityState;
use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::{Coding, Pack, Tier};
use atoll_storage::PackCatalog;

use super::honesty::report_of;
use super::oracle::{Engine, Holdings};
use crate::swarm::{Call, Context};
use crate::world::World;

/// The grace period and the quarantine of a run, unless a feature changes them.
pub const GRACE: Duration = Duration::from_secs(600);
/// Number of times that time is skipped. Garbage passes through several periods in turn.
const SKIPS_MAX: u32 = 14;
/// Skips double up to this length, which exceeds every retention period of object data.
const SKIP_MAX: Duration = Duration::from_secs(8 * 24 * 3600);
/// Time that the workers get after the first skip. Each further skip adds as much.
const WORK_TIME: Duration = Duration::from_secs(1);

/// Applies `check` to every running engine of `regions`.
fn check_engines(
    world: &World,
    regions: &[RegionId],
    check: fn(&RegionConfig, &Holdings) -> Result<(), String>,
) -> Result<(), String> {
    let mut checked = BTreeSet::new();
    for site in regions.iter().flat_map(|region| world.members_of(*region)) {
        let cluster = world
            .configuration(site)
            .ok_or_else(|| format!("{site} is down"))?;
        let config = cluster.region(&site.region).map_err(|error| error.to_string())?;
        for engine in Engine::running_on(world, site) {
            if checked.insert(engine) {
                let holdings = Holdings::of_members(world, engine);
                check(config, &holdings).map_err(|problem| format!("in {engine}, {problem}"))?;
            }
        }
    }
    Ok(())
}

/// Checks that all data has its configured redundancy, and that every member reports so.
pub fn check_redundancy(world: &World, regions: &[RegionId]) -> Result<(), String> {
    check_engines(world, regions, check_copies)?;
    for site in regions.iter().flat_map(|region| world.members_of(*region)) {
        let report = report_of(world, site).ok_or_else(|| format!("{site} is not serving"))?;
        if report.state != DurabilityState::Complete || report.data.iter().any(|data| data.rebuilding > 0) {
            return Err(format!("all copies exist, but {site} reports {report:?}"));
        }
    }
    Ok(())
}

fn check_copies(config: &RegionConfig, holdings: &Holdings) -> Result<(), String> {
    let mut target = config
        .replication_factor()
        .get()
        .min(holdings.disks.len())
        .saturating_sub(1);
    for (partition, replicas) in &holdings.partitions {
        if replicas.tolerance(replicas.committed) < target {
            return Err(format!(
                "partition {partition} does not survive {target} failures: {replicas:?}"
            ));
        }
    }
    if let Coding::Fixed(scheme) = config.coding {
        target = target.min(usize::from(scheme.parity));
    }
    check_tolerance(holdings, target)?;
    for (site, disk) in &holdings.disks {
        let corrupt = disk.chunks().silently_corrupt();
        if let Some(chunk) = corrupt.iter().find(|chunk| holdings.needed.contains_key(*chunk)) {
            return Err(format!(
                "{site} has a corrupt replica of {}",
                holdings.describe(*chunk)
            ));
        }
    }
    let mut active = holdings.catalog.values().filter(|pack| pack.is_active());
    active.try_for_each(|pack| check_pack(config.coding, holdings, pack))
}

/// Checks that every needed chunk survives `target` failures.
pub fn check_tolerance(holdings: &Holdings, target: usize) -> Result<(), String> {
    match holdings
        .needed
        .keys()
        .find(|chunk| holdings.tolerance(**chunk) < Some(target))
    {
        Some(chunk) => Err(format!(
            "{} does not survive {target} failures",
            holdings.describe(*chunk)
        )),
        None => Ok(()),
    }
}

fn check_pack(coding: Coding, holdings: &Holdings, pack: &Pack) -> Result<(), String> {
    if pack.tier == Tier::Cold && holdings.packs[&pack.id].cold_path.is_none() {
        return Err(format!("the cold object of pack {} is missing", pack.id));
    }
    let Some(stripe) = &pack.stripe else { return Ok(()) };
    let has_scheme = match coding {
        Coding::Fixed(scheme) => stripe.scheme == scheme,
        Coding::Off => stripe.scheme.is_mirror(),
        Coding::Auto => true,
    };
    if !has_scheme {
        return Err(format!(
            "erasure_coding is {coding}, but pack {} is {}",
            pack.id, stripe.scheme
        ));
    }
    for shard in &stripe.shards {
        let holder = holdings.disks.iter().find(|(site, _)| site.node == shard.node);
        if !holder.is_some_and(|(_, disk)| disk.shards.intact().contains(&shard.id)) {
            return Err(format!(
                "shard {} on {} is missing or corrupt",
                shard.id, shard.node
            ));
        }
    }
    Ok(())
}

fn check_no_garbage(_: &RegionConfig, holdings: &Holdings) -> Result<(), String> {
    for (id, stored) in &holdings.packs {
        let record = holdings.catalog.get(id);
        if !record.is_some_and(|pack| pack.is_active() && !pack.is_moving) {
            let path = &stored.cold_path;
            return Err(format!(
                "pack {id} remains with the record {record:?} and the cold object {path:?}"
            ));
        }
        let total: u32 = stored.contents.iter().map(|(_, extent)| extent.stored_len).sum();
        let needed = stored
            .contents
            .iter()
            .filter(|(chunk, _)| holdings.needed.contains_key(chunk));
        let live: u32 = needed.map(|(_, extent)| extent.stored_len).sum();
        if 2 * live < total {
            return Err(format!(
                "only {live} of the {total} bytes of pack {id} are in use"
            ));
        }
    }
    for (site, disk) in &holdings.disks {
        for id in disk.shards.ids() {
            if !holdings
                .catalog
                .get(&id.pack)
                .is_some_and(|pack| pack.claims(id, site.node))
            {
                return Err(format!("{site} keeps the unlisted shard {id}"));
            }
        }
        for chunk in disk.chunks().ids() {
            let location = holdings
                .disks
                .values()
                .find_map(|disk| PackCatalog::local(disk.contents()).locate(&chunk).ok()?);
            let is_encoded = location.is_some_and(|(pack, _)| pack.tier == Tier::Hot);
            if !holdings.needed.contains_key(&chunk) || (is_encoded && !holdings.manifests.contains(&chunk)) {
                return Err(format!(
                    "{site} keeps an unneeded replica of {}",
                    holdings.describe(chunk)
                ));
            }
        }
    }
    Ok(())
}

/// Returns the configured pause between the scans of packs.
fn pack_interval(world: &World) -> Duration {
    let configurations = world
        .sites()
        .into_iter()
        .filter_map(|site| world.configuration(site));
    configurations
        .map(|cluster| cluster.storage.pack_interval)
        .max()
        .unwrap_or_default()
}

/// Lets grace periods and quarantines expire until `check` passes.
pub async fn skip_until(
    context: &Context,
    check: impl Fn(&World) -> Result<(), String> + Clone + Send + 'static,
) -> Result<(), String> {
    let mut skips = 0;
    loop {
        let check = check.clone();
        let result = context.world(move |world| check(world)).await;
        match result {
            Err(problem) if skips < SKIPS_MAX => context.event(problem),
            result => return result,
        }
        skips += 1;
        let skipped = SKIP_MAX.min(GRACE * 2_u32.pow(skips));
        context.world(move |world| world.skip(skipped)).await;
        let mut work_time = WORK_TIME * skips;
        // The nodes briefly suspect each other after a skip, and a scan deletes nothing while a
        // member is suspected. The next scan follows one interval later.
        if skips == SKIPS_MAX / 2 || skips == SKIPS_MAX {
            work_time += context.world(|world| pack_interval(world)).await;
        }
        context.sleep(work_time).await;
    }
}

/// Checks that all garbage is deleted once its retention has ended, and that no erasure is pending.
pub async fn check_cleanup(context: &Context) -> Result<(), String> {
    let regions = context.regions();
    skip_until(context, move |world| {
        check_engines(world, &regions, check_no_garbage)
    })
    .await?;
    context.eventually(|| check_erasures(context)).await
}

async fn check_erasures(context: &Context) -> Result<(), String> {
    let call = Call::get("/v1/cluster/erasures");
    let response = context
        .send(context.random_region(), &call)
        .await
        .success()?
        .json();
    let mut erasures = response["erasures"].as_array().into_iter().flatten();
    match erasures.find(|erasure| erasure["state"] != "complete") {
        Some(erasure) => Err(format!("an erasure does not finish: {erasure}")),
        None => Ok(()),
    }
}
