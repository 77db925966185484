//! `simulate --lookups`: at 5% packet loss, a lookup skips only the regions that are known to be down
//! (decision 0103).

use std::ops::Range;

use atoll_core::model::ids::RegionId;

use super::script::{IF_ABSENT, build, send, start};
use super::{SECOND, set_up};
use crate::campaigns::rollback::run_for;
use crate::runner::run::{call, wait_until};
use crate::world::site::Site;
use crate::world::{CallResult, World};

/// Runs the script for each seed, and returns whether all runs passed.
pub fn check(seeds: Range<u64>, nodes: u64) -> bool {
    let mut has_passed = true;
    for seed in seeds {
        if let Err(detail) = run(seed, nodes) {
            println!("--lookups --nodes {nodes} --first {seed} --seeds 1: {detail}");
            has_passed = false;
        }
    }
    has_passed
}

fn sites_in(world: &World, region: RegionId) -> Vec<Site> {
    world
        .sites()
        .into_iter()
        .filter(|site| site.region == region)
        .collect()
}

/// Reads from a region that is recovering, and may therefore be unavailable.
fn check_not_missing(world: &mut World, region: RegionId, target: &str) -> Result<(), String> {
    match call(world, region, build(target, &[], "")) {
        CallResult::Responded(response) if matches!(response.status().as_u16(), 200 | 503) => Ok(()),
        other => Err(format!("{target} returned {other:?}")),
    }
}

fn run(seed: u64, nodes: u64) -> Result<(), String> {
    let (mut world, [home, writer, reader]) = start(seed, nodes, 160, 50);
    let world = &mut world;
    let readers = sites_in(world, reader);
    set_up(world, home, || build("PUT /new", &[], ""))?;
    for region in [home, reader] {
        let target = format!("PUT /new/{region}");
        send(world, writer, build(&target, &[], "first"), 200)?;
        send(world, region, build(&target, IF_ABSENT, "second"), 412)?;
    }

    // The pause outlasts the idle timeout of the connections.
    let resumes_at = world.now() + 13 * SECOND;
    for site in &readers {
        world.freeze(*site, resumes_at);
    }
    run_for(world, 12 * SECOND);
    send(world, writer, build("PUT /new/paused", &[], "x"), 200)?;
    check_not_missing(world, reader, "GET /new/paused")?;

    for site in &readers {
        world.crash(*site, 0);
    }
    send(world, writer, build("PUT /new/restarted", &[], "x"), 200)?;
    for site in &readers {
        world.boot(*site);
    }
    wait_until(world, |world| readers.iter().all(|site| world.is_serving(*site)));
    check_not_missing(world, reader, "GET /new/restarted")?;
    run_for(world, 10 * SECOND);
    check_failing_region(world, writer, reader)
}

/// Checks that a slow region makes misses fail, and that a region without a quorum costs no waiting.
fn check_failing_region(world: &mut World, failing: RegionId, reader: RegionId) -> Result<(), String> {
    let miss = || build("GET /new/missing", &[], "");
    let sites = sites_in(world, failing);
    send(world, reader, miss(), 404)?;
    // Heartbeats still arrive in the other direction.
    for from in sites_in(world, reader) {
        for to in &sites {
            world.fabric().direction(from, *to).lock().delay = 6 * SECOND;
        }
    }
    send(world, reader, miss(), 503)?;
    for site in &sites[..=sites.len() / 2] {
        world.crash(*site, 0);
    }
    run_for(world, 30 * SECOND);
    let started_at = world.now();
    send(world, reader, miss(), 404)?;
    if world.now() > started_at + 2 * SECOND {
        return Err(format!("a miss waited for {failing}, which is down"));
    }
    Ok(())
}
