//! The `--procedures` campaign: maintenance must not lose objects (decisions 0096 and 0097).
//!
//! The cluster has one region and the default erasure coding, and no command is forced. Afterward,
//! every object must be readable and the region must become healthy.

use std::time::Duration;

use atoll_core::model::cluster::FeatureLevel;
use axum::body::Body;
use axum::http::{Method, Request};

use crate::campaigns::rollback::run_for;
use crate::faults::chaos::Chaos;
use crate::feature_workloads::uploads::Uploads;
use crate::monitors::health::first_unhealthy;
use crate::monitors::members::members_seen_by;
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::runner::run::{call, check_converged};
use crate::world::site::Site;
use crate::world::{CallResult, World};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 2] = [DELAYED, UNLISTED];
pub const SEEDS_THAT_REACH_ALL: u64 = 6;
pub const DELAYED: &str = "node replacement delayed by missing object data";
pub const UNLISTED: &str = "rollback to before objects were packed";

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for each step of a procedure.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Time in which an idle region elects leaders, replicates its rows and packs its chunks.
const SETTLE_TIME: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub enum Procedure {
    /// Wipes every node in turn, as soon as `atoll node check destroy` allows it.
    ReplaceNodes,
    /// Restores a majority of the data directories from snapshots, and keeps the object disks.
    RestoreMajority,
}

/// Returns the run for a seed. Odd seeds replace nodes, and even seeds restore snapshots. Seeds 7 to
/// 12 repeat the shapes of seeds 1 to 6 before an upgrade is finalized.
pub fn params(seed: u64) -> RunParams {
    let procedure = if seed.is_multiple_of(2) {
        Procedure::RestoreMajority
    } else {
        Procedure::ReplaceNodes
    };
    RunParams {
        procedure: Some(procedure),
        regions: 1,
        partitions: 4,
        churn: None,
        faults: Faults::default(),
        has_packs: true,
        is_upgrade: seed.div_ceil(6).is_multiple_of(2),
        uploaders: 6,
        duration: Duration::from_secs(4),
        ..RunParams::draw_with_nodes(seed, [5, 3, 3, 4, 4, 5][seed as usize % 6])
    }
}

impl Procedure {
    /// Runs the procedure and reports violations to the recorder. Returns the number of objects.
    pub fn run(self, params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
        if params.is_upgrade {
            for site in world.sites() {
                world.crash(site, 0);
                world.install(site, FeatureLevel::LATEST);
            }
        }
        chaos.heal(world);
        run_for(world, SETTLE_TIME);
        let uploads = Uploads::start(params, world);
        let result = match self {
            Self::ReplaceNodes => replace_nodes(params, world),
            Self::RestoreMajority => restore_majority(params, world),
        };
        if let Err(detail) = result.and_then(|()| retry(world, STEP_TIMEOUT, |world| check_converged(world)))
        {
            world.recorder().report_violation("procedures", detail);
        }
        uploads.check(params, world);
        if let Err(detail) = retry(world, STEP_TIMEOUT, |world| {
            first_unhealthy(world).map_or(Ok(()), Err)
        }) {
            world.recorder().report_violation("health", detail);
        }
        uploads.count()
    }
}

/// Repeats `attempt` until it succeeds. Returns the last error after `timeout`.
fn retry<T>(
    world: &mut World,
    timeout: Duration,
    attempt: impl Fn(&mut World) -> Result<T, String>,
) -> Result<T, String> {
    let deadline = world.now() + timeout;
    loop {
        let result = attempt(world);
        if result.is_ok() || world.now() > deadline {
            return result;
        }
        run_for(world, POLL_INTERVAL);
    }
}

/// Sends a request to the cluster API, and returns the body of a successful response.
fn command(world: &mut World, method: Method, path: &str) -> Result<String, String> {
    let region = world.regions()[0];
    let request = Request::builder()
        .method(method)
        .uri(format!("/v1/cluster/{path}"));
    let request = request.body(Body::empty()).expect("node names need no escaping");
    match call(world, region, request) {
        CallResult::Responded(response) if response.status().is_success() => {
            Ok(String::from_utf8_lossy(response.body()).into_owned())
        }
        other => Err(format!("{path} failed: {other:?}")),
    }
}

