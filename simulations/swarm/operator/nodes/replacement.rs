//! Replaces nodes and object disks, as planned or after a failure (`docs/operations/nodes.md`).

use std::sync::Arc;

use atoll_core::model::ids::RegionId;
use atoll_runtime::env::store::StoreError;

use super::machines::REPLACEMENT_TIME;
use super::{ATTEMPTS_MAX, Claim, POLL_INTERVAL, Repeated, commands, machines, members, membership};
use crate::swarm::{Call, Context, Definition, Property, losses};
use crate::world::Membership;
use crate::world::site::Site;
use crate::world::volume::VolumeCondition;

/// Wipes the nodes of a region in turn, each as soon as `node check destroy` allows it.
pub const REPLACE_NODES: Definition = Definition {
    fits: |shape| shape.nodes >= 3,
    activity: Some(|_| {
        Arc::new(Repeated(|context, region| {
            Box::pin(replace_nodes(context, region))
        }))
    }),
    ..Definition::DEFAULT
};

/// Replaces the object disks of a region in turn, each as soon as `node check destroy` allows it.
pub const REPLACE_DISKS: Definition = Definition {
    activity: Some(|_| {
        Arc::new(Repeated(|context, region| {
            Box::pin(replace_disks(context, region))
        }))
    }),
    ..REPLACE_NODES
};

/// Destroys a node, or only its data directory, and replaces it.
pub const LOSE_NODES: Definition = Definition {
    activity: Some(|_| Arc::new(Repeated(|context, region| Box::pin(lose_node(context, region))))),
    ..REPLACE_NODES
};

/// Makes the rows of a node unreadable, and follows the advice of its status.
pub const CORRUPT_NODES: Definition = Definition {
    percent: 8,
    activity: Some(|_| {
        Arc::new(Repeated(|context, region| {
            Box::pin(corrupt_node(context, region))
        }))
    }),
    ..REPLACE_NODES
};

const INJECTED_CORRUPTION: &str = "injected corruption";
/// Percentage of lost nodes whose object disks survive.
const ADOPTION_PERCENT: u64 = 50;

async fn replace_nodes(context: &Context, region: RegionId) -> Result<(), String> {
    for site in members(context, region).await {
        if !context.is_healed()
            && let Some(_claim) = Claim::member(context, site).await
            && let Some(loss) = commands::permit_destruction(context, site).await
        {
            machines::stop(context, site).await?;
            retire(context, site).await?;
            drop(loss);
            rejoin(context, site).await?;
            context.reached("working node replaced");
        }
    }
    Ok(())
}

/// Removes a stopped node, and then erases its disks.
async fn retire(context: &Context, site: Site) -> Result<(), String> {
    context
        .world(move |world| machines::set_membership(world, site, Membership::Removed))
        .await;
    commands::remove(context, site).await?;
    context
        .world(move |world| {
            world.replace_disk(site);
            machines::set_membership(world, site, Membership::Joining);
        })
        .await;
    Ok(())
}

async fn rejoin(context: &Context, site: Site) -> Result<(), String> {
    context.world(move |world| world.release(site)).await;
    membership::join(context, site).await
}

async fn replace_disks(context: &Context, region: RegionId) -> Result<(), String> {
    let mut claims = Vec::new();
    for site in members(context, region).await {
        if !context.is_healed()
            && let Some(claim) = Claim::member(context, site).await
            && let Some(_loss) = commands::permit_destruction(context, site).await
        {
            claims.push(claim);
            machines::stop(context, site).await?;
            machines::vary_disk_speed(context, site).await;
            context
                .world(move |world| {
                    for disk in world.machine(site).disk.with_copies() {
                        disk.chunks().clear();
                        disk.shards.clear();
                    }
                    world.release(site);
                })
                .await;
            context.event(format!("{site} has new object disks"));
            context.reached("object disks replaced");
        }
    }
    for claim in claims {
        machines::set_condition(context, claim.sites[0], VolumeCondition::Normal).await;
    }
    Ok(())
}

async fn lose_node(context: &Context, region: RegionId) -> Result<(), String> {
    let Some(claim) = Claim::any_member(context, region).await else {
        return Ok(());
    };
    let Some(loss) = losses::permit(context, &claim.sites).await else {
        return Ok(());
    };
    let site = claim.sites[0];
    let keeps_object_disks = context.rng().percent(ADOPTION_PERCENT);
    context
        .world(move |world| {
            machines::kill(world, site);
            machines::set_membership(world, site, Membership::Joining);
            if keeps_object_disks {
                world.replace_data_directory(site);
            } else {
                world.replace_disk(site);
            }
        })
        .await;
    drop(loss);
    // A supervisor restarts the empty node before the operator has removed it.
    context.sleep(REPLACEMENT_TIME).await;
    context.world(move |world| world.release(site)).await;
    commands::remove(context, site).await?;
    membership::join(context, site).await?;
    context.reached(if keeps_object_disks {
        "object disks adopted"
    } else {
        "lost node replaced"
    });
    Ok(())
}

async fn corrupt_node(context: &Context, region: RegionId) -> Result<(), String> {
    let Some(claim) = Claim::any_member(context, region).await else {
        return Ok(());
    };
    let Some(loss) = losses::permit(context, &claim.sites).await else {
        return Ok(());
    };
    let site = claim.sites[0];
    let error = StoreError::Corrupted {
        path: "simulated".into(),
        detail: INJECTED_CORRUPTION.to_owned(),
    };
    context.event(format!("the rows of {site} are corrupt"));
    context
        .world(move |world| world.machine(site).disk.contents().set_read_error(Some(error)))
        .await;
    check_advice(context, site).await;
    machines::stop(context, site).await?;
    retire(context, site).await?;
    drop(loss);
    rejoin(context, site).await
}

/// Checks the remedy in a node's status, if a read detects the corruption within a few seconds.
async fn check_advice(context: &Context, site: Site) {
    for _ in 0..ATTEMPTS_MAX {
        context.sleep(POLL_INTERVAL).await;
        let status = context.send(site, &Call::get("/v1/cluster/status")).await.json();
        let problem = commands::items(&status["problems"])
            .find(|problem| problem["summary"].to_string().contains(INJECTED_CORRUPTION));
        if let Some(problem) = problem {
            context.reached("corrupt node reported");
            if !problem["remedy"].to_string().contains("Replace the node") {
                context.violation(
                    Property::Honesty,
                    format!("only {site} is corrupt, but it reports {problem}"),
                );
            }
            return;
        }
    }
}
