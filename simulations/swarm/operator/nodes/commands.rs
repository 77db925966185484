//! The `atoll node` commands. Each waits for the same conditions as the CLI, and then checks its
//! effect. The operator repeats a command that fails.

use atoll_core::model::durability::Intent;
use atoll_core::model::ids::RegionId;
use serde_json::Value;

use super::{ATTEMPTS_MAX, POLL_INTERVAL, effects, machines};
use crate::swarm::losses::{self, Loss};
use crate::swarm::operator::endpoint;
use crate::swarm::{Call, Context, Property, Reply};
use crate::world::site::Site;
use crate::world::{Membership, World};

const NODES: &str = "/v1/cluster/nodes";

/// Picks a serving member of the region. Picks `site` only if the region has no other member.
async fn endpoint_for(context: &Context, site: Site) -> Result<Site, String> {
    let candidates = move |world: &mut World| {
        let mut members = world.members_of(site.region);
        if members.len() > 1 {
            members.retain(|member| *member != site);
        }
        members.retain(|member| world.is_serving(*member));
        members
    };
    let candidates = context.world(candidates).await;
    if candidates.is_empty() {
        return Err(format!("no other node in the region of {site} is serving"));
    }
    Ok(*context.rng().pick(&candidates))
}

/// Sends a request that surveys the region, for which the CLI has practically no timeout.
async fn send_survey(context: &Context, endpoint: Site, call: Call) -> Reply {
    context
        .send(endpoint, &call.timeout(context.params().settle_time))
        .await
}

pub fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

/// Runs `node check` once, and fails unless the operation is safe.
pub async fn check(context: &Context, intent: Intent, site: Site) -> Result<(), String> {
    let endpoint = endpoint_for(context, site).await?;
    let action = if intent == Intent::Stop { "stop" } else { "destroy" };
    let hazards = move |world: &mut World| effects::hazards(world, endpoint, intent, site);
    let before = context.world(hazards).await;
    let path = format!(
        "/v1/cluster/durability/check?action={action}&targets={}",
        site.node
    );
    let reply = send_survey(context, endpoint, Call::get(path)).await.success()?;
    if reply.json()["safe"] != true {
        context.reached("node check reported a hazard");
        return Err(reply.to_string());
    }
    // The region does not depend on a node that is unreachable already, and reports the data that
    // only this node has as unavailable or as remote.
    let report = reply.json()["durability"].take();
    let is_reported = (intent == Intent::Stop && report["state"] == "unavailable")
        || items(&report["data"]).any(|data| data["remote"] != 0);
    if !is_reported && let Some(hazard) = context.world(hazards).await.lasting(&before) {
        context.violation(Property::Honesty, format!("{hazard}, but {reply}"));
    }
    Ok(())
}

/// Runs `node check destroy --wait` for a while, and excludes other losses once it has succeeded.
/// The check never succeeds if the coding scheme tolerates only one failure.
pub async fn permit_destruction(context: &Context, site: Site) -> Option<Loss> {
    for _ in 0..ATTEMPTS_MAX {
        let loss = losses::planned(context).await;
        if check(context, Intent::Destroy, site).await.is_ok() {
            return Some(loss);
        }
        drop(loss);
        if !context.pause(POLL_INTERVAL).await {
            break;
        }
    }
    None
}

/// Waits until all partitions are settled and the entry of `site`, which may be null, is final.
async fn wait_until_settled(
    context: &Context,
    endpoint: Site,
    site: Site,
    is_final: fn(&Value) -> bool,
) -> Result<Reply, String> {
    let is_settled = move |list: &Value| {
        let entry = items(&list["nodes"]).find(|entry| entry["node"] == site.node.as_str());
        list["settled"] == list["partitions"] && is_final(entry.unwrap_or(&Value::Null))
    };
    endpoint::follow(context, endpoint, NODES, is_settled).await
}

/// Waits until the region has rebuilt the copies that do not depend on other regions.
async fn wait_until_rebuilt(context: &Context, endpoint: Site) -> Result<Reply, String> {
    let is_rebuilt = |response: &Value| {
        items(&response["durability"]["data"])
            .all(|data| data["rebuilding"].as_u64() <= data["remote"].as_u64() && data["state"] != "unknown")
    };
    endpoint::follow(context, endpoint, "/v1/cluster/durability?fresh=true", is_rebuilt).await
}

