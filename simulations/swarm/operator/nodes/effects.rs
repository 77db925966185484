//! The true state of a region, with which the results of `atoll node` commands are compared.

use std::collections::BTreeMap;

use atoll_core::model::durability::Intent;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::{ChunkId, DiskState};
use atoll_runtime::env::ShardStore as _;

use crate::runner::params::DEFAULT_REPLICAS;
use crate::swarm::properties::oracle::{Engine, Holdings};
use crate::world::World;
use crate::world::site::Site;

/// Descriptions of the facts that contradict a command's success, by a key that identifies the fact.
#[derive(Default)]
pub struct Findings(BTreeMap<String, String>);

impl Findings {
    /// Returns a fact that was already true before the command. A newer fact may have arisen after
    /// the server's check.
    pub fn lasting(self, before: &Self) -> Option<String> {
        self.0
            .into_iter()
            .find_map(|(key, description)| before.0.contains_key(&key).then_some(description))
    }
}

/// Finds the reasons why `target` must not be stopped or destroyed.
pub fn hazards(world: &World, endpoint: Site, intent: Intent, target: Site) -> Findings {
    let mut findings = Findings::default();
    let all = world.sites_of(target.region);
    let others: Vec<Site> = all.iter().copied().filter(|site| *site != target).collect();
    // The check of a region's only node relies on other regions.
    if world.members_of(target.region) == [target] {
        return findings;
    }
    let required = usize::from(intent == Intent::Destroy);
    for engine in Engine::running_on(world, endpoint) {
        let with = Holdings::read(world, engine, &all);
        let without = Holdings::read(world, engine, &others);
        for &chunk in with.needed.keys() {
            let remaining = without.tolerance(chunk);
            if remaining < Some(required) && remaining < with.tolerance(chunk) {
                let description = format!("{} depends on {target}", with.describe(chunk));
                findings.0.insert(format!("{engine} {chunk}"), description);
            }
        }
    }
    if all.len() == DEFAULT_REPLICAS && world.is_serving(target) {
        for site in others.into_iter().filter(|site| !world.is_up(*site)) {
            let description = format!("the quorum needs {target} while {site} is down");
            findings
                .0
                .insert(format!("{site} {:?}", world.boot_id(site)), description);
        }
    }
    findings
}

/// Finds the readable chunks that survive fewer failures than their replicas or stripes should.
pub fn missing_copies(world: &World, endpoint: Site) -> Findings {
    let mut findings = Findings::default();
    for engine in Engine::running_on(world, endpoint) {
        let holdings = Holdings::read(world, engine, &world.sites_of(endpoint.region));
        for &chunk in holdings.needed.keys() {
            if holdings
                .tolerance(chunk)
                .is_some_and(|tolerance| tolerance < target_tolerance(&holdings, chunk))
            {
                let description = format!("{} is missing copies", holdings.describe(chunk));
                findings.0.insert(format!("{engine} {chunk}"), description);
            }
        }
    }
    findings
}

fn target_tolerance(holdings: &Holdings, chunk: ChunkId) -> usize {
    let packs = holdings
        .catalog
        .values()
        .filter(|pack| holdings.packs[&pack.id].has(chunk));
    let parities = packs.filter_map(|pack| Some(usize::from(pack.stripe.as_ref()?.scheme.parity)));
    parities.fold(DEFAULT_REPLICAS - 1, usize::min)
}

/// Returns whether every node of the endpoint's region is a running member with free space.
pub fn can_rebuild(world: &World, endpoint: Site) -> bool {
    let members = world.members_of(endpoint.region);
    let has_space = |site: Site| {
        let disks = world.machine(site).disk.shards.disks();
        disks.iter().all(|disk| disk.state == DiskState::Healthy)
    };
    members.len() >= DEFAULT_REPLICAS
        && members == world.sites_of(endpoint.region)
        && members
            .iter()
            .all(|site| world.is_serving(*site) && has_space(*site))
}

/// Finds the partitions that a node leads with a valid lease.
pub fn leadership(world: &World, site: Site) -> Findings {
    let mut findings = Findings::default();
    let Some(handles) = world.handles(site).filter(|_| !world.is_frozen(site)) else {
        return findings;
    };
    for (partition, term) in handles.groups.led() {
        if world.enter(site, || handles.groups.leads_by_lease(partition)) == Some(true) {
            let description = format!("{site} still leads partition {partition} in {term:?}");
            findings.0.insert(description.clone(), description);
        }
    }
    findings
}

/// Returns a partition whose latest applied membership has `site` as a voter.
pub fn voting_partition(world: &World, site: Site) -> Option<PartitionId> {
    world.partitions().ids().find(|partition| {
        let replicas = world
            .sites_of(site.region)
            .into_iter()
            .filter_map(|node| world.applied(node, *partition));
        let latest = replicas.max_by_key(|applied| applied.last.map(|id| (id.term, id.index)));
        latest.is_some_and(|applied| {
            applied
                .members
                .voters
                .iter()
                .flatten()
                .any(|voter| voter.node() == Some(site.node))
        })
    })
}
