//! The `--tickets` campaign: three regions sell tickets from one bounded counter under faults
//! (decision 0081).
//!
//! The checker counts the sales that clients observed. They must never exceed the stock, and must
//! equal it after healing. After a rollback, rights must stay frozen until an operator reclaims them.
//!
//! Unless the seed has a rollback, all regions race to create the counter, and exactly one must win.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::campaigns::rollback::run_for;
use crate::faults::chaos::Chaos;
use crate::monitors::local_replicas::collect_region;
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::runner::run::{call, check_converged};
use crate::world::{CallResult, Gateway, World};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 4] = [SOLD_OUT, UNAVAILABLE, RECLAIMED, RECREATED];
pub const SEEDS_THAT_REACH_ALL: u64 = 12;
pub const SOLD_OUT: &str = "all tickets sold";
pub const RECLAIMED: &str = "frozen rights reclaimed after a rollback";
const UNAVAILABLE: &str = "remaining rights unavailable";
const RECREATED: &str = "regions raced to recreate a deleted counter";

const TICKETS: i64 = 1000;
const PATH: &str = "/v1/data/tickets/bounded_counters/concert";
/// The index of each buyer's region. Most of the demand is in a region that starts without rights.
const BUYERS: [usize; 6] = [0, 1, 2, 2, 2, 2];
const SECOND: Duration = Duration::from_secs(1);

/// The faults during a sale.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sale {
    /// Crashes, partitions and disk faults, none of which lose acknowledged writes.
    Faults,
    /// Like `Faults`, after an earlier counter was created in one region and deleted in another.
    Recreation,
    /// The first region sells during a partition, and its disks are then rolled back.
    Rollback,
}

/// Returns the run for a seed. Every third seed has multi-node regions, and every fourth a rollback.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "tickets");
    let mut params = RunParams::draw_with_nodes(seed, if seed.is_multiple_of(3) { 3 } else { 1 });
    params.regions = 3;
    params.churn = None;
    params.duration = 25 * SECOND;
    params.faults = Faults {
        crash: rng.between(1, 3),
        cut: rng.between(1, 3),
        one_way_cut: rng.sometimes(30, 2),
        stall: rng.sometimes(30, 2),
        failed_write: rng.sometimes(30, 2),
        ..Faults::default()
    };
    params.sale = Some(if seed.is_multiple_of(4) {
        Sale::Rollback
    } else if seed.is_multiple_of(2) {
        Sale::Recreation
    } else {
        Sale::Faults
    });
    params
}

#[derive(Debug, Default)]
struct Sales {
    /// Number of successful creations of the counter that is on sale.
    created: usize,
    sold: i64,
    /// Number of buyers for which a single ticket was sold out.
    finished: usize,
    /// The most recent `rights_unavailable` response.
    unavailable: Option<Value>,
}

fn request(method: &str, suffix: &str, key: Option<String>, body: &Value) -> Request<Body> {
    let mut request = Request::builder().method(method).uri(format!("{PATH}{suffix}"));
    if let Some(key) = key {
        request = request.header("idempotency-key", key);
    }
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    request.body(Body::from(body)).expect("the path is valid")
}

fn body_of(result: &CallResult) -> Value {
    match result {
        CallResult::Responded(response) => serde_json::from_slice(response.body()).unwrap_or_default(),
        CallResult::NotDelivered | CallResult::Lost => Value::Null,
    }
}

/// Tries to create the counter until the outcome is known.
async fn create(gateway: Gateway, region: RegionId, rng: Rng, sales: Arc<Mutex<Sales>>) {
    loop {
        let request = request(
            "PUT",
            "",
            Some(format!("create-{region}")),
            &json!({"value": TICKETS}),
        );
        let result = gateway.call(region, request, SECOND / 200, 6 * SECOND).await;
        if matches!(&result, CallResult::Responded(response) if response.status().is_success()) {
            sales.lock().created += 1;
            return;
        }
        if body_of(&result)["code"] == "conflict" {
            return;
        }
        tokio::time::sleep(rng.around(SECOND / 2)).await;
    }
}

/// Buys tickets until none remain. Repeats each order until its outcome is known.
async fn buy(id: usize, gateway: Gateway, region: RegionId, rng: Rng, sales: Arc<Mutex<Sales>>) {
    for order in 0_u64.. {
        let count = *rng.pick(&[1, 1, 2, 7]);
        loop {
            tokio::time::sleep(rng.around(SECOND / 8)).await;
            let request = request("POST", "", Some(format!("{id}-{order}")), &json!({"add": -count}));
            let body = body_of(&gateway.call(region, request, SECOND / 200, 6 * SECOND).await);
            let mut sales = sales.lock();
            match body["code"].as_str() {
                None if body["value"].is_i64() => {
                    sales.sold += count;
                    break;
                }
                Some("sold_out") if count == 1 => {
                    sales.finished += 1;
                    return;
                }
                Some("sold_out") => break,
                Some("rights_unavailable") => sales.unavailable = Some(body),
                _ => {}
            }
        }
    }
}