/// Runs `node add`.
pub async fn add(context: &Context, site: Site) -> Result<(), String> {
    context.eventually(|| Box::pin(try_add(context, site))).await
}

async fn try_add(context: &Context, site: Site) -> Result<(), String> {
    let endpoint = endpoint_for(context, site).await?;
    let started = losses::machine_time();
    let missing = move |world: &mut World| effects::missing_copies(world, endpoint);
    let before = context.world(missing).await;
    send_survey(
        context,
        endpoint,
        Call::post(format!("{NODES}/{}/add", site.node)),
    )
    .await
    .success()?;
    context
        .world(move |world| machines::set_membership(world, site, Membership::Member))
        .await;
    wait_until_settled(context, endpoint, site, |entry| entry["state"] == "active").await?;
    let reply = wait_until_rebuilt(context, endpoint).await?;
    context.reached("node added");
    // The command only promises the copies for which the region has a node and space.
    if context
        .world(move |world| effects::can_rebuild(world, endpoint))
        .await
        && items(&reply.json()["durability"]["data"])
            .all(|data| data["kind"] != "rows" || data["state"] == "complete")
        && !losses::has_occurred_since(context, started)
        && let Some(missing) = context.world(missing).await.lasting(&before)
    {
        context.violation(
            Property::Honesty,
            format!("{missing}, but adding {site} ended with {reply}"),
        );
    }
    Ok(())
}

/// Runs `node drain` once.
pub async fn drain(context: &Context, site: Site) -> Result<(), String> {
    let endpoint = endpoint_for(context, site).await?;
    let leadership = move |world: &mut World| effects::leadership(world, site);
    let before = context.world(leadership).await;
    send_survey(
        context,
        endpoint,
        Call::post(format!("{NODES}/{}/drain", site.node)),
    )
    .await
    .success()?;
    let is_drained = |entry: &Value| entry["state"] == "drained" && entry["leads"] == 0;
    let reply = wait_until_settled(context, endpoint, site, is_drained).await?;
    wait_until_rebuilt(context, endpoint).await?;
    context.reached("node drained");
    // A drained voter can win a later election, so only an unchanged term counts.
    if let Some(led) = context.world(leadership).await.lasting(&before) {
        context.violation(
            Property::Honesty,
            format!("{led}, but its drain ended with {reply}"),
        );
    }
    Ok(())
}

fn is_removed(entry: &Value) -> bool {
    entry.is_null() || (entry["state"] == "not_added" && entry["copies"] == 0)
}

/// Runs `node remove` until it reports that it is rebuilding. The manual allows the operator to
/// continue at that point.
pub async fn remove(context: &Context, site: Site) -> Result<(), String> {
    let attempt = || async move {
        let endpoint = endpoint_for(context, site).await?;
        let reply = send_survey(
            context,
            endpoint,
            Call::post(format!("{NODES}/{}/remove", site.node)),
        )
        .await;
        // An earlier attempt has completed if the node is not a member.
        if reply.status() == Some(404) {
            return Ok(reply);
        }
        reply.success()?;
        wait_until_settled(context, endpoint, site, is_removed).await
    };
    let reply = context.eventually(attempt).await?;
    context.reached("node removed");
    if let Some(partition) = context
        .world(move |world| effects::voting_partition(world, site))
        .await
    {
        let detail = format!("{site} votes in partition {partition}, but its removal ended with {reply}");
        context.violation(Property::Honesty, detail);
    }
    Ok(())
}

/// Runs `node recover` for nodes that have lost their data directories but not their object disks.
pub async fn recover(context: &Context, region: RegionId, lost: &[Site]) -> Result<(), String> {
    let names: Vec<&str> = lost.iter().map(|site| site.node.as_str()).collect();
    let path = &format!("{NODES}/recover?lost={}&confirm=true", names.join(","));
    let attempt = || async move {
        let endpoint = endpoint::pick(context, region).await?;
        let mut reply = send_survey(context, endpoint, Call::post(path.as_str())).await;
        // The manual prescribes the option, because the survey cannot count the detached disks.
        if reply.text().contains("--force") {
            context.reached("quorum recovery depends on adopted disks");
            reply = send_survey(context, endpoint, Call::post(format!("{path}&force=true"))).await;
        }
        reply.success()?;
        for site in lost {
            wait_until_settled(context, endpoint, *site, is_removed).await?;
        }
        wait_until_rebuilt(context, endpoint).await
    };
    context.eventually(attempt).await.map(drop)
}
