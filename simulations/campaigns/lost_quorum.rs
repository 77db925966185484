//! Destroys a majority of a Raft group while clients write, and recovers the region with
//! `atoll node recover` (decision 0067). Shares the workload and checks of [`crate::campaigns::rollback`].

use std::time::Duration;

use atoll_core::model::ids::{PartitionId, RegionId};
use axum::body::Body;
use axum::http::Request;

use crate::campaigns::rollback::{CLIENT_TIMEOUT, NAMESPACE, Rollback, run_for};
use crate::faults::chaos::CRASH_STEPS_MAX;
use crate::rng::Rng;
use crate::runner::params::{DEFAULT_REPLICAS, Faults, RunParams};
use crate::runner::run::{RESPONSE_TIMEOUT, call, wait_until};
use crate::world::site::Site;
use crate::world::{CallResult, Membership, World};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 5] = [
    "group rebuilt after a lost quorum",
    "group rebuilt without a replica",
    "survivor crashed during a recovery",
    "lost node fenced after returning",
    "rolled-back write recovered from another region",
];

pub const SEEDS_THAT_REACH_ALL: u64 = 40;

/// Maximum number of times that the operator runs the command, once per second.
const ATTEMPTS_MAX: usize = 30;
/// Number of writes to each isolated survivor, which suffices to reach most partitions.
const ISOLATED_WRITES: usize = 8;

/// Returns the run for a seed. Odd seeds have regions of three nodes, and even seeds of five.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "lost quorum");
    let mut params = RunParams::draw_with_nodes(seed, if seed.is_multiple_of(2) { 5 } else { 3 });
    params.regions = *rng.pick(&[1, 2, 2, 2]);
    params.replicas = if params.nodes == 5 && rng.percent(20) {
        5
    } else {
        DEFAULT_REPLICAS
    };
    params.churn = None;
    params.workload.home_writes = false;
    params.faults = Faults {
        crash: rng.sometimes(30, 3),
        cut: rng.sometimes(20, 2),
        ..Faults::default()
    };
    params.rollback = Some(Rollback::LOST_QUORUM);
    params
}

/// The nodes of a region after a disaster.
pub struct Disaster {
    rng: Rng,
    pub lost: Vec<Site>,
    pub survivors: Vec<Site>,
}

impl Disaster {
    /// Destroys a majority or all of the voters of one group, and leaves at least one node.
    pub fn strike(params: &RunParams, world: &mut World, region: RegionId) -> Self {
        let rng = Rng::new(params.seed, "disaster");
        run_for(world, Duration::from_millis(rng.between(1000, 4000)));
        let mut survivors = world.sites_of(region);
        let partitions: Vec<PartitionId> = world.partitions().ids().collect();
        let partition = *rng.pick(&partitions);
        let is_voter = |site: &Site| {
            let applied = world.applied(*site, partition);
            let member = world.member(*site);
            let voters = applied.map(|applied| applied.members.voters).unwrap_or_default();
            member.is_some_and(|member| voters.iter().any(|voters| voters.contains(&member.into())))
        };
        let mut lost: Vec<Site> = survivors.iter().copied().filter(is_voter).collect();
        let first = rng.index(lost.len());
        lost.rotate_left(first);
        let isolation = params.rollback.and_then(|rollback| rollback.survivor_isolation);
        if isolation.is_some() {
            // Only a leader appends entries while it is isolated, so a leader must survive.
            lost.sort_by_key(|site| {
                world
                    .handles(*site)
                    .map(|node| node.groups.leads_group(partition))
            });
        }
        lost.truncate((lost.len() / 2 + 1 + rng.index(2)).min(survivors.len() - 1));
        survivors.retain(|site| !lost.contains(site));
        let disaster = Self { rng, lost, survivors };
        // The survivors fall behind, and their last entries may be replaced on the lost nodes.
        if isolation.is_some() || disaster.rng.percent(60) {
            disaster.set_partitioned(world, true);
            disaster.write_to_survivors(world);
            let drawn = Duration::from_millis(disaster.rng.between(500, 5000));
            run_for(world, isolation.unwrap_or(drawn));
        }
        disaster.stop_lost_nodes(world);
        if isolation.is_some() || disaster.rng.percent(50) {
            disaster.reset_connections(world);
        }
        disaster.set_partitioned(world, false);
        for site in &disaster.survivors {
            if disaster.rng.percent(30) {
                world.crash(*site, disaster.rng.below(CRASH_STEPS_MAX));
                world.boot(*site);
            }
        }
        run_for(world, Duration::from_secs(2));
        disaster
    }

    fn set_partitioned(&self, world: &World, is_partitioned: bool) {
        for survivor in &self.survivors {
            for lost in &self.lost {
                world.fabric().set_blocked(*survivor, *lost, is_partitioned);
                world.fabric().set_blocked(*lost, *survivor, is_partitioned);
            }
        }
    }

