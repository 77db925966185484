//! Rolling restarts and upgrades (`docs/operations/upgrades.md`).

use std::sync::Arc;

use async_trait::async_trait;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::durability::Intent;
use atoll_core::model::ids::RegionId;

use super::{Claim, PAUSE, Repeated, commands, in_region, machines, members};
use crate::runner::params::DEFAULT_REPLICAS;
use crate::swarm::{Activity, Call, Context, Definition, Property, Target};
use crate::world::raft_state::stored_identity;
use crate::world::site::Site;
use crate::world::{Membership, World};

pub const ROLLING_RESTARTS: Definition = Definition {
    percent: 10,
    activity: Some(|_| Arc::new(Repeated(|context, region| Box::pin(restart_all(context, region))))),
    ..Definition::DEFAULT
};

/// Starts the cluster at the level of release 1.0.0, upgrades every node and finalizes.
pub const UPGRADE: Definition = Definition {
    percent: 8,
    activity: Some(|_| Arc::new(Upgrade)),
    ..Definition::DEFAULT
};

async fn restart_all(context: &Context, region: RegionId) -> Result<(), String> {
    for site in members(context, region).await {
        if !context.is_healed()
            && let Some(_claim) = Claim::member(context, site).await
        {
            restart(context, site).await?;
        }
    }
    Ok(())
}

/// Restarts a node as soon as `node check stop` allows it.
pub(super) async fn restart(context: &Context, site: Site) -> Result<(), String> {
    // The check of a smaller region never passes if some data is stored in no other region.
    if members(context, site.region).await.len() >= DEFAULT_REPLICAS {
        context
            .eventually(|| commands::check(context, Intent::Stop, site))
            .await?;
        context.reached("node stopped after a check");
    } else if commands::check(context, Intent::Stop, site).await.is_err() {
        context.reached("restart interrupted the service");
    }
    machines::stop(context, site).await?;
    context.world(move |world| world.release(site)).await;
    Ok(())
}

struct Upgrade;

fn all_machines(world: &World) -> Vec<Site> {
    world
        .regions()
        .into_iter()
        .flat_map(|region| world.machines_of(region))
        .collect()
}

#[async_trait]
impl Activity for Upgrade {
    fn before_boot(&self, _: &Context, world: &mut World) {
        for site in world.sites() {
            world.install(site, FeatureLevel::COMMIT_CHECKSUMS);
        }
    }

    async fn run(&self, context: &Context) -> Result<(), String> {
        context.pause(PAUSE).await;
        let mut sites = context.world(|world| all_machines(world)).await;
        while !sites.is_empty() {
            let site = sites.swap_remove(context.rng().index(sites.len()));
            in_region(context, site.region, Box::pin(upgrade(context, site))).await?;
            if finalize(context).await.is_err() {
                context.reached("premature finalization failed");
            }
        }
        context.eventually(|| finalize(context)).await
    }
}

async fn upgrade(context: &Context, site: Site) -> Result<(), String> {
    let claim =
        || async move { Claim::new(context, &[site]).ok_or_else(|| format!("{site} stays in maintenance")) };
    let _claim = context.eventually(claim).await?;
    let install = move |world: &mut World| {
        let is_outdated = world.machine(site).supported_level < FeatureLevel::LATEST;
        world.install(site, FeatureLevel::LATEST);
        is_outdated && world.membership(site) == Membership::Member
    };
    if context.world(install).await {
        restart(context, site).await?;
    }
    Ok(())
}

/// Runs `upgrade finalize` once, and fails unless it has finalized the latest level.
async fn finalize(context: &Context) -> Result<(), String> {
    let before = context.world(|world| downgradable(world)).await;
    let reply = context
        .send(Target::Any, &Call::post("/v1/cluster/upgrade/finalize"))
        .await
        .success()?;
    let response = reply.json();
    // No node that responded has been upgraded yet.
    if response["target_level"] != FeatureLevel::LATEST.0 {
        return Err(reply.to_string());
    }
    let mut remaining = context.world(|world| downgradable(world)).await;
    remaining.retain(|site| before.contains(site) && context.regions().contains(&site.region));
    if response["feature_level"] != FeatureLevel::LATEST.0 || !remaining.is_empty() {
        let detail =
            format!("the upgrade is incomplete, and {remaining:?} accept the old release, but {reply}");
        context.violation(Property::Honesty, detail);
    }
    context.reached("upgrade finalized");
    Ok(())
}

/// Returns the members whose original data directory an older binary can open. A replaced or restored
/// directory receives the level later.
fn downgradable(world: &World) -> Vec<Site> {
    let mut sites = world.sites();
    sites.retain(|site| {
        let identity = stored_identity(world.machine(*site).disk.contents());
        world.membership(*site) == Membership::Member
            && world.incarnations(*site).len() == 1
            && identity.is_some_and(|identity| identity.level().required < FeatureLevel::LATEST)
    });
    sites
}
