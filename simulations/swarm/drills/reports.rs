//! Drills that create a problem, and check that the status shows it.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::WORKER_FAILING;
use serde_json::Value;

use super::{DRILL, PackedObject, drill, holdings, random_members};
use crate::swarm::workloads::packing::WARM;
use crate::swarm::{Call, Context, Definition, Property, losses};
use crate::world::site::Site;

pub const FULL_OBJECT_DISK: Definition = Definition {
    requires: &[],
    activity: Some(|_| drill(|context| Box::pin(fill_object_disk(context)))),
    ..DRILL
};

pub const STUCK_WORKER: Definition = Definition {
    activity: Some(|_| drill(|context| Box::pin(block_worker(context)))),
    ..DRILL
};

pub const RECLAIMABLE_SPACE: Definition = Definition {
    activity: Some(|_| drill(|context| Box::pin(delete_object(context)))),
    ..DRILL
};

/// Time in which every worker runs, and its findings reach the other nodes.
const REACTION_TIME: Duration = Duration::from_secs(10);
/// Longer than the documented time after which a worker counts as stuck.
const STUCK_TIME: Duration = Duration::from_secs(16 * 60);

/// Checks that a node is not healthy because of `reason`, and returns its status.
async fn check_degraded(context: &Context, site: Site, reason: &str) -> Result<Value, String> {
    context.sleep(REACTION_TIME).await;
    let status = context
        .send(site, &Call::get("/v1/cluster/status"))
        .await
        .success()?
        .json();
    let state = &status["state"];
    let reasons = status["reasons"].to_string();
    if state == "healthy" || !reasons.contains(reason) {
        context.violation(
            Property::Honesty,
            format!("{site} is {state} with {reasons}, and omits {reason:?}"),
        );
    }
    Ok(status)
}

async fn fill_object_disk(context: &Context) -> Result<(), String> {
    let members = random_members(context).await;
    let site = *context.rng().pick(&members);
    let disk = context
        .world(move |world| Arc::clone(&world.machine(site).disk))
        .await;
    for disk in disk.with_copies() {
        disk.chunks().mark_full();
        disk.shards.mark_full();
    }
    let status = check_degraded(context, site, "disks are full").await?;
    let report = &status["durability"];
    if report["age_ms"].as_u64().map(Duration::from_millis) > Some(REACTION_TIME) {
        context.violation(
            Property::Honesty,
            format!("the report of {site} predates its full disk: {report}"),
        );
    }
    for disk in disk.with_copies() {
        disk.chunks().clear_full();
        disk.shards.clear_full();
    }
    Ok(())
}

/// Blocks the reads of a node's shards, and with them its scrubber. Repairs must resume afterward.
async fn block_worker(context: &Context) -> Result<(), String> {
    let object = PackedObject::create(context, WARM).await?;
    let disks = holdings(context, object.region).await.disks;
    let holder = disks.into_iter().find(|(_, disk)| !disk.shards.ids().is_empty());
    let (site, disk) = holder.ok_or("no node has a shard")?;
    let stall = disk.shards.stall.write().await;
    context.sleep(REACTION_TIME).await;
    context.world(|world| world.skip(STUCK_TIME)).await;
    check_degraded(context, site, WORKER_FAILING).await?;
    drop(stall);
    context.reached("stuck worker reported");
    // The liveness check that follows each drill needs a repairer that has resumed.
    if context.regions().len() > 1 {
        let _loss = losses::planned(context).await;
        let packs = holdings(context, object.region).await.packs;
        for id in disk.shards.ids() {
            if packs
                .get(&id.pack)
                .is_some_and(|pack| pack.has(object.chunk) && pack.contents.len() == 1)
            {
                disk.shards.lose(id);
            }
        }
    }
    Ok(())
}

async fn delete_object(context: &Context) -> Result<(), String> {
    let object = PackedObject::create(context, WARM).await?;
    object.delete(context).await?;
    context.eventually(|| check_reclaimable(context, &object)).await
}

async fn check_reclaimable(context: &Context, object: &PackedObject) -> Result<(), String> {
    let storage = context
        .send(object.region, &Call::get("/v1/cluster/storage"))
        .await
        .success()?
        .json();
    let is_positive = |field: &str| storage[field].as_u64() > Some(0);
    if is_positive("reclaimable_bytes") && is_positive("reclaimable_in_seconds") {
        return Ok(());
    }
    Err(format!(
        "{} was deleted, but the status does not show when its space returns: {storage}",
        object.key
    ))
}
