//! The `--handoffs` campaign: S3 clients in all regions pass data to each other through locks,
//! commit files and a compare-and-swap pointer, in a bucket with the default consistency.
//!
//! The clients check release consistency (decision 0102) at all times. Before the faults start and
//! after they are healed, every request must also succeed, and a new object must be readable in
//! every region at once (decision 0103).

pub mod caps;
mod client;
pub mod lookups;
pub mod round_trips;
mod script;

use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::{Method, Request};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use self::client::{Client, Observed, Phase};
use crate::campaigns::rollback::run_for;
use crate::faults::chaos::Chaos;
use crate::faults::nodes::NodeOperator;
use crate::feature_workloads::uploads::request;
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::runner::run::{call, check_converged, run_client_task};
use crate::world::{CallResult, World};

/// Situations that a campaign of [`CYCLE`] seeds must reach.
pub const REQUIRED: [&str; 8] = [
    LOCKED,
    REJECTED,
    READ,
    LISTED,
    FOLLOWED,
    CREATED,
    UNDER_FAULTS,
    RESTORED,
];
/// Number of consecutive seeds that cover all topologies.
pub const CYCLE: u64 = 12;
const LOCKED: &str = "data read after acquiring a lock";
const REJECTED: &str = "data read after a failed precondition";
const READ: &str = "data read after reading a commit file";
const LISTED: &str = "data read after listing a commit file";
const FOLLOWED: &str = "data read after reading the pointer";
const CREATED: &str = "new object read in another region";
const RESTORED: &str = "disk restored during handoffs";
const UNDER_FAULTS: &str = "data handed to another region under faults";

const BUCKET: &str = "/handoffs";
const PLACED: &str =
    "<CreateBucketConfiguration><LocationConstraint>most</LocationConstraint></CreateBucketConfiguration>";
const VERSIONED: &str = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";

const SECOND: Duration = Duration::from_secs(1);
/// Duration of each phase without faults.
const HEALTHY_TIME: Duration = Duration::from_secs(6);
/// Time in which all engines reconnect: the idle timeout, a dial timeout and the longest backoff.
const RECONNECT_SECONDS: u64 = 20;
/// Maximum number of attempts for a setup request, one second apart.
const SETUP_ATTEMPTS: usize = 20;

/// Returns the run for a seed. The last four seeds of each cycle have multi-node regions.
pub fn params(seed: u64) -> RunParams {
    let is_multi_node = seed.saturating_sub(1) % CYCLE >= 8;
    params_with_nodes(seed, if is_multi_node { 3 } else { 1 })
}

/// Returns a run whose seed selects, in turn, a mesh, hubs, a placement, or a placement with hubs.
pub fn params_with_nodes(seed: u64, nodes: u64) -> RunParams {
    let rng = Rng::new(seed, "handoffs");
    let has_hubs = seed.is_multiple_of(2);
    let has_placement = matches!(seed % 4, 0 | 3);
    let drawn = RunParams::draw_with_nodes(seed, nodes);
    RunParams {
        has_handoffs: true,
        has_placement,
        // Without feeds, acknowledged log entries are truncated, so a restored disk needs a resync.
        has_feeds: seed % CYCLE > 4,
        hubs: if has_hubs { 2 } else { 0 },
        regions: if has_hubs || has_placement { 4 } else { 3 },
        // Partitions overtake each other if a packet is lost on one of the lanes.
        partitions: 8,
        lanes: 4,
        loss_permille: *rng.pick(&[10, 50, 50]),
        delay_ms: (10, rng.between(30, 80)),
        // The swarm campaign combines placements with node changes.
        churn: drawn.churn.filter(|_| !has_placement),
        faults: Faults {
            crash: rng.sometimes(40, 1),
            restart: rng.sometimes(20, 1),
            cut: rng.sometimes(60, 1),
            one_way_cut: rng.sometimes(30, 1),
            reset: rng.sometimes(30, 2),
            pause: rng.between(1, 2),
            slow: rng.sometimes(50, 2),
            ..Faults::default()
        },
        duration: 25 * SECOND,
        ..drawn
    }
}

/// Sends a setup request until it succeeds.
fn set_up(world: &mut World, region: RegionId, build: impl Fn() -> Request<Body>) -> Result<(), String> {
    let mut failures = Vec::new();
    while failures.len() < SETUP_ATTEMPTS {
        match call(world, region, build()) {
            CallResult::Responded(response) if response.status().is_success() => return Ok(()),
            other => failures.push(other),
        }
        run_for(world, SECOND);
    }
    Err(format!(
        "{} failed in {region}: {:?}",
        build().uri(),
        failures.last()
    ))
}

