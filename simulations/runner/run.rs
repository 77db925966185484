//! Executes one run: a safety phase under faults, a liveness phase in which the healed cluster must
//! converge, and then the checkers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;
use std::time::Duration;

use atoll_core::format::namespace::HOME_WRITES;
use atoll_core::model::ids::{Namespace, PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::mutation::{self, Mutation};
use atoll_runtime::supervision::INJECTED_PANIC;
use axum::body::Body;
use axum::http::Request;
use tokio::sync::oneshot;

use crate::campaigns::hubs::HubOutage;
use crate::campaigns::regions::RegionOperator;
use crate::campaigns::upgrades::UpgradeOperator;
use crate::checkers::{self, Analysis};
use crate::evidence::{ClientId, Evidence, Moment, Settled, Violation};
use crate::faults::activities;
use crate::faults::chaos::{Chaos, check_repairs};
use crate::faults::nodes::NodeOperator;
use crate::faults::operator::Operator;
use crate::feature_workloads::feeds::Consumers;
use crate::feature_workloads::uploads::Uploads;
use crate::feature_workloads::{expiry, flags, objects};
use crate::monitors::members::VoterWatch;
use crate::monitors::{groups, health};
use crate::rng::Rng;
use crate::runner::final_states::gather;
use crate::runner::params::RunParams;
use crate::workload::{Client, HOME_NAMESPACE, History, SIBLINGS_NAMESPACE, configure};
use crate::world::network::{Path, Paths};
use crate::world::recorder::{Events, Record, Recorder};
use crate::world::site::{Site, sites_of};
use crate::world::{CallResult, Gateway, World, time};

/// Allowance above the log retention limit. Logs are truncated once per second, and a peer can send
/// a full unacknowledged window in between.
const LOG_SLACK_BYTES: u64 = limits::UNACKED_BYTES_MAX as u64;
/// Timeout for a request to an otherwise idle region.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Latency between nodes in the same region: one tick, the minimum possible.
const INTRA_REGION_DELAY_MS: u64 = 5;
/// Maximum attempts to configure a namespace. Each region can cause one conflict.
const CONFIGURE_ATTEMPTS: usize = 5;
/// Interval between samples of bounded resources. Sizes and health states change over seconds.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between convergence checks.
const CONVERGENCE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum length of the liveness phase, so that requests abandoned by their clients can finish.
const STABILIZATION_PERIOD: Duration = Duration::from_secs(12);

/// The result of a run.
pub struct Report {
    pub seed: u64,
    /// The options that select this run together with the seed.
    pub options: String,
    pub violations: Vec<Violation>,
    pub situations: BTreeMap<&'static str, u64>,
    /// The most recent events, whereas `hash` covers all events. Empty if events were dropped.
    pub trace: Vec<String>,
    pub hash: blake3::Hash,
    pub operations: usize,
    pub commits: usize,
    pub simulated: Duration,
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Installs a hook that records task panics, which the runtime and actors would otherwise swallow.
fn install_panic_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !time::is_inside() {
                previous_hook(panic); // A bug in the simulator itself.
            }
            let text = panic.to_string();
            if !text.contains(INJECTED_PANIC) {
                PANICS.with_borrow_mut(|panics| panics.push(text));
            }
        }));
    });
    PANICS.take();
}

/// Reports the panics since the last call as violations.
pub fn report_panics(recorder: &Recorder) {
    for panic in PANICS.take() {
        recorder.report_violation("panics", panic);
    }
}

/// Runs a simulation, optionally with a deliberate bug enabled. A panic in the simulator fails only
/// this run.
pub fn run(params: &RunParams, bug: Option<Mutation>, events: Events) -> Report {
    install_panic_hook();
    let result = catch_unwind(AssertUnwindSafe(|| simulate(params, bug, events)));
    result.unwrap_or_else(|_| {
        let recorder = Recorder::new(events);
        recorder.report_violation("simulator", PANICS.take().join("; "));
        recorded_report(params, recorder.finish(), Duration::ZERO, 0)
    })
}

