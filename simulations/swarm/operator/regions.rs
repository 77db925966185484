//! Adds, decommissions and evicts regions. A region's disks are destroyed as soon as the command
//! reports its removal.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits::OBJECT_INLINE_BYTES_MAX;
use futures_util::future::join;
use serde_json::Value;

use super::placements::Change;
use super::{configuration, endpoint};
use crate::swarm::workloads::placements;
use crate::swarm::{Activity, Call, Context, Definition, Feature, Key, Level};
use crate::world::site::Site;
use crate::world::{Membership, World};

pub const ADD_REGIONS: Definition = Definition {
    percent: 10,
    // Larger clusters are too expensive.
    fits: |shape| shape.regions * shape.nodes <= 3,
    spare_regions: 1,
    activity: Some(|_| Arc::new(Addition)),
    ..Definition::DEFAULT
};

pub const DECOMMISSION_REGIONS: Definition = Definition {
    fits: |shape| shape.regions > 1,
    activity: Some(|_| Arc::new(Decommission)),
    ..Definition::DEFAULT
};

pub const EVICT_REGIONS: Definition = Definition {
    // Without `--force`, a majority must remain.
    fits: |shape| shape.regions > 2,
    activity: Some(|_| Arc::new(Eviction)),
    ..Definition::DEFAULT
};

const REGIONS: &str = "/v1/cluster/regions";
/// Approximate time until a procedure starts.
const START_DELAY: Duration = Duration::from_secs(4);
/// Percentage of departures that start with object data that only the departing region has.
const BACKLOG_PERCENT: u64 = 50;
/// Maximum duration of that backlog, which exceeds the duration of a departure without a backlog.
const BACKLOG_DURATION_MAX: Duration = Duration::from_secs(8);
/// Percentage of evictions during which the disks of a remaining region stall.
const LAGGING_PERCENT: u64 = 50;
/// Percentage of evicted regions that are partitioned before their last writes.
const ISOLATED_PERCENT: u64 = 60;
/// Percentage of these regions that keep running. The others deliver only their delayed frames.
const RUNNING_PERCENT: u64 = 40;
/// Maximum time from the first attempt to evict a partitioned region until the partition ends.
const RECONNECT_DELAY_MAX: Duration = Duration::from_millis(700);
/// Time until the other regions report a partitioned region as unreachable.
const DETECTION_TIME: Duration = Duration::from_millis(1200);
/// Percentage of decommissions that are first canceled, and the maximum delay of the cancellation.
const CANCELED_PERCENT: u64 = 25;
const CANCEL_DELAY_MAX: Duration = Duration::from_secs(2);

/// Writes in `region`, and then runs `command`. Sometimes the object disks of the other regions are
/// full for a while, so that they cannot fetch the last objects.
pub async fn with_backlog<T>(context: &Context, region: RegionId, command: impl Future<Output = T>) -> T {
    let mut stores = Vec::new();
    let mut duration = Duration::ZERO;
    if context.rng().percent(BACKLOG_PERCENT) {
        stores = context
            .world(move |world| {
                let others = world.sites().into_iter().filter(|site| site.region != region);
                let disks = others.flat_map(|site| world.machine(site).disk.with_copies());
                disks.map(|disk| disk.chunks()).collect::<Vec<_>>()
            })
            .await;
        duration = context.rng().up_to(BACKLOG_DURATION_MAX);
        context.event(format!(
            "the object disks outside {region} are full for {duration:?}"
        ));
        context.reached("departure with a backlog of object data");
    }
    let fault = async {
        for store in &stores {
            store.mark_full();
        }
        context.sleep(duration).await;
        for store in &stores {
            store.clear_full();
        }
    };
    let procedure = async {
        if context.plan().has(Feature::Placements) {
            placements::write(context, region).await;
        } else if context.plan().has(Feature::Objects) {
            let name = format!("last-{:08x}", context.rng().below(1 << 32));
            let content = name.repeat(OBJECT_INLINE_BYTES_MAX / name.len() + 1);
            context
                .write(
                    region,
                    &Key::object("objects", &name),
                    Some(content.into()),
                    Level::Local,
                )
                .await;
        }
        command.await
    };
    let ((), result) = join(fault, procedure).await;
    result
}

