//! Records that expire, under clocks that are minutes wrong: all regions must agree on what has expired, and a span must last as
//! long everywhere as its writer has asked for.

use std::time::Duration;

use atoll::model::health::middle_ms;
use atoll::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;

use crate::chaos::CLOCK_JUMP_MS_MAX;
use crate::dice::Dice;
use crate::evidence::{EXPIRING, Moment};
use crate::mix::Mix;
use crate::run::{ANSWER_TIME, ask};
use crate::world::{Called, Gateway, World, time};

/// Of a hundred runs so many end with this: it takes 12 seconds, as long as a short run.
const RUNS_PERCENT: u64 = 25;
/// While clients work, one record after about this.
const PAUSE: Duration = Duration::from_millis(500);
/// Until every node has seen that its clock is wrong: a window of heartbeats, and a look at it.
const NOTICED_AFTER: Duration = Duration::from_secs(5);
/// What is written at the end lasts so long.
const SPAN: Duration = Duration::from_secs(5);
/// It may end so much earlier or later: `max_clock_drift_ms`, and what delays that differ by direction hide of a clock.
const TOLERANCE: Duration = Duration::from_secs(1);

fn put(key: &str, span: Duration) -> Request<Body> {
    let seconds = span.as_secs();
    let path = format!("/v1/data/{EXPIRING}/registers/{key}?ttl_seconds={seconds}");
    Request::put(path)
        .body(Body::from("gone soon"))
        .expect("the request path is valid")
}

/// Writes what expires while faults go on, wherever it is taken.
pub async fn write(gateway: Gateway, regions: Vec<RegionId>, dice: Dice, tick: Duration, until: Moment) {
    while time::now() < until {
        tokio::time::sleep(dice.around(PAUSE)).await;
        let key = format!("x{}", dice.below(20));
        let span = Duration::from_secs(dice.between(1, 90));
        let region = *dice.pick(&regions);
        // Whatever comes of it: what counts is that regions agree.
        let _ = gateway.call(region, put(&key, span), tick, ANSWER_TIME).await;
    }
}

/// What a region lists.
async fn listed(gateway: &Gateway, region: RegionId, tick: Duration) -> Result<String, String> {
    let request = Request::get(format!("/v1/data/{EXPIRING}/registers"))
        .body(Body::empty())
        .expect("the namespace is a valid path segment");
    match gateway.call(region, request, tick, ANSWER_TIME).await {
        Called::Answered(response) if response.status().is_success() => {
            Ok(String::from_utf8_lossy(response.body()).into_owned())
        }
        other => Err(format!("failed to list expiring records in {region}: {other:?}")),
    }
}

/// Sets the clocks of a region wrong. A removed node that still runs may have an old configuration, so some nodes hear it and others
/// do not: it shows the middle of the members' clocks, which is then the same for all.
fn set_clocks(world: &World, region: RegionId, dice: &Dice) {
    let members = world.members_of(region);
    let offsets: Vec<i64> = members.iter().map(|_| dice.error(CLOCK_JUMP_MS_MAX)).collect();
    let middle = middle_ms(offsets.iter().copied()).unwrap_or_default();
    for site in world.sites_of(region) {
        let place = members.iter().position(|member| *member == site);
        let offset = place.map_or(middle, |place| offsets[place]);
        world
            .recorder()
            .event(format_args!("clock offset on {site} set to {offset} ms"));
        world.machine(site).clock.set(offset, 0);
    }
}

/// Sets all clocks wrong, and looks at what expires then.
pub fn check(mix: &Mix, world: &mut World) {
    let dice = Dice::new(mix.seed, "expiry");
    if !dice.percent(RUNS_PERCENT) {
        return;
    }
    for region in world.regions() {
        set_clocks(world, region, &dice);
    }
    let (regions, tick) = (world.regions(), mix.tick);
    let writer = *dice.pick(&regions);
    let found = ask(world, ANSWER_TIME * 4, move |gateway| async move {
        look(&gateway, &regions, writer, tick).await
    });
    match found.unwrap_or_else(|| Err("the expiry check timed out under clock skew".to_owned())) {
        Ok(()) => world.recorder().reached("record expired everywhere at once"),
        Err(detail) => world.recorder().violated("expiry", detail),
    }
}

async fn look(
    gateway: &Gateway,
    regions: &[RegionId],
    writer: RegionId,
    tick: Duration,
) -> Result<(), String> {
    tokio::time::sleep(NOTICED_AFTER).await;
    let begun = time::now();
    let written = gateway.call(writer, put("last", SPAN), tick, ANSWER_TIME).await;
    if !matches!(&written, Called::Answered(response) if response.status().is_success()) {
        return Err(format!(
            "failed to write an expiring record to {writer}: {written:?}"
        ));
    }
    let ended = time::now();
    for (at, is_there) in [
        (begun + (SPAN - TOLERANCE), true),
        (ended + (SPAN + TOLERANCE), false),
    ] {
        time::sleep_until(at).await;
        for region in regions {
            if listed(gateway, *region, tick).await?.contains("\"last\"") != is_there {
                return Err(format!(
                    "a record written to {writer} with TTL {SPAN:?} is {} in {region} {:?} after \
                     the request",
                    if is_there { "missing" } else { "still present" },
                    time::now() - begun
                ));
            }
        }
    }
    agree(gateway, regions, tick).await
}

/// Regions list the same; what expires between two looks may differ for a moment.
async fn agree(gateway: &Gateway, regions: &[RegionId], tick: Duration) -> Result<(), String> {
    let begun = time::now();
    loop {
        let mut lists = Vec::new();
        for region in regions {
            lists.push(listed(gateway, *region, tick).await?);
        }
        if lists.windows(2).all(|pair| pair[0] == pair[1]) {
            return Ok(());
        }
        if time::now() > begun + TOLERANCE * 2 {
            return Err(format!(
                "regions disagree on which records have expired: {lists:?}"
            ));
        }
        tokio::time::sleep(TOLERANCE / 4).await;
    }
}