    /// Discards the delayed messages of the lost nodes, which would truncate the survivors' logs.
    fn reset_connections(&self, world: &World) {
        for survivor in &self.survivors {
            for lost in &self.lost {
                world.fabric().reset(*survivor, *lost);
            }
        }
    }

    /// Sends writes that an isolated leader appends to its log, but cannot commit.
    fn write_to_survivors(&self, world: &World) {
        for &site in &self.survivors {
            for number in 0..ISOLATED_WRITES {
                let gateway = world.gateway();
                let request = Request::put(format!("/v1/data/{NAMESPACE}/registers/isolated-{number}"))
                    .body(Body::from("value"))
                    .expect("the key needs no escaping");
                world.spawn_client(async move {
                    gateway
                        .call_one_of(&[site], request, Duration::ZERO, CLIENT_TIMEOUT)
                        .await;
                });
            }
        }
    }

    fn stop_lost_nodes(&self, world: &mut World) {
        for site in &self.lost {
            world.crash(*site, self.rng.below(CRASH_STEPS_MAX));
            world.set_listed(*site, false);
            world.set_membership(*site, Membership::Spare);
        }
    }

    /// Builds the recovery command, which is forced only if every copy of a partition is destroyed.
    fn command(&self, world: &World) -> Request<Body> {
        let has_survived = |partition: PartitionId| {
            self.survivors
                .iter()
                .any(|site| world.applied(*site, partition).is_some())
        };
        let is_forced = world.regions().len() == 1 && !world.partitions().ids().all(has_survived);
        let lost: Vec<&str> = self.lost.iter().map(|site| site.node.as_str()).collect();
        let target = format!(
            "/v1/cluster/nodes/recover?lost={}&confirm=true&force={is_forced}",
            lost.join(",")
        );
        let request = Request::post(target).body(Body::empty());
        request.expect("node names need no escaping")
    }

    /// Recovers the region, sometimes with a crash in the middle or with lost nodes that return.
    pub fn recover(&self, world: &mut World) {
        let region = self.survivors[0].region;
        if self.rng.percent(50) {
            // By now, the connections to the lost nodes have timed out and delay no survey.
            run_for(world, Duration::from_secs(5));
            let gateway = world.gateway();
            let request = self.command(world);
            world.spawn_client(async move {
                gateway
                    .call(region, request, Duration::ZERO, RESPONSE_TIMEOUT)
                    .await;
            });
            run_for(world, self.rng.up_to(Duration::from_millis(80)));
            let site = *self.rng.pick(&self.survivors);
            world.crash(site, self.rng.below(CRASH_STEPS_MAX));
            world.boot(site);
            world.recorder().reached(REQUIRED[2]);
        }
        match self.run_command(world, region) {
            Ok(plan) => {
                for (situation, text) in [(REQUIRED[0], "\"reason\""), (REQUIRED[1], "no_replica")] {
                    if plan.contains(text) {
                        world.recorder().reached(situation);
                    }
                }
            }
            Err(detail) => return world.recorder().report_violation("recovery", detail),
        }
        if self.rng.percent(50) {
            self.restart_lost_nodes(world);
        }
    }

    /// Repeats the command until it succeeds. Returns the executed plan or the last error.
    fn run_command(&self, world: &mut World, region: RegionId) -> Result<String, String> {
        let mut error = String::new();
        for _ in 0..ATTEMPTS_MAX {
            let request = self.command(world);
            match call(world, region, request) {
                CallResult::Responded(response) if response.status().is_success() => {
                    let plan = String::from_utf8_lossy(response.body()).into_owned();
                    world.recorder().event(format_args!("recovered {region}: {plan}"));
                    return Ok(plan);
                }
                other => error = format!("failed to recover {region}: {other:?}"),
            }
            run_for(world, Duration::from_secs(1));
        }
        Err(error)
    }

    /// Starts the lost nodes with their old disks, and checks that they stop serving.
    fn restart_lost_nodes(&self, world: &mut World) {
        for site in &self.lost {
            world.set_membership(*site, Membership::Removed);
            world.boot(*site);
        }
        let are_fenced = |world: &World| {
            let is_fenced = |site: &Site| {
                world
                    .handles(*site)
                    .is_some_and(|node| node.groups.expelled().is_some())
            };
            self.lost.iter().all(is_fenced)
        };
        wait_until(world, are_fenced);
        run_for(world, Duration::from_secs(3));
        if are_fenced(world) {
            world.recorder().reached(REQUIRED[3]);
        } else {
            let detail = format!("not all of {:?} were fenced", self.lost);
            world.recorder().report_violation("recovery", detail);
        }
        self.stop_lost_nodes(world);
    }
}
