//! Adds, drains and removes working nodes (`docs/operations/nodes.md`).

use std::sync::Arc;

use atoll_core::model::durability::Intent;
use atoll_core::model::ids::RegionId;
use futures_util::future::try_join_all;

use super::{Claim, Repeated, commands, machines, members, restarts};
use crate::swarm::operator::configuration;
use crate::swarm::{Context, Definition, losses};
use crate::world::Membership;
use crate::world::site::Site;
use crate::world::volume::VolumeCondition;

/// Adds one or two nodes, and then removes as many nodes concurrently.
pub const RESIZE_REGIONS: Definition = Definition {
    fits: |shape| shape.nodes >= 3,
    spare_nodes: 2,
    activity: Some(|_| Arc::new(Repeated(|context, region| Box::pin(resize(context, region))))),
    ..Definition::DEFAULT
};

/// Expands single-node regions to three nodes.
pub const GROW_REGIONS: Definition = Definition {
    percent: 5,
    fits: |shape| shape.nodes == 1,
    spare_nodes: 2,
    activity: Some(|_| Arc::new(Repeated(|context, region| Box::pin(grow(context, region))))),
    ..Definition::DEFAULT
};

/// Drains a node, restarts it and returns it to service.
pub const DRAIN_NODES: Definition = Definition {
    fits: |shape| shape.nodes >= 3,
    activity: Some(|_| Arc::new(Repeated(|context, region| Box::pin(drain(context, region))))),
    ..Definition::DEFAULT
};

const SINGLE_NODE_PERCENT: u64 = 70;

async fn spares(context: &Context, region: RegionId) -> Vec<Site> {
    context
        .world(move |world| {
            let mut sites = world.machines_of(region);
            sites.retain(|site| world.membership(*site) == Membership::Spare);
            sites
        })
        .await
}

async fn grow(context: &Context, region: RegionId) -> Result<(), String> {
    let added = spares(context, region).await;
    let Some(_claim) = Claim::region(context, region).await.filter(|_| !added.is_empty()) else {
        return Ok(());
    };
    add_nodes(context, &added).await?;
    context.reached("single-node region expanded");
    Ok(())
}

async fn resize(context: &Context, region: RegionId) -> Result<(), String> {
    let mut added = spares(context, region).await;
    if context.rng().percent(SINGLE_NODE_PERCENT) {
        added.truncate(1);
    }
    let Some(claim) = Claim::new(context, &added) else {
        return Ok(());
    };
    add_nodes(context, &added).await?;
    drop(claim);
    let candidates = members(context, region).await.into_iter();
    let claims: Vec<Claim> = candidates
        .filter_map(|site| Claim::new(context, &[site]))
        .take(added.len())
        .collect();
    let mut removals = Vec::new();
    for claim in &claims {
        removals.push(remove_node(context, claim.sites[0]));
    }
    if try_join_all(removals).await?.len() > 1 {
        context.reached("nodes removed concurrently");
    }
    configuration::reload_all(context).await
}

async fn add_nodes(context: &Context, sites: &[Site]) -> Result<(), String> {
    configuration::edit(context, |file| sites.iter().for_each(|site| file.add_node(*site))).await;
    configuration::reload_all(context).await?;
    for &site in sites {
        context
            .world(move |world| {
                machines::set_membership(world, site, Membership::Joining);
                world.boot(site);
            })
            .await;
    }
    for &site in sites {
        join(context, site).await?;
    }
    Ok(())
}

/// Adds a node that has been started with an empty data directory.
pub(super) async fn join(context: &Context, site: Site) -> Result<(), String> {
    machines::vary_disk_speed(context, site).await;
    commands::add(context, site).await?;
    machines::set_condition(context, site, VolumeCondition::Normal).await;
    Ok(())
}

async fn remove_node(context: &Context, site: Site) -> Result<(), String> {
    context
        .world(move |world| machines::set_membership(world, site, Membership::Removed))
        .await;
    commands::remove(context, site).await?;
    let check = || async move {
        let loss = losses::planned(context).await;
        commands::check(context, Intent::Destroy, site)
            .await
            .map(|()| loss)
    };
    let _loss = context.eventually(check).await?;
    machines::stop(context, site).await?;
    context
        .world(move |world| {
            world.replace_disk(site);
            world.set_membership(site, Membership::Spare);
            world.release(site);
        })
        .await;
    configuration::edit(context, |file| file.remove_node(site)).await;
    Ok(())
}

async fn drain(context: &Context, region: RegionId) -> Result<(), String> {
    let Some(claim) = Claim::any_member(context, region).await else {
        return Ok(());
    };
    let site = claim.sites[0];
    context.eventually(|| commands::drain(context, site)).await?;
    restarts::restart(context, site).await?;
    commands::add(context, site).await
}