fn simulate(params: &RunParams, bug: Option<Mutation>, events: Events) -> Report {
    mutation::start_simulation(bug);
    let paths = network_paths(params);
    let mut world = World::new(params, &paths, events);
    let history = History::new(world.recorder().clone());
    let mut chaos = Chaos::new(params, paths);
    chaos.set_clocks(&world);
    if let Some(plan) = &params.swarm {
        let operations = crate::swarm::driver::run(plan, params, &mut world, &mut chaos);
        return finish_own_workload(params, world, operations);
    }
    world.sites().into_iter().for_each(|site| world.boot(site));
    bootstrap(params, &mut world);
    if let Some(operations) = run_own_workload(params, &mut world, &mut chaos) {
        return finish_own_workload(params, world, operations);
    }
    let mut operators = Operators {
        nodes: NodeOperator::new(params, &world),
        regions: RegionOperator::start(params, &mut world),
        upgrade: UpgradeOperator::new(params, &world),
    };
    let mut expected = None;
    let settled = match &params.rollback {
        Some(rollback) => {
            expected = Some(rollback.run(params, &mut world, (&mut chaos, &mut operators.nodes)));
            liveness_phase(params, &mut world, &mut chaos, &mut operators, &history)
        }
        None => run_workload(params, &mut world, &mut chaos, &mut operators, &history),
    };
    let final_states = gather(&mut world, &history);
    let outcome = expected.map(|expected| expected.observe(&world));
    let (simulated, record) = shut_down(world);
    let evidence = Evidence {
        operations: history.operations(),
        final_states,
        settled,
        ..record.evidence
    };
    let mut violations = record.violations;
    let mut situations = record.situations;
    if let Some(outcome) = &outcome {
        outcome.check(&evidence, &mut violations, &mut situations);
    } else {
        let analysis = Analysis::new(&evidence);
        violations.extend(checkers::check_all(&analysis));
        violations.extend(flags::check(&evidence));
        situations.extend(checkers::situations::count(&analysis));
    }
    Report {
        seed: params.seed,
        options: options(params),
        violations,
        situations,
        trace: record.trace,
        hash: record.hash,
        operations: outcome.map_or(evidence.operations.len(), |outcome| outcome.acknowledged()),
        commits: evidence.logged.len(),
        simulated,
    }
}

/// Returns the command-line options of the campaign that generates `params`.
fn options(params: &RunParams) -> String {
    if let Some(plan) = &params.swarm {
        return plan.to_string();
    }
    let option = match params.rollback {
        _ if params.is_split_campaign => "--splits",
        _ if params.is_upgrade => "--upgrades",
        _ if params.joining_regions > 0 => "--regions",
        _ if params.has_handoffs => "--handoffs",
        _ if params.has_locks => "--locks",
        _ if params.has_packs => "--packs",
        _ if params.sale.is_some() => "--tickets",
        _ if params.departure.is_some() => "--departures",
        Some(rollback) if rollback.is_quorum_lost => "--lost-quorums",
        Some(_) => "--rollbacks",
        None => return format!("--nodes {}", params.nodes),
    };
    option.to_owned()
}

/// The simulated operators, who act in both phases of a run.
struct Operators {
    nodes: NodeOperator,
    regions: RegionOperator,
    upgrade: UpgradeOperator,
}

/// Runs the workload of a run that has its own checks, and returns the number of operations.
fn run_own_workload(params: &RunParams, world: &mut World, chaos: &mut Chaos) -> Option<usize> {
    match (params.departure, params.sale) {
        (Some(departure), _) => Some(departure.run(params, world, chaos)),
        (_, Some(sale)) => Some(sale.run(params, world, chaos)),
        _ if params.has_handoffs => Some(crate::campaigns::handoffs::run(params, world, chaos)),
        _ if params.has_locks => Some(crate::campaigns::locks::run(params, world, chaos)),
        _ if params.has_packs => Some(crate::campaigns::packs::run(params, world, chaos)),
        _ if params.has_secondary => Some(crate::campaigns::secondaries::run(params, world, chaos)),
        _ => None,
    }
}

/// Stops all nodes, and returns the simulated time and the run's record.
fn shut_down(world: World) -> (Duration, Record) {
    let simulated = world.now().elapsed();
    let recorder = world.recorder().clone();
    drop(world);
    report_panics(&recorder);
    (simulated, recorder.finish())
}

/// Ends a run with its own workload, whose checks have already reported to the recorder.
fn finish_own_workload(params: &RunParams, world: World, operations: usize) -> Report {
    let (simulated, record) = shut_down(world);
    recorded_report(params, record, simulated, operations)
}

fn recorded_report(params: &RunParams, record: Record, simulated: Duration, operations: usize) -> Report {
    Report {
        seed: params.seed,
        options: options(params),
        violations: record.violations,
        situations: record.situations,
        trace: record.trace,
        hash: record.hash,
        operations,
        commits: record.evidence.logged.len(),
        simulated,
    }
}