/// Repeats a request until it succeeds.
fn insist(world: &mut World, region: RegionId, (method, suffix): (&str, &str), body: &Value) {
    let mut result = CallResult::Lost;
    for _ in 0..60 {
        result = call(
            world,
            region,
            request(method, suffix, Some(body.to_string()), body),
        );
        if matches!(&result, CallResult::Responded(response) if response.status().is_success()) {
            return;
        }
        run_for(world, SECOND);
    }
    world.recorder().report_violation(
        "tickets",
        format!("{method} {body} failed in {region}: {result:?}"),
    );
}

/// Sells `shipped` tickets normally and `lost` tickets in isolation, and rolls both sales back.
fn roll_back(world: &mut World, chaos: &mut Chaos, region: RegionId, (shipped, lost): (i64, i64)) {
    let sites = world.sites_of(region);
    run_for(world, 3 * SECOND);
    let images: Vec<_> = sites
        .iter()
        .map(|site| world.machine(*site).disk.snapshot())
        .collect();
    let record_rollback = world.recorder().prepare_rollback(region);
    insist(world, region, ("POST", ""), &json!({"add": -shipped}));
    run_for(world, 5 * SECOND);
    chaos.separate(world, &[region], world.now() + 60 * SECOND);
    insist(world, region, ("POST", ""), &json!({"add": -lost}));
    sites.iter().for_each(|site| world.crash(*site, 0));
    // Outlast the idle timeout, so that no connection can still deliver the second sale.
    run_for(world, 15 * SECOND);
    for (site, image) in sites.iter().zip(&images) {
        world.restore_disk(*site, image);
    }
    record_rollback();
    chaos.heal(world);
}

/// Checks that the regions have converged, and that the replicas within each region are identical.
fn check_replicas(world: &mut World) {
    if let Err(detail) = check_converged(world) {
        return world.recorder().report_violation("convergence", detail);
    }
    // Convergence does not cover the idempotency records of the last rejections.
    run_for(world, 3 * SECOND);
    for region in world.regions() {
        collect_region(world, region, BTreeMap::new());
    }
}

impl Sale {
    /// Starts one creation in each region. Half of the races start with one region isolated.
    fn start_race(self, seed: u64, world: &mut World, chaos: &mut Chaos, sales: &Arc<Mutex<Sales>>) {
        let regions = world.regions();
        let rng = Rng::new(seed, "race");
        if self == Self::Recreation {
            insist(world, regions[1], ("PUT", ""), &json!({"value": 9}));
            insist(world, regions[2], ("POST", ""), &json!({"add": -1}));
            insist(world, regions[2], ("DELETE", ""), &Value::Null);
            world.recorder().reached(RECREATED);
        }
        run_for(world, 3 * SECOND);
        if rng.percent(50) {
            chaos.separate(world, &[*rng.pick(&regions)], world.now() + 5 * SECOND);
        }
        for region in regions {
            let rng = Rng::new(seed, &format!("creator {region}"));
            world.spawn_client(create(world.gateway(), region, rng, Arc::clone(sales)));
        }
    }

    /// Runs the sale and reports violations to the recorder. Returns the number of tickets sold.
    pub fn run(self, params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
        let regions = world.regions();
        let sales = Arc::<Mutex<Sales>>::default();
        let shipped = 3;
        let lost = 40;
        if self == Self::Rollback {
            insist(world, regions[0], ("PUT", ""), &json!({"value": TICKETS}));
            roll_back(world, chaos, regions[0], (shipped, lost));
            sales.lock().sold = shipped + lost;
        } else {
            self.start_race(params.seed, world, chaos, &sales);
        }
        for (id, index) in BUYERS.into_iter().enumerate() {
            let rng = Rng::new(params.seed, &format!("buyer {id}"));
            world.spawn_client(buy(id, world.gateway(), regions[index], rng, Arc::clone(&sales)));
        }
        let until = world.now() + params.duration;
        while world.now() < until {
            chaos.act(world);
            world.step();
        }
        chaos.heal(world);
        if self == Self::Rollback {
            chaos.recover_nodes(world);
            run_for(world, 20 * SECOND);
            insist(
                world,
                regions[1],
                ("POST", "/reclaim"),
                &json!({"region": regions[0], "sold": lost}),
            );
            world.recorder().reached(RECLAIMED);
        }
        let deadline = world.now() + 2 * params.settle_time;
        let is_finished = || sales.lock().finished == BUYERS.len();
        while !(is_finished() && check_converged(world).is_ok()) && world.now() < deadline {
            chaos.recover_nodes(world);
            run_for(world, SECOND);
        }
        check_replicas(world);
        let state = body_of(&call(
            world,
            regions[1],
            request("GET", "/rights", None, &Value::Null),
        ));
        let sales = sales.lock();
        let recorder = world.recorder();
        if sales.unavailable.is_some() {
            recorder.reached(UNAVAILABLE);
        }
        let has_one_creator = self == Self::Rollback || sales.created == 1;
        if has_one_creator && sales.sold == TICKETS && sales.finished == BUYERS.len() && state["value"] == 0 {
            recorder.reached(SOLD_OUT);
        } else {
            let detail = format!("expected {TICKETS} sales, but found {sales:?} and the counter {state}");
            recorder.report_violation("tickets", detail);
        }
        usize::try_from(sales.sold).unwrap_or_default()
    }
}
