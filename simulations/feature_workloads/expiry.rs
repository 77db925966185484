//! Checks record expiry under minutes of clock skew. All regions must agree on which records have
//! expired, and each record must live for its requested TTL everywhere.

use std::time::Duration;

use atoll_core::model::health::median_ms;
use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;

use crate::evidence::{EXPIRING, Moment};
use crate::faults::chaos::CLOCK_JUMP_MS_MAX;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::runner::run::{RESPONSE_TIMEOUT, run_client_task};
use crate::world::{CallResult, Gateway, World, time};

/// Percentage of runs that end with the expiry check. It takes 12 seconds, as long as a short run.
const RUNS_PERCENT: u64 = 25;
/// Mean interval between writes of expiring records.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
/// Time for every node to detect its clock offset: one heartbeat window plus one check.
const SKEW_DETECTION_TIME: Duration = Duration::from_secs(5);
/// TTL of the record written by the final check.
const PROBE_TTL: Duration = Duration::from_secs(5);
/// Allowed error in the expiry time: `max_clock_drift_ms` plus the offset hidden by asymmetric
/// latency.
const TOLERANCE: Duration = Duration::from_secs(1);

fn put(key: &str, ttl: Duration) -> Request<Body> {
    let seconds = ttl.as_secs();
    let path = format!("/v1/data/{EXPIRING}/registers/{key}?ttl_seconds={seconds}");
    Request::put(path)
        .body(Body::from("gone soon"))
        .expect("the request path is valid")
}

/// Writes expiring records to random regions during fault injection.
pub async fn write(gateway: Gateway, regions: Vec<RegionId>, rng: Rng, tick: Duration, until: Moment) {
    while time::now() < until {
        tokio::time::sleep(rng.around(WRITE_INTERVAL)).await;
        let key = format!("x{}", rng.below(20));
        let ttl = Duration::from_secs(rng.between(1, 90));
        let region = *rng.pick(&regions);
        // The outcome is irrelevant as long as the regions agree.
        let _ = gateway.call(region, put(&key, ttl), tick, RESPONSE_TIMEOUT).await;
    }
}

/// Lists the expiring records in a region.
async fn list_expiring(gateway: &Gateway, region: RegionId, tick: Duration) -> Result<String, String> {
    let request = Request::get(format!("/v1/data/{EXPIRING}/registers"))
        .body(Body::empty())
        .expect("the namespace is a valid path segment");
    match gateway.call(region, request, tick, RESPONSE_TIMEOUT).await {
        CallResult::Responded(response) if response.status().is_success() => {
            Ok(String::from_utf8_lossy(response.body()).into_owned())
        }
        other => Err(format!("failed to list expiring records in {region}: {other:?}")),
    }
}

/// Gives each member of a region a random clock offset.
///
/// A removed node that is still running may have a stale configuration and reach only some nodes.
/// It gets the members' median offset so that all nodes compute the same median.
fn set_clocks(world: &World, region: RegionId, rng: &Rng) {
    let members = world.members_of(region);
    let offsets: Vec<i64> = members.iter().map(|_| rng.error(CLOCK_JUMP_MS_MAX)).collect();
    let median = median_ms(offsets.iter().copied()).unwrap_or_default();
    for site in world.sites_of(region) {
        let index = members.iter().position(|member| *member == site);
        let offset = index.map_or(median, |index| offsets[index]);
        world
            .recorder()
            .event(format_args!("clock offset on {site} set to {offset} ms"));
        world.machine(site).clock.set(offset, 0);
    }
}

/// Skews all clocks and verifies expiry, in a random subset of runs.
pub fn check(params: &RunParams, world: &mut World) {
    let rng = Rng::new(params.seed, "expiry");
    if !rng.percent(RUNS_PERCENT) {
        return;
    }
    for region in world.regions() {
        set_clocks(world, region, &rng);
    }
    let regions = world.regions();
    let tick = params.tick;
    let writer = *rng.pick(&regions);
    let result = run_client_task(world, RESPONSE_TIMEOUT * 4, move |gateway| async move {
        verify_expiry(&gateway, &regions, writer, tick).await
    });
    match result.unwrap_or_else(|| Err("the expiry check timed out under clock skew".to_owned())) {
        Ok(()) => world.recorder().reached("record expired everywhere at once"),
        Err(detail) => world.recorder().report_violation("expiry", detail),
    }
}

async fn verify_expiry(
    gateway: &Gateway,
    regions: &[RegionId],
    writer: RegionId,
    tick: Duration,
) -> Result<(), String> {
    tokio::time::sleep(SKEW_DETECTION_TIME).await;
    let started = time::now();
    let written = gateway
        .call(writer, put("last", PROBE_TTL), tick, RESPONSE_TIMEOUT)
        .await;
    if !matches!(&written, CallResult::Responded(response) if response.status().is_success()) {
        return Err(format!(
            "failed to write an expiring record to {writer}: {written:?}"
        ));
    }
    let ended = time::now();
    for (at, should_exist) in [
        (started + (PROBE_TTL - TOLERANCE), true),
        (ended + (PROBE_TTL + TOLERANCE), false),
    ] {
        time::sleep_until(at).await;
        for region in regions {
            if list_expiring(gateway, *region, tick).await?.contains("\"last\"") != should_exist {
                return Err(format!(
                    "a record written to {writer} with TTL {PROBE_TTL:?} is {} in {region} {:?} \
                     after the request",
                    if should_exist { "missing" } else { "still present" },
                    time::now() - started
                ));
            }
        }
    }
    await_matching_listings(gateway, regions, tick).await
}

/// Waits for all regions to return the same listing. Listings may differ briefly if a record
/// expires between requests.
async fn await_matching_listings(
    gateway: &Gateway,
    regions: &[RegionId],
    tick: Duration,
) -> Result<(), String> {
    let started = time::now();
    loop {
        let mut lists = Vec::new();
        for region in regions {
            lists.push(list_expiring(gateway, *region, tick).await?);
        }
        if lists.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(());
        }
        if time::now() > started + TOLERANCE * 2 {
            return Err(format!(
                "regions disagree on which records have expired: {lists:?}"
            ));
        }
        tokio::time::sleep(TOLERANCE / 4).await;
    }
}