struct Addition;

#[async_trait]
impl Activity for Addition {
    async fn run(&self, context: &Context) -> Result<(), String> {
        context.pause(START_DELAY).await;
        let params = context.params();
        let machines = params.machines();
        let region = machines.region_ids().last().expect("the plan has a spare region");
        let mut sites = context.world(move |world| world.machines_of(region)).await;
        sites.truncate(params.initial_nodes()[0].len());
        let settings = params.settings(machines.region_ids().count());
        configuration::edit(context, |file| {
            file.settings.copy_region(&settings, region.as_str());
            for site in &sites {
                file.add_node(*site);
            }
        })
        .await;
        // Only the file defines the topology.
        if context.plan().has(Feature::Hubs) {
            configuration::reload_all(context).await?;
        }
        let nodes: Vec<String> = machines
            .nodes()
            .filter(|(_, node)| sites.iter().any(|site| site.node == node.id))
            .map(|(_, node)| format!("{}={}", node.id, node.quic))
            .collect();
        context
            .world(move |world| {
                for site in sites {
                    world.install(site, FeatureLevel::LATEST);
                    world.set_membership(site, Membership::Joining);
                    world.set_listed(site, true);
                    world.boot(site);
                }
            })
            .await;
        let call = Call::post(format!("{REGIONS}?region={region}&nodes={}", nodes.join(",")));
        context.eventually(|| add(context, region, &call)).await?;
        context
            .world(move |world| {
                for site in world.sites_of(region) {
                    world.set_membership(site, Membership::Member);
                }
            })
            .await;
        context.add_region(region);
        context.reached("region added");
        Ok(())
    }
}

async fn add(context: &Context, region: RegionId, call: &Call) -> Result<(), String> {
    let node = endpoint::pick(context, context.random_region()).await?;
    let accepted = context.send(node, call).await;
    // The command is rejected if an earlier attempt took effect.
    let is_final = |list: &Value| endpoint::entry(list, region)["state"] != "joining";
    let list = endpoint::follow(context, node, REGIONS, is_final).await?;
    if endpoint::entry(&list.json(), region)["state"] == "active" {
        return Ok(());
    }
    Err(format!("{accepted}, then {list}"))
}

/// Directs clients away from a random region and returns it. The file must not refer to the region.
fn choose_departing(context: &Context) -> Option<RegionId> {
    let file = context.params().machines();
    let mut regions = context.regions();
    if regions.len() == 1 {
        return None;
    }
    let has_hubs = context.plan().has(Feature::Hubs);
    regions.retain(|region| !(has_hubs && file.hubs.is_hub(*region)));
    regions.retain(|region| file.backups.iter().all(|backup| backup.region != Some(*region)));
    let region = (!regions.is_empty()).then(|| *context.rng().pick(&regions))?;
    context.remove_region(region);
    context.ledger().mark_outside(region);
    Some(region)
}

/// Returns the placement in an error message about its last copy.
fn last_copy(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once("last copy of placement ")?;
    rest.split(':').next()
}

/// Waits until a departure is complete, or needs another command.
async fn follow_departure(context: &Context, node: Site, region: RegionId) -> Result<(), String> {
    let is_removed = |detail: &Value| detail["state"] == "removed" && detail["home_count"] == 0;
    let is_final = |detail: &Value| {
        is_removed(detail)
            || detail["state"] == "active"
            || detail["waiting_for"].as_str().and_then(last_copy).is_some()
    };
    let reply = endpoint::follow(context, node, &format!("{REGIONS}/{region}"), is_final).await?;
    if is_removed(&reply.json()) {
        return Ok(());
    }
    Err(reply.to_string())
}

/// Powers off a region's machines, and keeps them off.
fn power_off(world: &mut World, region: RegionId) {
    for site in world.machines_of(region) {
        world.hold(site);
        world.crash(site, 0);
    }
}

