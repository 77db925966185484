//! The `--regions` campaign: regions join a cluster under load and faults (decision 0064).
//!
//! The last regions of the run are missing from the founders' configuration. They start after the
//! cluster has been created, and an operator tries to add all of them at once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::cluster::{Epoch, MemberState, RegionList, RegionListComparison};
use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;

use crate::evidence::Moment;
use crate::faults::chaos::Chaos;
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::world::{CallResult, Membership, World};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 3] = ["region promoted", "region change rejected", SPLIT];
pub const SEEDS_THAT_REACH_ALL: u64 = 20;
const SPLIT: &str = "learner partitioned with a minority";

/// Interval between the operator's attempts.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for an attempt.
const TIMEOUT: Duration = Duration::from_secs(12);
/// Duration of the partition that separates a learner and one voter from the other voters.
const SPLIT_DURATION: Duration = Duration::from_secs(8);

/// Returns the run for a seed. Every fourth seed has multi-node regions, and every odd seed
/// partitions the learner together with a minority of the voters.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "joining regions");
    let nodes = if seed.is_multiple_of(4) { 3 } else { 1 };
    let mut params = RunParams::draw_with_nodes(seed, nodes);
    params.churn = None;
    params.duration = Duration::from_secs(20);
    (params.regions, params.joining_regions) = match nodes {
        1 if seed % 2 == 1 => (5, 2),
        1 => *rng.pick(&[(2, 1), (3, 1), (3, 2), (4, 1), (5, 2)]),
        _ => *rng.pick(&[(2, 1), (3, 1)]),
    };
    params.workload.majority_percent = *rng.pick(&[10, 50]);
    if rng.percent(30) {
        params.faults = Faults::default();
    }
    params.with_activity_panics()
}

/// Adds the joining regions, and checks the region lists of all nodes.
pub struct RegionOperator {
    rng: Rng,
    founders: Vec<RegionId>,
    joining: Vec<RegionId>,
    next: Moment,
    is_split_pending: bool,
    /// The first list that was observed for each epoch.
    lists: BTreeMap<Epoch, Arc<RegionList>>,
}

impl RegionOperator {
    /// Boots the joining regions, which then wait to be added.
    pub fn start(params: &RunParams, world: &mut World) -> Self {
        let regions = world.regions().into_iter();
        let (joining, founders): (Vec<_>, Vec<_>) = regions.partition(|id| world.sites_of(*id).is_empty());
        for region in &joining {
            for site in world.machines_of(*region) {
                world.set_membership(site, Membership::Member);
                world.set_listed(site, true);
                world.boot(site);
            }
        }
        let rng = Rng::new(params.seed, "operator of regions");
        Self {
            next: world.now() + rng.up_to(Duration::from_secs(4)),
            is_split_pending: params.seed % 2 == 1 && founders.len() > 2,
            rng,
            founders,
            joining,
            lists: BTreeMap::new(),
        }
    }

    /// Checks the lists, and requests the additions that are still missing.
    pub fn act(&mut self, world: &World) {
        if self.joining.is_empty() {
            return;
        }
        self.check_lists(world);
        if world.now() < self.next {
            return;
        }
        self.next = world.now() + INTERVAL;
        let latest = self.lists.values().next_back();
        for region in &self.joining {
            if latest.is_none_or(|list| list.state(region).is_none()) {
                request_addition(world, *self.rng.pick(&self.founders), *region);
            }
        }
    }

    /// Partitions the first founder and the joining regions from the other founders, as soon as
    /// that founder has a learner. Its side must not form a quorum.
    pub fn inject_split(&mut self, world: &World, chaos: &mut Chaos) {
        if !self.is_split_pending {
            return;
        }
        let first = world.sites_of(self.founders[0]).into_iter();
        let mut handles = first.filter_map(|site| world.handles(site));
        if handles.any(|handles| handles.peers.list().changing().next().is_some()) {
            self.is_split_pending = false;
            world.recorder().reached(SPLIT);
            chaos.separate(world, &self.founders[1..], world.now() + SPLIT_DURATION);
        }
    }

    /// Checks that there is one list per epoch, and that no list has two changes in progress.
    fn check_lists(&mut self, world: &World) {
        let recorder = world.recorder();
        for site in world.sites() {
            let Some(handles) = world.handles(site) else {
                continue;
            };
            let list = handles.peers.list();
            match self.lists.get(&list.epoch()) {
                _ if list.is_provisional() => {}
                Some(first) if first.compare(list) == RegionListComparison::Conflicting => {
                    recorder.report_violation(
                        "regions",
                        format!("{site} has {list}, but another node had {first}"),
                    );
                }
                Some(_) => {}
                None => {
                    recorder.event(format_args!("{site} follows {list}"));
                    match list.changing().count() {
                        0 if list.epoch() > Epoch::FIRST => recorder.reached("region promoted"),
                        0 | 1 => {}
                        _ => recorder
                            .report_violation("regions", format!("{list} has several changes in progress")),
                    }
                    self.lists.insert(list.epoch(), Arc::clone(list));
                }
            }
        }
    }

    /// Describes a node on which a joining region is not active yet, if there is any.
    pub fn unfinished(&self, world: &World) -> Option<String> {
        world.sites().into_iter().find_map(|site| {
            let handles = world.handles(site)?;
            let list = handles.peers.list();
            let is_active = |region| list.state(region) == Some(MemberState::Active);
            (!self.joining.iter().all(is_active)).then(|| format!("{site} still follows {list}"))
        })
    }
}

fn request_addition(world: &World, endpoint: RegionId, region: RegionId) {
    let config = &world.machine(world.sites_of(region)[0]).cluster;
    let nodes: Vec<String> = config
        .region(&region)
        .expect("a node lists its region")
        .nodes()
        .iter()
        .map(|node| format!("{}={}", node.id, node.quic))
        .collect();
    let target = format!("/v1/cluster/regions?region={region}&nodes={}", nodes.join(","));
    let request = Request::post(target)
        .body(Body::empty())
        .expect("the target is valid");
    let gateway = world.gateway();
    let recorder = world.recorder().clone();
    let delay = world.tick;
    recorder.event(format_args!("command to {endpoint}: add region {region}"));
    world.spawn_client(async move {
        if let CallResult::Responded(response) = gateway.call(endpoint, request, delay, TIMEOUT).await {
            let status = response.status();
            recorder.event(format_args!(
                "response from {endpoint} for adding {region}: {status}"
            ));
            if status == 409 {
                recorder.reached("region change rejected");
            }
        }
    });
}
