//! Partitions one node from the leader of the system partition, while the other partitions change
//! their leaders. The node can then lead a partition with outdated settings, keys and consumers.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::partitions::SYSTEM_PARTITION;

use crate::swarm::{Activity, Context, Definition};
use crate::world::World;
use crate::world::site::Site;

pub const STALE_METADATA: Definition = Definition {
    percent: 10,
    fits: |shape| shape.nodes >= 3,
    params: |_, params| params.partitions = params.partitions.max(PARTITIONS_MIN),
    activity: Some(|_| Arc::new(StaleMetadata)),
    ..Definition::DEFAULT
};

/// Lets every node of a three-node region lead a partition.
const PARTITIONS_MIN: u64 = 4;
const PAUSE: Duration = Duration::from_secs(4);

fn leads_system(world: &World, site: Site) -> bool {
    world
        .handles(site)
        .is_some_and(|handles| handles.groups.leads(SYSTEM_PARTITION))
}

struct StaleMetadata;

#[async_trait]
impl Activity for StaleMetadata {
    async fn run(&self, context: &Context) -> Result<(), String> {
        let region = context.random_region();
        let leader_first = move |world: &mut World| {
            let mut sites = world.members_of(region);
            sites.sort_by_key(|site| !leads_system(world, *site));
            sites
        };
        let sites = context.world(leader_first).await;
        let [leader, stale, other, ..] = sites[..] else {
            return Ok(());
        };
        let fabric = context.world(|world| world.fabric().clone()).await;
        fabric.set_blocked(leader, stale, true);
        fabric.set_blocked(stale, leader, true);
        while context.pause(PAUSE).await {
            // A node that stops gracefully hands its partitions to the other nodes.
            context.world(move |world| world.stop(other)).await;
            while context.world(move |world| world.is_stopping(other)).await {}
            context.world(move |world| world.boot(other)).await;
        }
        fabric.set_blocked(leader, stale, false);
        fabric.set_blocked(stale, leader, false);
        Ok(())
    }
}