fn power_on(world: &mut World, region: RegionId) {
    for site in world.machines_of(region) {
        world.release(site);
    }
}

/// Starts or ends a network partition between `region` and all other regions.
pub async fn set_isolated(context: &Context, region: RegionId, is_isolated: bool) {
    let apply = move |world: &mut World| {
        for site in world.sites_of(region) {
            for peer in world.sites().into_iter().filter(|peer| peer.region != region) {
                world.fabric().set_blocked(site, peer, is_isolated);
                world.fabric().set_blocked(peer, site, is_isolated);
            }
        }
    };
    context.world(apply).await;
}

/// Ends a network partition in one direction, so that only the region `to` receives the last writes.
fn unblock(world: &World, from: RegionId, to: RegionId) {
    for site in world.sites_of(from) {
        for peer in world.sites_of(to) {
            world.fabric().set_blocked(site, peer, false);
        }
    }
}

/// Returns the outcome of an eviction according to the latest region list of any node.
fn resolution(world: &World, region: RegionId) -> Result<Resolution, String> {
    let nodes = world.sites().into_iter().filter_map(|site| world.handles(site));
    let lists = nodes.map(|handles| Arc::clone(handles.peers.list()));
    match lists.max_by_key(|list| list.epoch()) {
        Some(list) if list.is_fenced(&region) => Ok(Resolution::Evicted),
        Some(list) if !list.is_suspended(&region) => Ok(Resolution::Rejected),
        _ => Err(format!("{region} has returned, but is still suspended")),
    }
}

/// Destroys the disks of a removed region, and deletes it from `regions.toml`.
async fn destroy(context: &Context, region: RegionId) {
    let sites = context
        .world(move |world| {
            power_off(world, region);
            for site in world.machines_of(region) {
                world.set_membership(site, Membership::Spare);
                world.set_listed(site, false);
                world.replace_disk(site);
            }
            world.machines_of(region)
        })
        .await;
    context.redirect(region, context.random_region());
    configuration::edit(context, |file| {
        for site in sites {
            file.remove_node(site);
        }
    })
    .await;
}

struct Decommission;

#[async_trait]
impl Activity for Decommission {
    async fn run(&self, context: &Context) -> Result<(), String> {
        context.pause(START_DELAY).await;
        let Some(region) = choose_departing(context) else {
            return Ok(());
        };
        let call = Call::post(format!("{REGIONS}/{region}/decommission"));
        if context.rng().percent(CANCELED_PERCENT) {
            let endpoint = context.random_region();
            context.send(endpoint, &call).await;
            context.sleep(context.rng().up_to(CANCEL_DELAY_MAX)).await;
            if context
                .send(endpoint, &Call::delete(call.path.as_str()))
                .await
                .is_success()
            {
                context.reached("decommission canceled");
            }
        }
        let procedure = async {
            context
                .eventually(|| decommission(context, region, &call))
                .await?;
            destroy(context, region).await;
            context.reached("region decommissioned");
            Ok::<(), String>(())
        };
        Box::pin(with_backlog(context, region, Box::pin(procedure))).await
    }
}

async fn decommission(context: &Context, region: RegionId, call: &Call) -> Result<(), String> {
    let node = endpoint::pick(context, context.random_region()).await?;
    let accepted = context.send(node, call).await;
    let Err(progress) = follow_departure(context, node, region).await else {
        return Ok(());
    };
    let error = format!("{accepted}, then {progress}");
    if let Some(placement) = last_copy(&error) {
        Change::Add.run(context, placement, node.region).await?;
        if accepted.is_success() {
            Change::Remove.run(context, placement, region).await?;
        }
    }
    Err(error)
}

/// The way in which the loss of a region ends.
#[derive(PartialEq, Eq)]
enum Resolution {
    Evicted,
    /// The eviction needs an override, so the region has to return.
    Rejected,
}

