//! The operator's actions on machines.

use std::time::Duration;

use crate::swarm::Context;
use crate::world::site::Site;
use crate::world::volume::VolumeCondition;
use crate::world::{Membership, World};

/// Time that a machine needs to return with another data directory. Incarnations count seconds, so
/// it must exceed one second plus the clock error.
pub const REPLACEMENT_TIME: Duration = Duration::from_secs(2);
const SLOW_DISKS_PERCENT: u64 = 50;

/// Stops a node gracefully, and keeps it down until it is released.
pub async fn stop(context: &Context, site: Site) -> Result<(), String> {
    context
        .world(move |world| {
            world.hold(site);
            world.stop(site);
        })
        .await;
    let has_exited = move |world: &mut World| {
        if world.is_up(site) {
            return Err(format!("{site} does not shut down"));
        }
        Ok(())
    };
    context.eventually(|| context.world(has_exited)).await
}

/// Cuts a node's power, and keeps it down until it is released.
pub fn kill(world: &mut World, site: Site) {
    world.hold(site);
    world.crash(site, 0);
}

/// Releases a member, and waits until it serves requests.
pub async fn start(context: &Context, site: Site) -> Result<(), String> {
    context.world(move |world| world.release(site)).await;
    wait_until_serving(context, site).await
}

async fn wait_until_serving(context: &Context, site: Site) -> Result<(), String> {
    let is_serving = move |world: &mut World| {
        if world.is_serving(site) {
            return Ok(());
        }
        Err(format!("{site} does not start serving"))
    };
    context.eventually(|| context.world(is_serving)).await
}

/// Changes a node's status, and directs clients only to members. The machines of a departed region
/// stay unchanged.
pub fn set_membership(world: &mut World, site: Site, membership: Membership) {
    if !world.members_of(site.region).is_empty() {
        world.set_membership(site, membership);
        world.set_listed(site, membership == Membership::Member);
    }
}

pub async fn set_condition(context: &Context, site: Site, condition: VolumeCondition) {
    context.event(format!("the volumes of {site} are now {condition:?}"));
    context
        .world(move |world| world.machine(site).disk.set_condition(condition))
        .await;
}

/// Sometimes makes the object disks of a node slow, until its condition is reset.
pub async fn vary_disk_speed(context: &Context, site: Site) {
    if context.rng().percent(SLOW_DISKS_PERCENT) {
        set_condition(context, site, VolumeCondition::SlowObjectDisks).await;
    }
}