/// Runs the clients under faults, heals the cluster, and checks objects, feeds and expiration.
fn run_workload(
    params: &RunParams,
    world: &mut World,
    chaos: &mut Chaos,
    operators: &mut Operators,
    history: &History,
) -> Settled {
    let consumers = Consumers::start(params, world);
    let uploads = Uploads::start(params, world);
    safety_phase(params, world, chaos, operators, history);
    let settled = liveness_phase(params, world, chaos, operators, history);
    if matches!(settled, Settled::After(_)) {
        objects::check(params, world);
        uploads.check(params, world);
        consumers.check(params, world);
    }
    if params.expiring && matches!(settled, Settled::After(_)) {
        expiry::check(params, world);
    }
    settled
}

/// Generates the network paths between all machines.
pub fn network_paths(params: &RunParams) -> Paths {
    let rng = Rng::new(params.seed, "paths");
    let cluster = params.machines();
    let sites = sites_of(&cluster);
    let mut paths = Paths::new();
    for from in &sites {
        for to in sites.iter().filter(|to| *to != from) {
            let is_same_region = from.region == to.region;
            let (low, high) = if is_same_region {
                (INTRA_REGION_DELAY_MS, INTRA_REGION_DELAY_MS)
            } else {
                params.delay_ms
            };
            let jitter_ms = params.jitter_ms.min(if is_same_region {
                INTRA_REGION_DELAY_MS
            } else {
                u64::MAX
            });
            let path = Path {
                delay: Duration::from_millis(rng.between(low, high)),
                jitter: Duration::from_millis(jitter_ms),
                loss_permille: params.loss_permille,
                duplicate_permille: params.duplicate_permille,
                bytes_per_second: None,
                is_blocked: false,
                is_firewalled: !cluster.hubs.are_neighbors(from.region, to.region),
                // With random faults, the spokes are behind NAT.
                drops_dials: params.hubs > 0
                    && params.faults.any_enabled()
                    && from.region != to.region
                    && !cluster.hubs.is_hub(to.region)
                    && cluster.hubs.is_hub(from.region),
            };
            paths.insert((*from, *to), path);
        }
    }
    paths
}

/// Steps the simulation until the condition holds or `RESPONSE_TIMEOUT` elapses.
pub fn wait_until(world: &mut World, condition: impl Fn(&World) -> bool) {
    let deadline = world.now() + RESPONSE_TIMEOUT;
    while !condition(world) && world.now() < deadline {
        world.step();
    }
}

/// Waits until multi-node regions are bootstrapped and every partition has a leader, then
/// configures the namespaces.
fn bootstrap(params: &RunParams, world: &mut World) {
    // A region of more than three nodes first splits its groups and moves their replicas.
    let check = |world: &World| check_leaders(world).and_then(|()| groups::check_settled(world));
    wait_until(world, |world| check(world).is_ok());
    if let Err(detail) = check(world) {
        world.recorder().report_violation("start", detail);
    }
    let siblings: Namespace = SIBLINGS_NAMESPACE.parse().expect("a valid name");
    let homed: Namespace = HOME_NAMESPACE.parse().expect("a valid name");
    let first = world.regions()[0];
    let founders = world.regions().into_iter().take(params.initial_nodes().len());
    for region in founders {
        configure_in(world, region, || configure(&siblings, "siblings", None, None));
    }
    let mode = params.workload.home_writes.then_some(HOME_WRITES);
    configure_in(world, first, || configure(&homed, "lww", Some(first), mode));
}

/// Sends a configuration request to `region`, retrying if it conflicts with a change from another
/// region or if distant regions do not respond in time (decision 0054).
pub fn configure_in(world: &mut World, region: RegionId, request: impl Fn() -> Request<Body>) {
    // Spokes that cannot be dialed need several callbacks before they reach each other.
    let slow_responses = [
        "did not confirm",
        "did not respond: nothing was changed",
        "a majority of regions",
    ];
    let is_slow = |body: &str| slow_responses.iter().any(|response| body.contains(response));
    for attempts_left in (0..CONFIGURE_ATTEMPTS).rev() {
        match call(world, region, request()) {
            CallResult::Responded(response) if response.status().is_success() => return,
            CallResult::Responded(response) if response.status().as_u16() == 409 && attempts_left > 0 => {}
            CallResult::Responded(response)
                if is_slow(&String::from_utf8_lossy(response.body())) && attempts_left > 0 => {}
            other => {
                let detail = format!("failed to configure a namespace in {region}: {other:?}");
                return world.recorder().report_violation("start", detail);
            }
        }
    }
}

