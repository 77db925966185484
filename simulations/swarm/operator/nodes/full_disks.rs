//! Fills disks to their reserve. The ways out must work before any space is added
//! (`docs/operations/troubleshooting.md`).

use std::sync::Arc;

use async_trait::async_trait;
use atoll_core::model::cluster::placement::CopyId;
use atoll_core::model::ids::RegionId;
use atoll_runtime::env::store::ReserveShare;
use axum::http::Method;

use super::{Claim, PAUSE, in_region, machines, members};
use crate::swarm::operator::configuration;
use crate::swarm::workloads::packing::content;
use crate::swarm::{Activity, Call, Container, Context, Definition, Key, Property, Reply};
use crate::world::World;
use crate::world::site::Site;
use crate::world::volume::VolumeCondition;

pub const FILL_DISKS: Definition = Definition {
    percent: 10,
    activity: Some(|_| Arc::new(FullDisks)),
    ..Definition::DEFAULT
};

const BUCKET: &str = "full-objects";
const NAMESPACE: &str = "full-records";
const CONDITIONS: [VolumeCondition; 3] = [
    VolumeCondition::FullObjectDisks,
    VolumeCondition::Full(ReserveShare::Remote),
    VolumeCondition::Full(ReserveShare::AdmittedData),
];
/// Percentages of runs in which only some nodes are full, a full node restarts, and a full node reloads.
const SOME_NODES_PERCENT: u64 = 30;
const RESTART_PERCENT: u64 = 40;
const RELOAD_PERCENT: u64 = 40;

fn deleted_keys() -> [Key; 2] {
    [
        Key::object(BUCKET, "deleted"),
        Key::register(NAMESPACE, "deleted"),
    ]
}

/// Returns the other commands that free space, each with a key that it removes.
fn removals() -> [(Call, Key); 2] {
    [
        (
            Call::post(format!("/v1/cluster/erasures?namespace={BUCKET}&key=erased")),
            Key::object(BUCKET, "erased"),
        ),
        (
            Call::delete(format!("/v1/data/{NAMESPACE}")).header("idempotency-key", NAMESPACE),
            Key::register(NAMESPACE, "dropped"),
        ),
    ]
}

struct FullDisks;

#[async_trait]
impl Activity for FullDisks {
    async fn prepare(&self, context: &Context) -> Result<(), String> {
        for container in [Container::bucket(BUCKET), Container::namespace(NAMESPACE)] {
            context
                .create(Container {
                    is_exclusive: true,
                    ..container
                })
                .await?;
        }
        for key in deleted_keys().into_iter().chain(removals().map(|(_, key)| key)) {
            let call = key.call(Method::PUT).body(content(&format!("{key} ")));
            context.send_until_ok(context.random_region(), &call).await?;
            for region in context.regions() {
                context.send_until_ok(region, &key.call(Method::GET)).await?;
            }
        }
        Ok(())
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            let region = context.random_region();
            if let Some(_claim) = Claim::region(context, region).await {
                return in_region(context, region, Box::pin(fill(context, region))).await;
            }
        }
        Ok(())
    }
}

async fn fill(context: &Context, region: RegionId) -> Result<(), String> {
    let rng = context.rng();
    let condition = *rng.pick(&CONDITIONS);
    let mut sites = members(context, region).await;
    let Some(&first) = sites.first() else {
        return Ok(());
    };
    if rng.percent(SOME_NODES_PERCENT) {
        sites.truncate(rng.index(sites.len()) + 1);
    }
    for &site in &sites {
        machines::set_condition(context, site, condition).await;
    }
    context.pause(PAUSE).await;
    let result = free_space(context, first).await;
    for site in sites {
        machines::set_condition(context, site, VolumeCondition::Normal).await;
    }
    result.map_err(|error| format!("while {region} is {condition:?}: {error}"))
}

fn running_copies(world: &World, site: Site) -> Vec<CopyId> {
    let engines = world.placement_engines(site);
    engines.iter().map(|engine| engine.copy).collect()
}

/// Checks that a node runs the `copies` that its region still has. Only a new copy needs free space.
fn check_engines(world: &World, site: Site, copies: &[CopyId]) -> Result<(), String> {
    let handles = world
        .handles(site)
        .ok_or_else(|| format!("{site} is not serving"))?;
    let running = running_copies(world, site);
    for placement in handles.peers.list().placements() {
        if let Some(copy) = placement.copy_in(&site.region)
            && placement.is_linked(&site.region)
            && copies.contains(&copy)
            && !running.contains(&copy)
        {
            return Err(format!("the engine of {copy} does not restart on {site}"));
        }
    }
    Ok(())
}

/// Repeats a removal until it succeeds. A full node that needs a snapshot cannot catch up, so the
/// operator tries another node or forces a drop, as the errors advise. A "disk full" rejection is
/// never evaded.
async fn send_removal(context: &Context, region: RegionId, call: &Call) -> Result<Reply, String> {
    let attempt = || async move {
        let mut result = context.send(region, call).await.success();
        if result
            .as_ref()
            .is_err_and(|error| error.contains("force the drop"))
        {
            let forced = Call::delete(format!("{}?force=true", call.path));
            result = context.send(region, &forced).await.success();
        }
        if result.as_ref().is_err_and(|error| !error.contains("disk full")) {
            context.switch_node(region);
        }
        result
    };
    context.eventually(attempt).await
}

async fn free_space(context: &Context, site: Site) -> Result<(), String> {
    let region = site.region;
    let copies = context.world(move |world| running_copies(world, site)).await;
    if context.rng().percent(RESTART_PERCENT) {
        machines::stop(context, site).await?;
        machines::start(context, site).await?;
        context.reached("full node restarted");
    }
    if context.rng().percent(RELOAD_PERCENT) {
        configuration::edit(context, |_| {}).await;
        configuration::reload(context, site).await?;
    }
    let has_engines = || {
        let copies = copies.clone();
        context.world(move |world| check_engines(world, site, &copies))
    };
    context.eventually(has_engines).await?;
    let peer = context.regions().into_iter().find(|peer| *peer != region);
    if let Some(peer) = peer {
        let reply = context
            .send(site, &Call::post(format!("/v1/cluster/links/{peer}/resume")))
            .await;
        // Injected disk errors can exhaust the reserve too.
        if reply.text().contains("disk full") && context.params().faults.disk_full == 0 {
            return Err(reply.to_string());
        }
    }
    for key in &deleted_keys() {
        let reply = send_removal(context, region, &key.call(Method::DELETE)).await?;
        if let Ok(Some(_)) = context.read(region, key).await {
            context.violation(Property::Honesty, format!("{key} is readable after {reply}"));
        }
    }
    for (call, key) in &removals() {
        send_removal(context, region, call).await?;
        let is_removed = || async move {
            let read = context.read(region, key).await;
            match read.inspect_err(|_| context.switch_node(region))? {
                None => Ok(()),
                Some(_) => Err(format!("{key} is readable after {} {}", call.method, call.path)),
            }
        };
        context.eventually(is_removed).await?;
    }
    context.reached("data deleted, erased and dropped on full disks");
    Ok(())
}
