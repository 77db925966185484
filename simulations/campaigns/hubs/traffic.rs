//! `simulate --topologies`: compares the traffic and lag of mesh and hub topologies. Time is
//! simulated, so the results do not depend on the machine or the build profile.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;

use crate::campaigns::hubs::failure_params;
use crate::evidence::Logged;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::runner::run::{call, network_paths, wait_until};
use crate::world::disk::DiskSpeed;
use crate::world::recorder::Events;
use crate::world::{CallResult, World};

/// Duration of each measurement, a multiple of the heartbeat interval.
const WINDOW: Duration = Duration::from_secs(3);
/// The writes end early enough to be acknowledged within the window.
const WRITES: u64 = 40;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const VALUE_BYTES: usize = 256;

/// Prints a Markdown table. Returns whether a spoke's bytes per write stayed within 10%.
pub fn compare() -> bool {
    println!(
        "| Regions | Hubs | Writer, B/write | With all dependencies | Cluster, B/write \
         | Idle writer, B/s | Idle first region, B/s | Median lag, ms | Maximum lag, ms |\n{}|",
        "|---:".repeat(9)
    );
    let [_, [fewest, _, most]] = [0, 3].map(|hubs| [6, 12, 30].map(|regions| print_row(regions, hubs)));
    most * 10 <= fewest * 11
}

/// Measures one cluster, and returns the writer's bytes per write.
fn print_row(regions: u64, hubs: u64) -> u64 {
    let params = RunParams {
        hubs,
        partitions: 1,
        lanes: 1,
        heartbeat_ms: 300,
        batch_changes: 100,
        batch_delay_ms: 10,
        delay_ms: (40, 40),
        jitter_ms: 0,
        duplicate_permille: 0,
        disk: DiskSpeed {
            write: Duration::ZERO,
            sync: Duration::from_millis(2),
        },
        ..failure_params(1, regions)
    };
    let mut world = World::new(&params, &network_paths(&params), Events::Dropped);
    let rng = Rng::new(params.seed, "values");
    for site in world.sites() {
        world.boot(site);
    }
    wait_until(&mut world, |world| {
        let members = world.members_serving();
        members.is_ok_and(|all| {
            all.iter()
                .all(|(_, node)| node.peers.links().all(|link| link.is_up()))
        })
    });
    // The first window lets the initial resyncs finish.
    let [_, idle, busy] = [0, 0, WRITES].map(|writes| measure(&mut world, &rng, writes));
    // From now on, every commit depends on every region.
    for region in world.regions() {
        write(&mut world, &rng, region);
    }
    let [_, dependent] = [0, WRITES].map(|writes| measure(&mut world, &rng, writes));
    let writer = idle.len() - 1;
    let [alone, dependent] = [&busy, &dependent].map(|sent| (sent[writer] - idle[writer]) / WRITES);
    let cluster = (busy.iter().sum::<u64>() - idle.iter().sum::<u64>()) / WRITES;
    let [idle_writer, idle_first] = [writer, 0].map(|index| idle[index] / WINDOW.as_secs());
    let lags = lags_ms(&world.recorder().finish().evidence.logged);
    let median = lags[lags.len() / 2];
    let max = lags[lags.len() - 1];
    println!(
        "| {regions} | {hubs} | {alone} | {dependent} | {cluster} | {idle_writer} | {idle_first} | {median} | {max} |"
    );
    alone
}

/// Writes in the last region, and returns the bytes that each node sent during one window.
fn measure(world: &mut World, rng: &Rng, writes: u64) -> Vec<u64> {
    let sites = world.sites();
    let end = world.now() + WINDOW;
    let before = world.fabric().sent_bytes();
    for _ in 0..writes {
        let next = world.now() + WRITE_INTERVAL;
        write(world, rng, sites[sites.len() - 1].region);
        wait_until(world, |world| world.now() >= next);
    }
    wait_until(world, |world| world.now() >= end);
    let after = world.fabric().sent_bytes();
    sites
        .iter()
        .map(|site| after[site].saturating_sub(before[site]))
        .collect()
}

fn write(world: &mut World, rng: &Rng, region: RegionId) {
    let value: Vec<u8> = (0..VALUE_BYTES).map(|_| rng.below(256) as u8).collect();
    let request = Request::put(format!("/v1/data/traffic/registers/{region}")).body(Body::from(value));
    let result = call(world, region, request.expect("the path is valid"));
    assert!(
        matches!(&result, CallResult::Responded(response) if response.status().is_success()),
        "a write in {region} failed: {result:?}"
    );
}

/// Returns the sorted delays between each commit and its arrival on the disk of each other region.
fn lags_ms(logged: &[Logged]) -> Vec<u128> {
    let mut written = BTreeMap::new();
    let mut lags = Vec::new();
    for Logged {
        at, region, commit, ..
    } in logged
    {
        let first = *written.entry((commit.origin, commit.first_seq)).or_insert(*at);
        if *region != commit.origin.region {
            lags.push((*at - first).as_millis());
        }
    }
    lags.sort_unstable();
    lags
}