/// Checks that exactly one node claims leadership of each partition in every multi-node region.
pub fn check_leaders(world: &World) -> Result<(), String> {
    let mut leaders: BTreeMap<(RegionId, PartitionId), Vec<Site>> = BTreeMap::new();
    for (site, handles) in world.members_serving()? {
        for partition in handles
            .partitions
            .ids()
            .filter(|_| !handles.groups.is_single_node())
        {
            let leaders = leaders.entry((site.region, partition)).or_default();
            leaders.extend(handles.groups.leads(partition).then_some(site));
        }
    }
    match leaders.into_iter().find(|(_, leaders)| leaders.len() != 1) {
        None => Ok(()),
        Some(((region, partition), leaders)) => {
            Err(format!("partition {partition} of {region} is led by {leaders:?}"))
        }
    }
}

fn safety_phase(
    params: &RunParams,
    world: &mut World,
    chaos: &mut Chaos,
    Operators {
        nodes,
        regions,
        upgrade,
    }: &mut Operators,
    history: &History,
) {
    let until = world.now() + params.duration;
    for number in 0..params.workload.clients {
        let client = Client {
            id: ClientId(number),
            tick: params.tick,
            rng: Rng::new(params.seed, &format!("client {number}")),
            workload: params.workload.clone(),
            regions: world.regions(),
            gateway: world.gateway(),
            history: history.clone(),
        };
        world.spawn_client(client.run(until));
    }
    if params.expiring {
        let gateway = world.gateway();
        let rng = Rng::new(params.seed, "expiring records");
        world.spawn_client(expiry::write(gateway, world.regions(), rng, params.tick, until));
    }
    let gateway = world.gateway();
    let rng = Rng::new(params.seed, "flags");
    world.spawn_client(flags::write(gateway, world.regions(), rng, params.tick, until));
    let gateway = world.gateway();
    let rng = Rng::new(params.seed, "objects");
    world.spawn_client(objects::write(gateway, world.regions(), rng, params.tick, until));
    let mut operator = Operator::new(params);
    let mut hub_outage = HubOutage::new(params, world);
    let mut voters = VoterWatch::default();
    let mut sampled_at = Moment::default();
    while world.now() < until {
        chaos.act(world);
        operator.act(world);
        hub_outage.act(world);
        regions.act(world);
        regions.inject_split(world, chaos);
        nodes.act(world);
        upgrade.act(world);
        world.step();
        voters.check(world);
        if world.now() - sampled_at >= SAMPLE_INTERVAL {
            sampled_at = world.now();
            sample(params, world);
        }
    }
}

/// Heals all faults and waits for the regions to converge.
fn liveness_phase(
    params: &RunParams,
    world: &mut World,
    chaos: &mut Chaos,
    Operators {
        nodes,
        regions,
        upgrade,
    }: &mut Operators,
    history: &History,
) -> Settled {
    chaos.heal(world);
    nodes.stop_new_changes();
    let started = world.now();
    let mut checked_at = started;
    loop {
        regions.act(world);
        nodes.act(world);
        upgrade.act(world);
        world.step();
        let waited = world.now() - started;
        if world.now() - checked_at < CONVERGENCE_POLL_INTERVAL {
            continue;
        }
        checked_at = world.now();
        health::record_transitions(world);
        activities::check_failures(world);
        let timed_out = waited > params.settle_time;
        let unfinished = nodes.unfinished(world).or_else(|| regions.unfinished(world));
        let unfinished = unfinished.or_else(|| upgrade.unfinished(world));
        match unfinished.or_else(|| check_converged(world).err()) {
            Some(detail) if timed_out => {
                world.recorder().event(format_args!("not settled: {detail}"));
                let bound = params.settle_time;
                return Settled::Never { bound, detail };
            }
            Some(_) => {}
            None => match health::first_unhealthy(world) {
                Some(detail) if timed_out => {
                    world.recorder().report_violation("health", detail);
                    return Settled::After(waited);
                }
                // Wait for the clients, or a retried write could land between the final reads of
                // two regions.
                None if waited > STABILIZATION_PERIOD && (timed_out || history.all_finished()) => {
                    let waited_ms = waited.as_millis();
                    world
                        .recorder()
                        .event(format_args!("settled after {waited_ms} ms"));
                    return Settled::After(waited);
                }
                _ => {}
            },
        }
        if waited.as_secs() % 2 == 1 {
            chaos.recover_nodes(world);
        }
    }
}

