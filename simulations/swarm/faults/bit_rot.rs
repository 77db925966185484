//! Corrupts and removes object data on running nodes, within the reported tolerance.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::swarm::{Activity, Context, Definition, Feature, losses};
use crate::world::World;
use crate::world::site::Site;

pub const BIT_ROT: Definition = Definition {
    percent: 25,
    fits: |shape| shape.nodes > 1,
    requires: &[Feature::ErasureCoding],
    activity: Some(|_| Arc::new(BitRot)),
    ..Definition::DEFAULT
};

const PAUSE: Duration = Duration::from_secs(2);
/// The shares of a node's files that one fault can affect.
const DAMAGE_PERCENTS: [u64; 3] = [10, 50, 100];
/// Percentage of the affected shards that disappear. A chunk whose file has disappeared stays in the
/// index, and thus behaves like a corrupt chunk.
const LOST_PERCENT: u64 = 40;

struct BitRot;

fn damage(context: &Context, world: &World, site: Site) {
    let rng = context.rng();
    let percent = *rng.pick(&DAMAGE_PERCENTS);
    for disk in world.machine(site).disk.with_copies() {
        for id in disk
            .chunks()
            .intact()
            .into_keys()
            .filter(|_| rng.percent(percent))
        {
            context.event(format_args!("{site}: damaging chunk {id}"));
            context.reached("chunk corrupted on disk");
            disk.chunks().corrupt(&id);
        }
        for id in disk.shards.intact().into_iter().filter(|_| rng.percent(percent)) {
            context.event(format_args!("{site}: damaging shard {id}"));
            if rng.percent(LOST_PERCENT) {
                context.reached("shard file lost");
                disk.shards.lose(id);
            } else {
                context.reached("shard corrupted on disk");
                disk.shards.corrupt(id);
            }
        }
    }
}

#[async_trait]
impl Activity for BitRot {
    async fn run(&self, context: &Context) -> Result<(), String> {
        while context.pause(PAUSE).await {
            let region = context.random_region();
            let members = context.world(move |world| world.members_of(region)).await;
            if members.is_empty() {
                continue;
            }
            let site = *context.rng().pick(&members);
            if let Some(_loss) = losses::permit_beyond_quorum(context, &[site]).await {
                let shared = context.clone();
                context.world(move |world| damage(&shared, world, site)).await;
            }
        }
        Ok(())
    }
}