/// Creates the bucket. A placement omits the first region, which then proxies its requests.
fn create_bucket(params: &RunParams, world: &mut World) -> Result<(), String> {
    let rng = Rng::new(params.seed, "handoff bucket");
    let regions = world.regions();
    let members = &regions[usize::from(params.has_placement)..];
    let home = *rng.pick(members);
    if params.has_placement {
        let names: Vec<String> = members.iter().map(ToString::to_string).collect();
        set_up(world, home, || {
            let body = Body::from(format!(r#"{{"regions": {names:?}}}"#));
            Request::put("/v1/cluster/placements/most")
                .body(body)
                .expect("the path is valid")
        })?;
    }
    let location = if params.has_placement { PLACED } else { "" };
    set_up(world, home, || request(Method::PUT, BUCKET, location.into()))?;
    if rng.percent(30) {
        let path = format!("{BUCKET}?versioning");
        set_up(world, home, || request(Method::PUT, &path, VERSIONED.into()))?;
    }
    for region in regions {
        set_up(world, region, || request(Method::HEAD, BUCKET, Bytes::new()))?;
    }
    Ok(())
}

/// Returns two new clients for each region.
fn clients(params: &RunParams, world: &World, phase: Phase, observed: &Arc<Mutex<Observed>>) -> Vec<Client> {
    let regions = world.regions().repeat(2).into_iter();
    regions
        .map(|region| Client::new(params, world, region, phase, Arc::clone(observed)))
        .collect()
}

fn run_healthy(params: &RunParams, world: &mut World, observed: &Arc<Mutex<Observed>>) -> Result<(), String> {
    let until = world.now() + HEALTHY_TIME;
    let clients = clients(params, world, Phase::Healthy, observed);
    let running = join_all(clients.into_iter().map(|client| client.run(until)));
    let finished = run_client_task(world, params.settle_time, |_| running);
    finished
        .map(drop)
        .ok_or_else(|| "the clients did not finish".to_owned())
}

fn run_phases(
    params: &RunParams,
    world: &mut World,
    chaos: &mut Chaos,
    observed: &Arc<Mutex<Observed>>,
) -> Result<(), String> {
    create_bucket(params, world)?;
    run_healthy(params, world, observed)?;
    if world.recorder().has_violations() {
        return Ok(());
    }
    let until = world.now() + params.duration;
    for client in clients(params, world, Phase::Faulty, observed) {
        world.spawn_client(client.run(until));
    }
    let mut nodes = NodeOperator::new(params, world);
    while world.now() < until {
        nodes.act(world);
        chaos.act(world);
        world.step();
    }
    chaos.heal(world);
    nodes.stop_new_changes();
    settle(params, world, chaos, &mut nodes)?;
    let regions = world.regions();
    let region = *Rng::new(params.seed, "handoff restore").pick(&regions);
    let sites = world.sites_of(region);
    if params.has_placement || params.churn.is_some() || sites.len() > 1 {
        return run_healthy(params, world, observed);
    }

    // The other regions have all writes, so the restore loses nothing that a client has observed.
    let site = sites[0];
    let image = world.machine(site).disk.snapshot();
    let record_rollback = world.recorder().prepare_rollback(region);
    run_healthy(params, world, observed)?;
    settle(params, world, chaos, &mut nodes)?;
    world.crash(site, 0);
    let until = world.now() + params.duration;
    for client in clients(params, world, Phase::Faulty, observed) {
        world.spawn_client(client.run(until));
    }
    run_for(world, 3 * SECOND);
    world.restore_data_directory(site, &image);
    record_rollback();
    world.boot(site);
    world.recorder().reached(RESTORED);
    run_for(world, params.duration);
    settle(params, world, chaos, &mut nodes)
}

/// Runs until all membership changes have finished and the regions have converged.
fn settle(
    params: &RunParams,
    world: &mut World,
    chaos: &Chaos,
    nodes: &mut NodeOperator,
) -> Result<(), String> {
    for second in 0..params.settle_time.as_secs() {
        if second >= RECONNECT_SECONDS && nodes.unfinished(world).is_none() && check_converged(world).is_ok()
        {
            return Ok(());
        }
        chaos.recover_nodes(world);
        let until = world.now() + SECOND;
        while world.now() < until {
            nodes.act(world);
            world.step();
        }
    }
    nodes
        .unfinished(world)
        .map_or_else(|| check_converged(world), Err)
}

/// Runs the workload and reports violations to the recorder. Returns the number of requests.
pub fn run(params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
    let observed = Arc::<Mutex<Observed>>::default();
    if let Err(detail) = run_phases(params, world, chaos, &observed) {
        world.recorder().report_violation("handoffs", detail);
    }
    observed.lock().requests
}
