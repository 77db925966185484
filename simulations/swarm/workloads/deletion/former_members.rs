//! Erases a placed key while a region that has just left the placement is unreachable.

use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::http::Method;

use super::member_disks;
use crate::swarm::operator::placements::{Change, DRAFTS, TEMPORARY, binding, delete_temporary};
use crate::swarm::operator::regions::set_isolated;
use crate::swarm::workloads::placements;
use crate::swarm::{Call, Context, Feature, Key, Property};
use crate::world::World;
use crate::world::canaries::{self, Canary};

/// Duration of the network partition, which exceeds the duration of an erasure.
const ISOLATION: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn drill(context: &Context) -> Result<(), String> {
    let mut regions = context.regions();
    if context.plan().has(Feature::Hubs) {
        let file = context.params().machines();
        regions.sort_by_key(|region| !file.hubs.is_hub(*region));
    }
    // The other regions need a majority to complete the removal.
    let [staying, _, .., leaving] = regions[..] else {
        return Ok(());
    };
    let canary = Canary::new(context.rng());
    let write = Key::register(DRAFTS, "secret")
        .call(Method::PUT)
        .header("atoll-consistency", "global_quorum")
        .body(canary.to_string());
    for call in [
        placements::creation(TEMPORARY, &[staying, leaving]),
        binding(TEMPORARY),
        write,
        Change::Remove.call(TEMPORARY, leaving),
    ] {
        context.send_until_ok(staying, &call).await?;
    }
    let deadline = context.now() + context.params().settle_time;
    while !context
        .world(move |world| has_fenced(world, staying, leaving))
        .await
    {
        if context.now() > deadline {
            return Err(format!("{leaving} does not leave placement {TEMPORARY}"));
        }
    }
    set_isolated(context, leaving, true).await;
    let erase = Call::post(format!("/v1/cluster/erasures?namespace={DRAFTS}&key=secret"));
    let erasure = context.send_until_ok(staying, &erase).await?.json();
    let id = erasure["id"].as_str().unwrap_or_default();
    let check = || check_complete(context, staying, id, &canary);
    let reconnects_at = context.now() + ISOLATION;
    while context.now() < reconnects_at && check().await.is_err() {
        context.sleep(POLL_INTERVAL).await;
    }
    set_isolated(context, leaving, false).await;
    context.eventually(check).await?;
    context.reached("erasure with an unreachable former member");
    context.eventually(|| delete_temporary(context)).await
}

/// Returns whether the placement's engine in `staying` no longer depends on `leaving`.
fn has_fenced(world: &World, staying: RegionId, leaving: RegionId) -> bool {
    let sites = world.sites_of(staying).into_iter();
    sites.flat_map(|site| world.engines(site)).any(|engine| {
        let is_temporary = engine.scope.name().is_some_and(|name| name.as_str() == TEMPORARY);
        is_temporary && engine.peers.list().is_fenced(&leaving)
    })
}

/// Fails while the erasure is pending, and otherwise searches the disks.
async fn check_complete(
    context: &Context,
    region: RegionId,
    id: &str,
    canary: &Canary,
) -> Result<(), String> {
    let reply = context
        .send(region, &Call::get(format!("/v1/cluster/erasures/{id}")))
        .await
        .success()?;
    if reply.json()["state"] != "complete" {
        return Err(format!("an erasure is still pending: {}", reply.text()));
    }
    for disk in member_disks(context).await {
        for place in canaries::find(&disk, &[canary.clone()].into()) {
            context.violation(Property::Honesty, format!("{place} remains, after {reply}"));
        }
    }
    Ok(())
}