fn check_destroy(world: &mut World, site: Site) -> Result<(), String> {
    let path = format!("durability/check?action=destroy&targets={}", site.node);
    let verdict = command(world, Method::GET, &path)?;
    if verdict.contains("\"safe\":true") {
        return Ok(());
    }
    Err(format!("{site} cannot be destroyed: {verdict}"))
}

fn free_all_disks(world: &World) {
    for site in world.sites() {
        world.machine(site).disk.clear_full();
    }
}

fn replace_nodes(params: &RunParams, world: &mut World) -> Result<(), String> {
    run_for(world, params.duration + SETTLE_TIME);
    for site in world.sites() {
        if retry(world, SETTLE_TIME, |world| check_destroy(world, site)).is_err() {
            world.recorder().reached(DELAYED);
            free_all_disks(world);
            retry(world, STEP_TIMEOUT, |world| check_destroy(world, site))?;
        }
        replace_node(world, site)?;
    }
    free_all_disks(world);
    Ok(())
}

/// Wipes a node and adds it again. Its new object disks reject writes, so that the rows are
/// complete long before the object data, as they are in a large region.
fn replace_node(world: &mut World, site: Site) -> Result<(), String> {
    world.set_listed(site, false);
    world.crash(site, 0);
    world.replace_disk(site);
    let disk = &world.machine(site).disk;
    disk.chunks().mark_full();
    disk.shards.mark_full();

    let remove = format!("nodes/{}/remove", site.node);
    retry(world, STEP_TIMEOUT, |world| command(world, Method::POST, &remove))?;
    retry(world, STEP_TIMEOUT, |world| check_removed(world, site))?;
    world.boot(site);
    let add = format!("nodes/{}/add", site.node);
    retry(world, STEP_TIMEOUT, |world| command(world, Method::POST, &add))?;
    retry(world, STEP_TIMEOUT, |world| world.members_serving())?;
    world.set_listed(site, true);
    Ok(())
}

fn check_removed(world: &World, removed: Site) -> Result<(), String> {
    for site in world.sites() {
        let members = members_seen_by(world, site).unwrap_or_default();
        if members.keys().any(|member| member.node == removed.node) {
            return Err(format!("{site} still lists {removed} as a member"));
        }
    }
    Ok(())
}

fn count_replicas(world: &World) -> usize {
    let sites = world.sites().into_iter();
    sites
        .map(|site| world.machine(site).disk.chunks().ids().len())
        .sum()
}

fn restore_majority(params: &RunParams, world: &mut World) -> Result<(), String> {
    let mut sites = world.sites();
    let first = Rng::new(params.seed, "restored nodes").index(sites.len());
    sites.rotate_left(first);
    let (restored, intact) = sites.split_at(sites.len() / 2 + 1);

    // The snapshots must contain all objects, but none of their stripes.
    for site in &sites {
        world.machine(*site).disk.shards.mark_full();
    }
    run_for(world, params.duration + SETTLE_TIME);
    let images: Vec<_> = restored
        .iter()
        .map(|site| world.machine(*site).disk.snapshot())
        .collect();
    let replicas = count_replicas(world);
    free_all_disks(world);
    retry(world, STEP_TIMEOUT, |world| {
        let is_packed = count_replicas(world) < replicas;
        is_packed
            .then_some(())
            .ok_or_else(|| "no stripe has replaced any replicas".to_owned())
    })?;
    run_for(world, SETTLE_TIME);
    world.recorder().reached(UNLISTED);

    for site in &sites {
        world.crash(*site, 0);
    }
    run_for(world, Duration::from_secs(3));
    for (site, image) in restored.iter().zip(&images) {
        world.restore_data_directory(*site, image);
    }
    // The restored nodes start first, so that their catalog prevails.
    for group in [restored, intact] {
        for site in group {
            world.boot(*site);
        }
        run_for(world, 2 * SETTLE_TIME);
    }
    Ok(())
}
