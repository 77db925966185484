//! Checks that no node reports a tolerance from a survey that predates a detected corruption. The rule
//! applies at once to the node that has read the corrupt copy, and a few seconds later to its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_runtime::env::ShardStore as _;

use super::honesty::REACTION_SAMPLES;
use super::oracle::{Engine, Holdings};
use crate::evidence::Moment;
use crate::swarm::{Context, Feature, losses};
use crate::world::World;
use crate::world::site::Site;

/// The faults that can keep a node's report from reaching a peer that does not suspect the node.
const DELAYING_FAULTS: [Feature; 4] = [
    Feature::Partitions,
    Feature::StaleMetadata,
    Feature::SlowLinks,
    Feature::Freezes,
];

/// The corruptions that reads have found on one disk.
struct Detected {
    count: u64,
    /// The last sample before the latest detection.
    after: Moment,
    samples_since: usize,
}

#[derive(Default)]
pub(super) struct Detections {
    sampled_at: Moment,
    disks: BTreeMap<(Engine, Site), Detected>,
}

impl Detections {
    fn sample(&mut self, world: &World, all: &BTreeMap<Engine, Holdings>) {
        let mut previous = std::mem::take(&mut self.disks);
        for (&engine, holdings) in all {
            let members = world.members_of(engine.region);
            for (&site, disk) in holdings.disks.iter().filter(|(site, _)| members.contains(site)) {
                let count = disk.chunks().corruptions_detected() + disk.shards.corruptions_detected();
                let (after, samples_since) = match previous.remove(&(engine, site)) {
                    Some(known) if count > known.count => (self.sampled_at, 0),
                    Some(known) => (known.after, known.samples_since + 1),
                    None => (Moment::default(), 0),
                };
                self.disks.insert(
                    (engine, site),
                    Detected {
                        count,
                        after,
                        samples_since,
                    },
                );
            }
        }
        self.sampled_at = losses::machine_time();
    }

    /// Samples the disks, and checks the report of every member.
    pub(super) fn check(
        &mut self,
        context: &Context,
        world: &World,
        all: &BTreeMap<Engine, Holdings>,
    ) -> Result<(), String> {
        self.sample(world, all);
        let is_connected = !DELAYING_FAULTS.iter().any(|fault| context.plan().has(*fault));
        for (&(engine, finder), detected) in self.disks.iter().filter(|(_, detected)| detected.count > 0) {
            let has_spread = is_connected && detected.samples_since >= REACTION_SAMPLES;
            for site in world.members_of(engine.region) {
                if (site == finder || has_spread)
                    && let Some(age) = age_of_tolerance(world, engine, site)
                    && detected.after + age > self.sampled_at
                {
                    return Err(format!(
                        "in {engine}, {site} reports a tolerance from {age:?} ago, although {finder} found a corrupt copy {} samples ago",
                        detected.samples_since
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns the age of a node's survey, or `None` if the node reports no tolerance.
fn age_of_tolerance(world: &World, engine: Engine, site: Site) -> Option<Duration> {
    let global = world.handles(site).filter(|_| !world.is_frozen(site))?;
    let placed = world.placement_engines(site);
    let handles = match engine.copy {
        Some(copy) => &placed.iter().find(|running| running.copy == copy)?.handles,
        None => &global,
    };
    let checker = &handles.health_checker;
    world.enter(site, || {
        checker.durability_report().failure_tolerance?;
        Some(checker.durability.survey()?.started_at.elapsed())
    })?
}