/// Checks that all nodes are quiescent and have converged. The error describes the first problem.
pub fn check_converged(world: &World) -> Result<(), String> {
    check_leaders(world)?;
    groups::check_settled(world)?;
    crate::monitors::placements::check_settled(world)?;
    let mut first: BTreeMap<_, (Site, _)> = BTreeMap::new();
    let members = world.members_serving()?.into_iter();
    let engines = members.flat_map(|(site, _)| std::iter::repeat(site).zip(world.engines(site)));
    for (site, handles) in engines {
        let placement = handles.scope.name();
        let engine = placement.map_or_else(String::new, |name| format!(" of {name}"));
        for partition in handles.partitions.ids() {
            let view = handles.partitions.view(partition);
            if view.held_commits > 0 || view.stopped.is_some() || view.write_failure.is_some() {
                return Err(format!(
                    "partition {partition}{engine} on {site} is not quiescent: {view:?}"
                ));
            }
            // Only compare nodes that hold a replica of the partition.
            if !handles.groups.holds(partition) {
                continue;
            }
            if view.tombstones.count > 0 {
                return Err(format!(
                    "partition {partition}{engine} on {site} has unpurged tombstones: {view:?}"
                ));
            }
            let ours = (view.vector, view.digest_root);
            let (other, theirs) = first
                .entry((placement, partition))
                .or_insert_with(|| (site, ours.clone()));
            if ours != *theirs {
                return Err(format!(
                    "partition {partition}{engine} differs: {site} has {ours:?}, but {other} has {theirs:?}"
                ));
            }
        }
    }
    activities::check_restarted(world)
}

/// Samples the resources that must stay bounded.
fn sample(params: &RunParams, world: &World) {
    let recorder = world.recorder();
    let sites = world.sites();
    // Compare the bytes in flight with the combined unacknowledged window of all node pairs. Count
    // at least one pair, because the last node may still have bytes in flight to a retired node.
    let pairs = (sites.len() * (sites.len() - 1)).max(1);
    let limit = pairs * (limits::UNACKED_BYTES_MAX + limits::FRAME_BYTES_MAX);
    let bytes = world.fabric().bytes_in_flight();
    recorder.gauge(sites[0].region, "bytes between all regions", bytes, limit as u64);
    health::record_transitions(world);
    activities::check_failures(world);
    for site in sites {
        let Some(handles) = world.handles(site) else {
            continue;
        };
        check_repairs(world, site, &handles);
        groups::sample_leaders(world, site, &handles);
        let mut held = 0;
        let mut held_max = 0;
        let mut logged = 0;
        for partition in handles.partitions.ids() {
            held_max += limits::HELD_COMMITS_MAX;
            handles.partitions.read(partition, |view| {
                held += view.held_commits;
                logged += view.log_bytes;
            });
        }
        recorder.gauge(site.region, "held commits", held as u64, held_max as u64);
        let logged_max = params.retention_bytes + LOG_SLACK_BYTES;
        recorder.gauge(site.region, "bytes of logs", logged, logged_max);
        if !handles.partitions.purge_backlog().blocked_by.is_empty() {
            recorder.reached("purging blocked by a region");
        }
        if held > 0 {
            recorder.reached("commit held until its dependencies arrived");
        }
        if handles.peers.iter().any(|peer| peer.needs_resync()) {
            recorder.reached("peer needs a resync");
        }
    }
}

/// Runs a client task and steps the simulation until it completes. Returns `None` on timeout.
pub fn run_client_task<T, F>(
    world: &mut World,
    timeout: Duration,
    task: impl FnOnce(Gateway) -> F,
) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (reply, mut receiver) = oneshot::channel();
    let task = task(world.gateway());
    world.spawn_client(async move {
        let _ = reply.send(task.await);
    });
    let deadline = world.now() + timeout;
    loop {
        world.step();
        let output = receiver.try_recv().ok();
        if output.is_some() || world.now() > deadline {
            return output;
        }
    }
}

/// Sends a request to a region and steps the simulation until the request completes.
pub fn call(world: &mut World, region: RegionId, request: Request<Body>) -> CallResult {
    let delay = world.tick;
    let result = run_client_task(world, RESPONSE_TIMEOUT * 2, move |gateway| async move {
        gateway.call(region, request, delay, RESPONSE_TIMEOUT).await
    });
    result.unwrap_or(CallResult::Lost)
}
