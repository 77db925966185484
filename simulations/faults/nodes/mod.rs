//! A simulated operator that changes region membership under load and faults.
//!
//! The operator adds, drains and removes nodes, replaces disks, and grows and shrinks regions.
//! Every change is completed, at the latest after the cluster has healed: commands that are
//! rejected or get no response are retried on other nodes.
//!
//! Like a real operator, it acts on a node's possibly stale view and rolls out `regions.toml` one
//! machine at a time. It only wipes a disk when enough other replicas exist (see [`plans`]).

mod plans;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::config::ClusterConfig;
use atoll_core::model::consensus::NodeRole;
use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;

use crate::evidence::Moment;
use crate::faults::chaos::CRASH_STEPS_MAX;
use crate::monitors::members::{DesiredMembership, members_seen_by};
use crate::rng::Rng;
use crate::runner::params::{Churn, RunParams};
use crate::world::site::Site;
use crate::world::{CallResult, Membership, World};
use plans::Planner;

/// Interval between decisions on whether to start a change.
const INTERVAL: Duration = Duration::from_millis(100);
/// Number of intervals in ten seconds, the period in which rates are expressed.
const INTERVALS: u64 = 100;
/// Delay between commands for the same change.
const COMMAND_PAUSE: Duration = Duration::from_millis(500);
/// Timeout for one command.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Delay between machines during a configuration rollout.
const ROLLOUT_PAUSE: Duration = Duration::from_millis(150);
/// Time after which a rollout retries a reload, or restarts a node that is stuck in startup.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(4);
/// Approximate downtime of a node that this operator crashes.
const DOWNTIME: Duration = Duration::from_secs(1);
/// Percentage of commands that repeat the previous command, even if it succeeded.
const REPEAT_PERCENT: u64 = 8;
/// Percentage of removals that set `fewer_replicas=true`.
const FEWER_REPLICAS_PERCENT: u64 = 80;
/// Percentage of commands that may be sent to a node that is not a member of its region.
const ANY_NODE_PERCENT: u64 = 10;