async fn evict(context: &Context, region: RegionId) -> Result<Resolution, String> {
    let node = endpoint::pick(context, context.random_region()).await?;
    let reply = context
        .send(node, &Call::post(format!("{REGIONS}/{region}/evict")))
        .await;
    // An earlier attempt with an unknown outcome may have succeeded.
    let state = context.world(move |world| resolution(world, region)).await;
    if reply.is_success() || state == Ok(Resolution::Evicted) {
        let progress = follow_departure(context, node, region).await;
        progress.map_err(|progress| format!("{reply}, then {progress}"))?;
        Ok(Resolution::Evicted)
    } else if context.is_healed() && reply.status() == Some(409) {
        Ok(Resolution::Rejected)
    } else {
        Err(reply.to_string())
    }
}

/// Waits until a region is back in service. An attempt with an unknown outcome can still evict it.
async fn await_return(context: &Context, region: RegionId) -> Result<Resolution, String> {
    match context
        .eventually(|| context.world(move |world| resolution(world, region)))
        .await?
    {
        Resolution::Evicted => context.eventually(|| evict(context, region)).await,
        Resolution::Rejected => Ok(Resolution::Rejected),
    }
}

struct Eviction;

#[async_trait]
impl Activity for Eviction {
    async fn run(&self, context: &Context) -> Result<(), String> {
        context.pause(START_DELAY).await;
        let Some(region) = choose_departing(context) else {
            return Ok(());
        };
        // Sometimes a remaining region misses the last writes, and is still behind at the eviction.
        if context.rng().percent(LAGGING_PERCENT) {
            let lagging = context.random_region();
            let until = context.now() + context.rng().up_to(BACKLOG_DURATION_MAX);
            context
                .world(move |world| {
                    for site in world.sites_of(lagging) {
                        world.machine(site).disk.stall_until(until);
                    }
                })
                .await;
        }
        let is_isolated = context.rng().percent(ISOLATED_PERCENT);
        let keeps_running = is_isolated && context.rng().percent(RUNNING_PERCENT);
        if is_isolated {
            set_isolated(context, region, true).await;
        }
        let failure = async {
            // The last writes may or may not replicate.
            context.sleep(context.rng().up_to(Duration::from_secs(1))).await;
            if !keeps_running {
                context.world(move |world| power_off(world, region)).await;
            }
            context.now()
        };
        let mut failed_at = Box::pin(with_backlog(context, region, failure)).await;
        if is_isolated {
            context.sleep(DETECTION_TIME).await;
        }
        let reconnect = async {
            if is_isolated {
                // The final survey starts when the region is suspended.
                let deadline = context.now() + context.rng().up_to(RECONNECT_DELAY_MAX);
                let is_suspended = move |world: &mut World| resolution(world, region).is_err();
                while context.now() < deadline && !context.world(is_suspended).await {}
                let first = context.random_region();
                context.world(move |world| unblock(world, region, first)).await;
                context.sleep(context.rng().up_to(DETECTION_TIME)).await;
                set_isolated(context, region, false).await;
            }
        };
        let eviction = Box::pin(context.eventually(|| evict(context, region)));
        let (outcome, ()) = join(eviction, reconnect).await;
        let mut outcome = outcome?;
        let has_served = keeps_running || outcome == Resolution::Rejected;
        if outcome == Resolution::Rejected {
            if !keeps_running {
                context.world(move |world| power_on(world, region)).await;
            }
            outcome = Box::pin(await_return(context, region)).await?;
        }
        if has_served {
            failed_at = context.now();
        }
        match outcome {
            Resolution::Evicted => {
                // An eviction abandons the writes that only the lost region has.
                let ledger = context.ledger();
                ledger.excuse(|key, write| {
                    let is_affected = write.region == region || ledger.may_be_proxied(key, write);
                    is_affected && write.level == Level::Local && write.sent <= failed_at
                });
                destroy(context, region).await;
                context.reached("region evicted");
            }
            Resolution::Rejected => {
                context.add_region(region);
                context.reached("eviction rejected");
            }
        }
        Ok(())
    }
}
