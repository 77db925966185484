//! Increments counters through a secondary while its primaries fail (decision 0082).
//!
//! Each client increments its own counter once, and retries with the same idempotency key until it
//! succeeds. The counter must then be 1 in the secondary, and finally in every region.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;

use crate::faults::chaos::Chaos;
use crate::runner::params::{Faults, RunParams};
use crate::runner::run::{RESPONSE_TIMEOUT, call, check_converged, wait_until};
use crate::world::recorder::Recorder;
use crate::world::{CallResult, Gateway, World};

/// Options of the last region in `regions.toml`.
pub const OPTIONS: &str = "role = \"secondary\"\ntakeover_after_ms = 1000\n";
pub const REQUIRED: [&str; 3] = [TAKEOVER, REPLAYED, HANDED_BACK];
const TAKEOVER: &str = "secondary took over";
const REPLAYED: &str = "retry through a secondary returned the first outcome";
const HANDED_BACK: &str = "secondary handed back";
const CHECKER: &str = "secondaries";

/// Interval between new clients. Shorter than a forwarded write, so that every partition of the
/// network interrupts a write.
const ARRIVAL_INTERVAL: Duration = Duration::from_millis(80);
const RETRY_DELAY: Duration = Duration::from_millis(700);
const OUTAGE: Duration = Duration::from_secs(7);

/// Returns the run for a seed. Odd seeds have two primaries, and even seeds have one. Nodes also
/// crash from seed 3 on.
pub fn params(seed: u64, nodes: u64) -> RunParams {
    RunParams {
        has_secondary: true,
        regions: 2 + seed % 2,
        partitions: 4,
        heartbeat_ms: 200,
        delay_ms: (80, 120),
        churn: None,
        faults: Faults {
            crash: u64::from(seed > 2),
            ..Faults::default()
        },
        ..RunParams::draw_with_nodes(seed, nodes)
    }
}

fn increment(number: usize) -> Request<Body> {
    Request::post(format!("/v1/data/orders/counters/{number}"))
        .header("idempotency-key", number)
        .header("atoll-timeout-ms", 2000)
        .body(Body::from(r#"{"add":1}"#))
        .expect("the request is valid")
}

fn read(number: usize) -> Request<Body> {
    let request = Request::get(format!("/v1/data/orders/counters/{number}"));
    request.body(Body::empty()).expect("the request is valid")
}

fn success(result: &CallResult) -> Option<&Response<Bytes>> {
    match result {
        CallResult::Responded(response) if response.status().is_success() => Some(response),
        _ => None,
    }
}

fn is_one(response: &Response<Bytes>) -> bool {
    serde_json::from_slice::<serde_json::Value>(response.body()).is_ok_and(|body| body["value"] == 1)
}

async fn client(gateway: Gateway, recorder: Recorder, region: RegionId, number: usize, tick: Duration) {
    let send = |request| gateway.call(region, request, tick, RESPONSE_TIMEOUT);
    loop {
        let result = send(increment(number)).await;
        if let Some(response) = success(&result) {
            // The version names the region that committed the write.
            let version = response.headers()["atoll-version"].as_bytes();
            if version.ends_with(region.as_str().as_bytes()) {
                recorder.reached(TAKEOVER);
            } else if response.headers().contains_key("idempotent-replayed") {
                recorder.reached(REPLAYED);
            }
            break;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    let result = send(read(number)).await;
    if success(&result).is_some_and(|response| !is_one(response)) {
        recorder.report_violation(
            CHECKER,
            format!("after its increment, counter {number} is {result:?}"),
        );
    }
}

/// Runs the workload and reports violations to the recorder. Returns the number of increments.
pub fn run(params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
    let regions = world.regions();
    let recorder = world.recorder().clone();
    let primary = regions[0];
    let secondary = regions[regions.len() - 1];
    let mut started = 0;
    let finished = Arc::new(AtomicUsize::new(0));
    for isolated in [None, Some(primary), None, Some(secondary), None] {
        let mut next = world.now();
        let until = world.now() + OUTAGE;
        chaos.separate(world, isolated.as_slice(), until);
        while world.now() < until {
            if world.now() >= next {
                let task = client(world.gateway(), recorder.clone(), secondary, started, params.tick);
                let finished = Arc::clone(&finished);
                world.spawn_client(async move {
                    task.await;
                    finished.fetch_add(1, Ordering::Relaxed);
                });
                started += 1;
                next = next + ARRIVAL_INTERVAL;
            }
            chaos.act(world);
            world.step();
        }
    }
    chaos.heal(world);
    let check_settled = |world: &World| {
        let pending = started - finished.load(Ordering::Relaxed);
        let nodes = world.members_serving()?;
        let is_active = nodes.iter().any(|(_, node)| node.peers.takeover.is_active());
        if !is_active && pending == 0 {
            check_converged(world)
        } else {
            Err(format!(
                "{pending} clients are waiting; takeover active: {is_active}"
            ))
        }
    };
    let deadline = world.now() + params.settle_time;
    while let Err(detail) = check_settled(world) {
        if world.now() > deadline {
            recorder.report_violation(CHECKER, detail);
            return started;
        }
        chaos.recover_nodes(world);
        wait_until(world, |world| check_settled(world).is_ok());
    }
    // The regions have converged, so reading one region covers all regions.
    for number in 0..started {
        let result = call(world, primary, read(number));
        if !success(&result).is_some_and(is_one) {
            recorder.report_violation(CHECKER, format!("counter {number} ends as {result:?}"));
        }
    }
    let result = call(world, secondary, increment(started));
    if success(&result).is_some_and(|response| response.headers()["atoll-region"] == primary.as_str()) {
        recorder.reached(HANDED_BACK);
    } else {
        recorder.report_violation(CHECKER, format!("a write after the outage returned {result:?}"));
    }
    started
}