/// One step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Writes a `regions.toml` that lists these nodes.
    WriteConfig(BTreeSet<u64>),
    /// Waits until the region's nodes have loaded the configuration.
    AwaitRollout,
    /// Starts a machine with an empty disk.
    Prepare(Site),
    /// Sets a node's desired role. `None` marks the node for removal.
    SetRole(Site, Option<NodeRole>),
    /// Adds a node to the clients' endpoint list, or removes it.
    SetListed(Site, bool),
    /// Sends commands until the membership matches the desired state.
    Reconcile,
    /// Sends a command that is expected to be rejected.
    InvalidCommand(Site, &'static str),
    /// Crashes a machine and discards its disk.
    LoseDisk(Site),
    /// Crashes a process and restarts it after a delay.
    Crash(Site),
    /// Disconnects a machine from its region until the cluster is healed.
    Isolate(Site),
    /// Takes a machine out of service.
    Retire(Site),
    Sleep(Duration),
    /// Marks the change as complete and records the given situation.
    Done(&'static str),
}

/// The operator's state for one region.
struct RegionOperator {
    region: RegionId,
    /// Numbers of the nodes listed in the configuration file.
    numbers: BTreeSet<u64>,
    desired: DesiredMembership,
    steps: VecDeque<Step>,
    next: Moment,
    /// The region's fault count when the current change started.
    faults_before: u64,
    last_command: Option<(Site, &'static str)>,
}

/// Drives membership changes in all regions.
pub struct NodeOperator {
    params: RunParams,
    rng: Rng,
    operators: Vec<RegionOperator>,
    config: Arc<ClusterConfig>,
    next_rollout: Moment,
    /// Earliest time at which the configuration may be sent to each node again.
    rollout_retry_at: BTreeMap<Site, Moment>,
    boots: Vec<(Moment, Site)>,
    is_finishing: bool,
}

impl NodeOperator {
    pub fn new(params: &RunParams, world: &World) -> Self {
        let rng = Rng::new(params.seed, "operator of nodes");
        let numbers = params.initial_nodes();
        let operator = |(region, numbers): (RegionId, &BTreeSet<u64>)| {
            let roles = world.members_of(region).into_iter();
            let should_grow = params.churn.is_some() && numbers.len() == 1;
            let grows_to = params.churn.and_then(|churn| churn.grows_to);
            RegionOperator {
                region,
                numbers: numbers.clone(),
                desired: DesiredMembership {
                    roles: roles.map(|site| (site, NodeRole::Active)).collect(),
                    replicas: params.replicas.min(numbers.len()),
                },
                steps: match grows_to {
                    Some(nodes) if region == world.regions()[0] => {
                        plans::expansion(world, region, nodes, &rng)
                    }
                    _ if should_grow => plans::growth(world, region, &rng),
                    _ => VecDeque::new(),
                },
                next: Moment::default(),
                faults_before: 0,
                last_command: None,
            }
        };
        let operators = world.regions().into_iter().zip(&numbers).map(operator).collect();
        Self {
            params: params.clone(),
            operators,
            // All machines start with the same configuration.
            config: Arc::clone(&world.machine(world.sites()[0]).cluster),
            rng,
            next_rollout: Moment::default(),
            rollout_retry_at: BTreeMap::new(),
            boots: Vec::new(),
            is_finishing: false,
        }
    }

    /// Stops starting new changes. Changes in progress still run to completion.
    pub fn stop_new_changes(&mut self) {
        self.is_finishing = true;
    }

    /// Performs the actions that are due.
    pub fn act(&mut self, world: &mut World) {
        let Some(churn) = self.params.churn else { return };
        let now = world.now();
        for (_, site) in self.boots.extract_if(.., |(at, _)| *at <= now) {
            world.boot(site);
        }
        self.roll_out(world);
        for number in 0..self.operators.len() {
            if now < self.operators[number].next {
                continue;
            }
            self.operators[number].next = now + INTERVAL;
            if let Some(step) = self.operators[number].steps.front().cloned() {
                if self.run_step(world, number, step) {
                    self.operators[number].steps.pop_front();
                }
            } else if !self.is_finishing && self.rng.below(INTERVALS) < churn.rate {
                self.start_change(world, number, churn);
            }
        }
    }

    /// Describes the remaining work, if any, and schedules the steps needed to finish it.
    pub fn unfinished(&mut self, world: &World) -> Option<String> {
        self.params.churn?;
        for operator in &mut self.operators {
            if let Some(step) = operator.steps.front() {
                let mismatch = operator
                    .desired
                    .mismatch(world, operator.region)
                    .unwrap_or_default();
                return Some(format!(
                    "membership change in progress in {}: {step:?} {mismatch}",
                    operator.region
                ));
            }
            if let Some(mismatch) = operator.desired.mismatch(world, operator.region) {
                operator.steps.push_back(Step::Reconcile);
                return Some(mismatch);
            }
        }
        if let Some(site) = self.outdated_nodes(world).first() {
            return Some(format!("{site} has not reloaded its configuration"));
        }
        let mut removed = world.sites();
        removed.retain(|site| world.membership(*site) == Membership::Removed);
        for site in &removed {
            world.set_listed(*site, false);
        }
        let is_unaware = |site: &Site| {
            let handles = world.handles(*site);
            handles.is_some_and(|handles| handles.groups.expelled().is_none())
        };
        let unaware = removed.into_iter().find(is_unaware)?;
        // If every peer in the node's configuration has since left, the node cannot learn of its
        // removal. Stop it, as the manual instructs.
        let members = world.members_of(unaware.region);
        let lists_no_member =
            |file: Arc<ClusterConfig>| members.iter().all(|site| file.node(&site.node).is_err());
        let mut operators = self.operators.iter_mut();
        if world.configuration(unaware).is_some_and(lists_no_member)
            && let Some(operator) = operators.find(|operator| operator.region == unaware.region)
        {
            world.recorder().reached("removed node has no member to query");
            operator.steps.push_back(Step::Retire(unaware));
        }
        Some(format!("{unaware} has not detected its removal"))
    }

    // --- Configuration rollout

    /// Returns the nodes that have not loaded the current configuration.
    fn outdated_nodes(&self, world: &World) -> Vec<Site> {
        let mut sites = world.sites();
        // Skip removed nodes, which may reject a file that omits members from their stale view.
        // However, the region may need such a node to complete the removal, so a node that fails to
        // start does get the file, as its error message advises.
        let is_stuck = |site: Site| world.failed_to_start(site) && !world.is_serving(site);
        sites.retain(|site| world.membership(*site) != Membership::Removed || is_stuck(*site));
        sites.retain(|site| {
            let is_old = |cluster: &Arc<ClusterConfig>| !Arc::ptr_eq(cluster, &self.config);
            is_old(&world.machine(*site).cluster)
                || world.configuration(*site).is_some_and(|found| is_old(&found))
        });
        sites
    }

    fn roll_out(&mut self, world: &mut World) {
        let now = world.now();
        if now < self.next_rollout {
            return;
        }
        self.next_rollout = now + self.rng.around(ROLLOUT_PAUSE);
        let due = |site: &Site| {
            self.rollout_retry_at
                .get(site)
                .is_none_or(|retry_at| *retry_at <= now)
        };
        let outdated: Vec<Site> = self.outdated_nodes(world).into_iter().filter(due).collect();
        if outdated.is_empty() {
            return;
        }
        let site = *self.rng.pick(&outdated);
        let has_config = Arc::ptr_eq(&world.machine(site).cluster, &self.config);
        world.configure(site, &self.config);
        self.rollout_retry_at.insert(site, now + ROLLOUT_TIMEOUT);
        let is_starting = world.is_up(site) && !world.is_serving(site);
        if has_config && is_starting && !world.is_stopping(site) {
            world.stop(site);
            self.boots.push((now + DOWNTIME, site));
        }
    }

    fn poll_rollout(&mut self, world: &mut World, number: usize) -> bool {
        let region = self.operators[number].region;
        let is_rolled_out = self
            .outdated_nodes(world)
            .iter()
            .all(|site| site.region != region);
        // Nodes reject a file that omits a current member. A lagging node may have reported that
        // member as removed, so reconcile the membership again.
        if !is_rolled_out && self.is_finishing {
            self.reconcile(world, number);
        }
        is_rolled_out
    }

    fn write_config(&mut self, number: usize, numbers: BTreeSet<u64>) {
        let operator = &mut self.operators[number];
        operator.desired.replicas = self.params.replicas.min(numbers.len());
        operator.numbers = numbers;
        let all: Vec<BTreeSet<u64>> = self
            .operators
            .iter()
            .map(|operator| operator.numbers.clone())
            .collect();
        self.config = Arc::new(self.params.cluster(&all));
        self.rollout_retry_at.clear();
    }

    // --- Membership changes

    fn start_change(&mut self, world: &World, number: usize, churn: Churn) {
        let operator = &mut self.operators[number];
        let planner = Planner {
            world,
            operator,
            rng: &self.rng,
        };
        let plan = planner.draw(churn.only);
        if plan.is_empty() {
            return;
        }
        operator.faults_before = world.faults_in(operator.region);
        operator.last_command = None;
        let region = operator.region;
        world
            .recorder()
            .event(format_args!("membership change planned in {region}: {plan:?}"));
        operator.steps = plan;
    }

    /// Runs a step. Returns `true` if the step is complete.
    fn run_step(&mut self, world: &mut World, number: usize, step: Step) -> bool {
        let region = self.operators[number].region;
        match step {
            Step::WriteConfig(numbers) => self.write_config(number, numbers),
            Step::AwaitRollout => return self.poll_rollout(world, number),
            Step::Prepare(site) => return self.prepare(world, site),
            Step::SetRole(site, Some(role)) => {
                self.operators[number].desired.roles.insert(site, role);
                world.set_membership(site, Membership::Member);
            }
            Step::SetRole(site, None) => {
                self.operators[number].desired.roles.remove(&site);
                if world.membership(site) == Membership::Member {
                    world.set_membership(site, Membership::Removed);
                }
            }
            Step::SetListed(site, is_listed) => world.set_listed(site, is_listed),
            Step::Reconcile => return self.reconcile(world, number),
            Step::InvalidCommand(site, verb) => {
                if let Some(endpoint) = self.pick_serving_node(world, region) {
                    self.command(world, endpoint, site, verb);
                }
            }
            Step::LoseDisk(site) => {
                world.crash(site, self.rng.below(CRASH_STEPS_MAX));
                world.replace_disk(site);
                world.set_membership(site, Membership::Spare);
            }
            Step::Crash(site) => {
                if world.is_up(site) {
                    world.crash(site, self.rng.below(CRASH_STEPS_MAX));
                    self.boots.push((world.now() + self.rng.around(DOWNTIME), site));
                }
            }
            Step::Isolate(site) => {
                for peer in world.machines_of(region).into_iter().filter(|peer| *peer != site) {
                    world.fabric().set_blocked(site, peer, true);
                    world.fabric().set_blocked(peer, site, true);
                }
            }
            Step::Retire(site) => {
                world.set_listed(site, false);
                if self.rng.percent(50) {
                    world.stop(site);
                } else {
                    world.crash(site, self.rng.below(CRASH_STEPS_MAX));
                }
                world.set_membership(site, Membership::Spare);
            }
            Step::Sleep(time) => self.operators[number].next = world.now() + time,
            Step::Done(situation) => {
                let operator = &self.operators[number];
                let recorder = world.recorder();
                recorder.event(format_args!(
                    "membership change completed in {region}: {situation}"
                ));
                recorder.reached(situation);
                if world.faults_in(region) > operator.faults_before && !self.is_finishing {
                    recorder.reached("nodes of a region changed under faults");
                }
            }
        }
        true
    }

    /// Boots a machine with an empty disk, a correct clock and the current configuration. Returns
    /// `false` if the step must be retried later.
    fn prepare(&mut self, world: &mut World, site: Site) -> bool {
        if world.is_up(site) {
            world.crash(site, self.rng.below(CRASH_STEPS_MAX));
        }
        let machine = world.machine(site);
        machine.clock.set(0, 0);
        machine.disk.clear_full();
        // A disk's incarnation is its creation time in seconds and must not be reused. A lower
        // value is fine, since the previous disk may have been created under a clock that was
        // minutes ahead. Also check the next second, in which the process may start.
        let now = machine.clock.seconds();
        if world
            .incarnations(site)
            .iter()
            .any(|taken| (now..=now + 1).contains(taken))
        {
            return false;
        }
        if world.member(site).is_some() {
            world.replace_disk(site);
        }
        world.set_membership(site, Membership::Joining);
        world.configure(site, &self.config);
        world.boot(site);
        true
    }

    /// Picks a serving node in `region`. Usually only members are considered.
    fn pick_serving_node(&self, world: &World, region: RegionId) -> Option<Site> {
        let sites = if self.rng.percent(ANY_NODE_PERCENT) {
            world.sites_of(region)
        } else {
            world.members_of(region)
        };
        let serves = |site: &Site| world.is_serving(*site);
        let mut serving: Vec<Site> = sites.into_iter().filter(serves).collect();
        if serving.is_empty() {
            // Joining nodes may be waiting for the nodes that are being removed.
            serving = world.sites_of(region).into_iter().filter(serves).collect();
        }
        (!serving.is_empty()).then(|| *self.rng.pick(&serving))
    }

    fn reconcile(&mut self, world: &mut World, number: usize) -> bool {
        let operator = &self.operators[number];
        let region = operator.region;
        let serves = |site: &Site| world.is_serving(*site);
        if world.members_of(region).iter().any(serves) && operator.desired.mismatch(world, region).is_none() {
            return true;
        }
        self.operators[number].next = world.now() + self.rng.around(COMMAND_PAUSE);
        let Some(endpoint) = self.pick_serving_node(world, region) else {
            return false;
        };
        let command = next_command(&self.operators[number].desired, world, endpoint);
        let command = match self.operators[number].last_command {
            Some(last) if self.rng.percent(REPEAT_PERCENT) => {
                world.recorder().reached("membership change retried");
                Some(last)
            }
            _ => command,
        };
        if let Some((site, verb)) = command {
            self.operators[number].last_command = Some((site, verb));
            self.command(world, endpoint, site, verb);
        }
        false
    }

    /// Sends a membership command for `site` to `endpoint`, which may be the same node.
    fn command(&self, world: &World, endpoint: Site, site: Site, verb: &'static str) {
        // Only a region that shrinks to one node gives up its redundancy on purpose.
        let keeps_one_node = self
            .operators
            .iter()
            .any(|operator| operator.region == site.region && operator.desired.roles.len() == 1);
        let allows_fewer_replicas = verb == "remove" && self.rng.percent(FEWER_REPLICAS_PERCENT);
        let option = if !allows_fewer_replicas {
            ""
        } else if keeps_one_node {
            "?fewer_replicas=true&force=true"
        } else {
            "?fewer_replicas=true"
        };
        let request = Request::post(format!("/v1/cluster/nodes/{}/{verb}{option}", site.node))
            .body(Body::empty())
            .expect("node IDs are valid in a URI path");
        let gateway = world.gateway();
        let recorder = world.recorder().clone();
        recorder.event(format_args!("command to {endpoint}: {verb} {site}{option}"));
        world.spawn_client(async move {
            let delay = Duration::from_millis(5);
            let result = gateway.call_one_of(&[endpoint], request, delay, TIMEOUT).await;
            let (summary, situation) = match &result {
                CallResult::Responded(response) if response.status().is_success() => {
                    ("done".to_owned(), "membership change committed")
                }
                CallResult::Responded(response) => {
                    let text = String::from_utf8_lossy(response.body());
                    let summary = format!("{} {text}", response.status());
                    let situation = if text.contains("may or may not") {
                        "membership change with unknown outcome"
                    } else {
                        "membership change rejected"
                    };
                    (summary, situation)
                }
                CallResult::NotDelivered => {
                    ("connection refused".to_owned(), "membership change not accepted")
                }
                CallResult::Lost => ("no response".to_owned(), "membership change with unknown outcome"),
            };
            recorder.event(format_args!(
                "response from {endpoint} to {verb} {site}: {summary}"
            ));
            recorder.reached(situation);
        });
    }
}

/// Returns the command that resolves the first difference between a node's view of the membership
/// and the desired state.
fn next_command(desired: &DesiredMembership, world: &World, endpoint: Site) -> Option<(Site, &'static str)> {
    let members = members_seen_by(world, endpoint)?;
    let sites = world.machines_of(endpoint.region);
    let site_of = |node| sites.iter().copied().find(|site| site.node == node);
    let is_member = |site: &&Site| members.keys().any(|member| member.node == site.node);
    let missing = desired.roles.keys().find(|site| !is_member(site));
    // A removal that leaves fewer than two members is rejected, so the new node must join first.
    if let (1 | 2, Some(site)) = (members.len(), missing) {
        return Some((*site, "add"));
    }
    for (member, role) in &members {
        let site = site_of(member.node)?;
        let is_present = world.member(site) == Some(*member);
        match desired.roles.get(&site).filter(|_| is_present) {
            None if *role == NodeRole::Leaving => {}
            None => return Some((site, "remove")),
            Some(desired) if desired == role => {}
            Some(NodeRole::Drained) if *role == NodeRole::Active => return Some((site, "drain")),
            Some(_) => return Some((site, "add")),
        }
    }
    missing.map(|site| (*site, "add"))
}
