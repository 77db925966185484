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

use atoll::config::ClusterConfig;
use atoll::model::agreement::NodeRole;
use atoll::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;

use crate::chaos::CRASH_STEPS_MAX;
use crate::dice::Dice;
use crate::evidence::Moment;
use crate::members::{Wanted, members_by};
use crate::mix::{Comings, Mix};
use crate::world::site::Site;
use crate::world::{Called, Membership, World};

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
const DOWN: Duration = Duration::from_secs(1);
/// Percentage of commands that repeat the previous command, even if it succeeded.
const REPEAT_PERCENT: u64 = 8;
/// Percentage of removals that set `fewer_copies=true`.
const FEWER_COPIES_PERCENT: u64 = 80;
/// Percentage of commands that may be sent to a node that is not a member of its region.
const ANYWHERE_PERCENT: u64 = 10;

/// One step of a membership change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Writes a `regions.toml` that lists these nodes.
    File(BTreeSet<u64>),
    /// Waits until the region's nodes have loaded the configuration.
    Rolled,
    /// Starts a machine with an empty disk.
    Prepare(Site),
    /// Sets a node's desired role. `None` marks the node for removal.
    Want(Site, Option<NodeRole>),
    /// Adds a node to the clients' endpoint list, or removes it.
    List(Site, bool),
    /// Sends commands until the membership matches the desired state.
    Settle,
    /// Sends a command that is expected to be rejected.
    Mistake(Site, &'static str),
    /// Crashes a machine and discards its disk.
    Lose(Site),
    /// Crashes a process and restarts it after a delay.
    Crash(Site),
    /// Takes a machine out of service.
    Retire(Site),
    Rest(Duration),
    /// Marks the change as complete and records the given situation.
    Done(&'static str),
}

/// The operator's state for one region.
struct RegionOperator {
    region: RegionId,
    /// Numbers of the nodes listed in the configuration file.
    numbers: BTreeSet<u64>,
    wanted: Wanted,
    steps: VecDeque<Step>,
    next: Moment,
    /// The region's fault count when the current change started.
    faults_before: u64,
    last: Option<(Site, &'static str)>,
}

/// Drives membership changes in all regions.
pub struct NodeOperator {
    mix: Mix,
    dice: Dice,
    operators: Vec<RegionOperator>,
    file: Arc<ClusterConfig>,
    next_rollout: Moment,
    /// Earliest time at which the configuration may be sent to each node again.
    told: BTreeMap<Site, Moment>,
    boots: Vec<(Moment, Site)>,
    is_over: bool,
}

impl NodeOperator {
    pub fn new(mix: &Mix, world: &World) -> Self {
        let dice = Dice::new(mix.seed, "operator of nodes");
        let numbers = mix.first_nodes();
        let operator = |(region, numbers): (RegionId, &BTreeSet<u64>)| {
            let roles = world.members_of(region).into_iter();
            let is_to_grow = mix.comings.is_some() && numbers.len() == 1;
            RegionOperator {
                region,
                numbers: numbers.clone(),
                wanted: Wanted {
                    roles: roles.map(|site| (site, NodeRole::Active)).collect(),
                    copies: mix.copies.min(numbers.len()),
                },
                steps: match is_to_grow {
                    true => plans::growth(world, region, &dice),
                    false => VecDeque::new(),
                },
                next: Moment::default(),
                faults_before: 0,
                last: None,
            }
        };
        let operators = world.regions().into_iter().zip(&numbers).map(operator).collect();
        Self {
            mix: mix.clone(),
            operators,
            // All machines start with the same configuration.
            file: Arc::clone(&world.machine(world.sites()[0]).cluster),
            dice,
            next_rollout: Moment::default(),
            told: BTreeMap::new(),
            boots: Vec::new(),
            is_over: false,
        }
    }

    /// Stops starting new changes. Changes in progress still run to completion.
    pub fn begin_nothing_more(&mut self) {
        self.is_over = true;
    }

    /// Performs the actions that are due.
    pub fn act(&mut self, world: &mut World) {
        let Some(comings) = self.mix.comings else { return };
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
                if self.take(world, number, step) {
                    self.operators[number].steps.pop_front();
                }
            } else if !self.is_over && self.dice.below(INTERVALS) < comings.rate {
                self.begin(world, number, comings);
            }
        }
    }

    /// Describes the remaining work, if any, and schedules the steps needed to finish it.
    pub fn unfinished(&mut self, world: &World) -> Option<String> {
        self.mix.comings?;
        for operator in &mut self.operators {
            if let Some(step) = operator.steps.front() {
                let lacks = operator.wanted.lacks(world, operator.region).unwrap_or_default();
                return Some(format!(
                    "membership change in progress in {}: {step:?} {lacks}",
                    operator.region
                ));
            }
            if let Some(lacks) = operator.wanted.lacks(world, operator.region) {
                operator.steps.push_back(Step::Settle);
                return Some(lacks);
            }
        }
        if let Some(site) = self.behind(world).first() {
            return Some(format!("{site} has not reloaded its configuration"));
        }
        let mut removed = world.sites();
        removed.retain(|site| world.membership(*site) == Membership::Removed);
        for site in &removed {
            world.list(*site, false);
        }
        let is_unaware = |site: &Site| {
            let context = world.context(*site);
            context.is_some_and(|context| context.groups.expelled().is_none())
        };
        let unaware = removed.into_iter().find(is_unaware)?;
        // If every peer in the node's configuration has since left, the node cannot learn of its
        // removal. Stop it, as the manual instructs.
        let members = world.members_of(unaware.region);
        let names_none = |file: Arc<ClusterConfig>| members.iter().all(|site| file.node(&site.node).is_err());
        let mut operators = self.operators.iter_mut();
        if world.configuration(unaware).is_some_and(names_none)
            && let Some(operator) = operators.find(|operator| operator.region == unaware.region)
        {
            operator.steps.push_back(Step::Retire(unaware));
        }
        Some(format!("{unaware} has not detected its removal"))
    }

    // --- Configuration rollout

    /// Returns the nodes that have not loaded the current configuration.
    fn behind(&self, world: &World) -> Vec<Site> {
        let mut sites = world.sites();
        // Skip removed nodes, which may reject a file that omits members from their stale view.
        // However, the region may need such a node to complete the removal, so a node that fails to
        // start does get the file, as its error message advises.
        let is_stuck = |site: Site| world.has_refused_to_start(site) && !world.serves(site);
        sites.retain(|site| world.membership(*site) != Membership::Removed || is_stuck(*site));
        sites.retain(|site| {
            let is_old = |cluster: &Arc<ClusterConfig>| !Arc::ptr_eq(cluster, &self.file);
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
        self.next_rollout = now + self.dice.around(ROLLOUT_PAUSE);
        let due = |site: &Site| self.told.get(site).is_none_or(|told| *told <= now);
        let behind: Vec<Site> = self.behind(world).into_iter().filter(due).collect();
        if behind.is_empty() {
            return;
        }
        let site = *self.dice.pick(&behind);
        let was_told = Arc::ptr_eq(&world.machine(site).cluster, &self.file);
        world.configure(site, &self.file);
        self.told.insert(site, now + ROLLOUT_TIMEOUT);
        let is_starting = world.is_up(site) && !world.serves(site);
        if was_told && is_starting && !world.is_stopping(site) {
            world.stop(site);
            self.boots.push((now + DOWN, site));
        }
    }

    fn is_rolled(&mut self, world: &mut World, number: usize) -> bool {
        let region = self.operators[number].region;
        let is_rolled = self.behind(world).iter().all(|site| site.region != region);
        // Nodes reject a file that omits a current member. A lagging node may have reported that
        // member as removed, so reconcile the membership again.
        if !is_rolled && self.is_over {
            self.settle(world, number);
        }
        is_rolled
    }

    fn write_file(&mut self, number: usize, numbers: BTreeSet<u64>) {
        let operator = &mut self.operators[number];
        operator.wanted.copies = self.mix.copies.min(numbers.len());
        operator.numbers = numbers;
        let all: Vec<BTreeSet<u64>> = self
            .operators
            .iter()
            .map(|operator| operator.numbers.clone())
            .collect();
        self.file = Arc::new(self.mix.cluster(&all));
        self.told.clear();
    }

    // --- Membership changes

    fn begin(&mut self, world: &World, number: usize, comings: Comings) {
        let operator = &mut self.operators[number];
        let planner = Planner {
            world,
            operator,
            dice: &self.dice,
        };
        let plan = planner.draw(comings.only);
        if plan.is_empty() {
            return;
        }
        operator.faults_before = world.faults_in(operator.region);
        operator.last = None;
        let region = operator.region;
        world
            .recorder()
            .event(format_args!("membership change planned in {region}: {plan:?}"));
        operator.steps = plan;
    }

    /// Runs a step. Returns `true` if the step is complete.
    fn take(&mut self, world: &mut World, number: usize, step: Step) -> bool {
        let region = self.operators[number].region;
        match step {
            Step::File(numbers) => self.write_file(number, numbers),
            Step::Rolled => return self.is_rolled(world, number),
            Step::Prepare(site) => return self.prepare(world, site),
            Step::Want(site, Some(role)) => {
                self.operators[number].wanted.roles.insert(site, role);
                world.set_membership(site, Membership::Member);
            }
            Step::Want(site, None) => {
                self.operators[number].wanted.roles.remove(&site);
                if world.membership(site) == Membership::Member {
                    world.set_membership(site, Membership::Removed);
                }
            }
            Step::List(site, is_listed) => world.list(site, is_listed),
            Step::Settle => return self.settle(world, number),
            Step::Mistake(site, verb) => {
                if let Some(asked) = self.somebody(world, region) {
                    self.command(world, asked, site, verb);
                }
            }
            Step::Lose(site) => {
                world.crash(site, self.dice.below(CRASH_STEPS_MAX));
                world.replace_disk(site);
                world.set_membership(site, Membership::Spare);
            }
            Step::Crash(site) => {
                if world.is_up(site) {
                    world.crash(site, self.dice.below(CRASH_STEPS_MAX));
                    self.boots.push((world.now() + self.dice.around(DOWN), site));
                }
            }
            Step::Retire(site) => {
                world.list(site, false);
                if self.dice.percent(50) {
                    world.stop(site);
                } else {
                    world.crash(site, self.dice.below(CRASH_STEPS_MAX));
                }
                world.set_membership(site, Membership::Spare);
            }
            Step::Rest(time) => self.operators[number].next = world.now() + time,
            Step::Done(what) => {
                let operator = &self.operators[number];
                let recorder = world.recorder();
                recorder.event(format_args!("membership change completed in {region}: {what}"));
                recorder.reached(what);
                if world.faults_in(region) > operator.faults_before && !self.is_over {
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
            world.crash(site, self.dice.below(CRASH_STEPS_MAX));
        }
        let machine = world.machine(site);
        machine.clock.set(0, 0);
        machine.disk.set_full(false);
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
        world.configure(site, &self.file);
        world.boot(site);
        true
    }

    /// Picks a serving node in `region`. Usually only members are considered.
    fn somebody(&self, world: &World, region: RegionId) -> Option<Site> {
        let sites = match self.dice.percent(ANYWHERE_PERCENT) {
            true => world.sites_of(region),
            false => world.members_of(region),
        };
        let serves = |site: &Site| world.serves(*site);
        let mut serving: Vec<Site> = sites.into_iter().filter(serves).collect();
        if serving.is_empty() {
            // Joining nodes may be waiting for the nodes that are being removed.
            serving = world.sites_of(region).into_iter().filter(serves).collect();
        }
        (!serving.is_empty()).then(|| *self.dice.pick(&serving))
    }

    fn settle(&mut self, world: &mut World, number: usize) -> bool {
        let operator = &self.operators[number];
        let region = operator.region;
        let serves = |site: &Site| world.serves(*site);
        if world.members_of(region).iter().any(serves) && operator.wanted.lacks(world, region).is_none() {
            return true;
        }
        self.operators[number].next = world.now() + self.dice.around(COMMAND_PAUSE);
        let Some(asked) = self.somebody(world, region) else {
            return false;
        };
        let due = due(&self.operators[number].wanted, world, asked);
        let due = match self.operators[number].last {
            Some(last) if self.dice.percent(REPEAT_PERCENT) => {
                world.recorder().reached("change of a node commanded again");
                Some(last)
            }
            _ => due,
        };
        if let Some((site, verb)) = due {
            self.operators[number].last = Some((site, verb));
            self.command(world, asked, site, verb);
        }
        false
    }

    /// Sends a membership command for `site` to `asked`, which may be the same node.
    fn command(&self, world: &World, asked: Site, site: Site, verb: &'static str) {
        let option = match verb {
            "remove" if self.dice.percent(FEWER_COPIES_PERCENT) => "?fewer_copies=true",
            _ => "",
        };
        let request = Request::post(format!("/v1/cluster/nodes/{}/{verb}{option}", site.node))
            .body(Body::empty())
            .expect("node IDs are valid in a URI path");
        let (gateway, recorder) = (world.gateway(), world.recorder().clone());
        recorder.event(format_args!("command to {asked}: {verb} {site}{option}"));
        world.spawn_client(async move {
            let delay = Duration::from_millis(5);
            let called = gateway.call_one_of(&[asked], request, delay, TIMEOUT).await;
            let (answer, situation) = match &called {
                Called::Answered(response) if response.status().is_success() => {
                    ("done".to_owned(), "change of a node agreed on")
                }
                Called::Answered(response) => {
                    let text = String::from_utf8_lossy(response.body());
                    let answer = format!("{} {text}", response.status());
                    let situation = match text.contains("may or may not") {
                        true => "change of a node of unknown outcome",
                        false => "change of a node refused",
                    };
                    (answer, situation)
                }
                Called::NotTaken => ("connection refused".to_owned(), "change of a node not taken"),
                Called::Lost => ("no response".to_owned(), "change of a node of unknown outcome"),
            };
            recorder.event(format_args!("response from {asked} to {verb} {site}: {answer}"));
            recorder.reached(situation);
        });
    }
}

/// Returns the command that resolves the first difference between a node's view of the membership
/// and the desired state.
fn due(wanted: &Wanted, world: &World, asked: Site) -> Option<(Site, &'static str)> {
    let shown = members_by(world, asked)?;
    let sites = world.machines_of(asked.region);
    let site_of = |node| sites.iter().copied().find(|site| site.node == node);
    let is_shown = |site: &&Site| shown.keys().any(|member| member.node == site.node);
    let missing = wanted.roles.keys().find(|site| !is_shown(site));
    // The last member can only be removed after another node has joined.
    if let (1, Some(site)) = (shown.len(), missing) {
        return Some((*site, "add"));
    }
    for (member, role) in &shown {
        let site = site_of(member.node)?;
        let is_present = world.member(site) == Some(*member);
        match wanted.roles.get(&site).filter(|_| is_present) {
            None if *role == NodeRole::Leaving => {}
            None => return Some((site, "remove")),
            Some(wanted) if wanted == role => {}
            Some(NodeRole::Drained) if *role == NodeRole::Active => return Some((site, "drain")),
            Some(_) => return Some((site, "add")),
        }
    }
    missing.map(|site| (*site, "add"))
}
