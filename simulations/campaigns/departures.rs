//! The `--departures` campaign: the first region is decommissioned or evicted under load and faults
//! (decision 0066).
//!
//! An eviction legitimately loses writes, which the usual checkers forbid. These runs therefore use
//! the workload of [`crate::campaigns::rollback`], in which every write creates a new register, and add clients
//! that compete for locks in a namespace whose home is the departing region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::cluster::MemberState;
use atoll_core::model::ids::RegionId;
use axum::body::Body;
use axum::http::Request;
use parking_lot::Mutex;
use serde_json::json;

use crate::campaigns::rollback::{CLIENT_TIMEOUT, Clients, run_for, stored_keys, write_registers};
use crate::faults::chaos::Chaos;
use crate::rng::Rng;
use crate::runner::params::{Faults, RunParams};
use crate::runner::run::{call, configure_in};
use crate::workload::HOME_NAMESPACE;
use crate::world::site::Site;
use crate::world::{CallResult, Gateway, World};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 4] = [DECOMMISSIONED, EVICTED, ABANDONED, DURABLE_LOCK];
pub const SEEDS_THAT_REACH_ALL: u64 = 12;
const DECOMMISSIONED: &str = "region decommissioned";
const EVICTED: &str = "region evicted";
const ABANDONED: &str = "acknowledged write abandoned by an eviction";
const DURABLE_LOCK: &str = "lock granted in a global_quorum namespace";

const WRITERS: u64 = 3;
/// Interval between the operator's attempts.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time after which faults end, if the departure has not finished by then.
const FAULT_DURATION: Duration = Duration::from_secs(15);
/// Time for which clients continue after the removal. Allows an evicted region to reconnect.
const AFTERMATH: Duration = Duration::from_secs(8);

/// The way in which the first region departs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    Decommission,
    /// The region is partitioned, keeps accepting writes, and becomes reachable again later.
    Eviction,
}

/// Returns the run for a seed. Odd seeds evict, and every third seed has multi-node regions.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "departure");
    let nodes = if seed.is_multiple_of(3) { 3 } else { 1 };
    let mut params = RunParams::draw_with_nodes(seed, nodes);
    params.regions = rng.between(2, if nodes == 1 { 4 } else { 3 });
    params.churn = None;
    params.workload.home_writes = false;
    params.faults = Faults {
        crash: rng.sometimes(50, 3),
        cut: rng.sometimes(30, 2),
        stall: rng.sometimes(20, 2),
        ..Faults::default()
    };
    params.departure = Some(match seed % 2 {
        1 => Departure::Eviction,
        _ => Departure::Decommission,
    });
    params
}

/// The regions whose clients were granted each lock.
type Winners = BTreeMap<u64, Vec<RegionId>>;

/// Makes the namespace of the locks default to `global_quorum`, so that no eviction may lose a lock.
fn make_locks_durable(world: &mut World) {
    let settings = json!({"default_consistency": "global_quorum"});
    let home = world.regions()[0];
    configure_in(world, home, || {
        Request::put(format!("/v1/data/{HOME_NAMESPACE}"))
            .body(Body::from(settings.to_string()))
            .expect("the namespace needs no escaping")
    });
}

fn lock_request(name: &str) -> Request<Body> {
    Request::put(format!("/v1/data/{HOME_NAMESPACE}/registers/lock-{name}"))
        .header("atoll-consistency", "strong")
        .header("if-none-match", "*")
        .body(Body::from("held"))
        .expect("the key needs no escaping")
}

fn is_granted(result: &CallResult) -> bool {
    matches!(result, CallResult::Responded(response) if response.status().is_success())
}

/// Requests the latest lock or the next one, so that the clients of all regions compete.
async fn request_locks(
    gateway: Gateway,
    region: RegionId,
    clients: Arc<Mutex<Clients>>,
    winners: Arc<Mutex<Winners>>,
) {
    let mut tried = None;
    while !clients.lock().are_stopped {
        let latest = winners.lock().keys().next_back().copied();
        let number = latest.max(tried.map(|tried| tried + 1)).unwrap_or(0);
        tried = Some(number);
        let request = lock_request(&number.to_string());
        if is_granted(
            &gateway
                .call(region, request, Duration::from_millis(5), CLIENT_TIMEOUT)
                .await,
        ) {
            winners.lock().entry(number).or_default().push(region);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

impl Departure {
    /// Runs the workload through the departure and reports violations to the recorder. Returns the
    /// number of acknowledged writes.
    pub fn run(self, params: &RunParams, world: &mut World, chaos: &mut Chaos) -> usize {
        let rng = Rng::new(params.seed, "departing region");
        let regions = world.regions();
        let clients = Arc::<Mutex<Clients>>::default();
        let winners = Arc::<Mutex<Winners>>::default();
        let has_durable_locks = params.seed % 4 == 3;
        if has_durable_locks {
            make_locks_durable(world);
        }
        for id in 0..WRITERS {
            let gateway = world.gateway();
            let rng = Rng::new(params.seed, &format!("writer {id}"));
            world.spawn_client(write_registers(
                id,
                gateway,
                regions.clone(),
                rng,
                Arc::clone(&clients),
            ));
        }
        for region in &regions {
            world.spawn_client(request_locks(
                world.gateway(),
                *region,
                Arc::clone(&clients),
                Arc::clone(&winners),
            ));
        }
        run_for(world, Duration::from_millis(rng.between(500, 2500)));
        if self == Self::Eviction {
            // One region loses contact first, so that the others have more of the last writes.
            set_blocked(world, regions[0], &regions[1..2], true);
            run_for(world, rng.up_to(INTERVAL));
        }
        self.remove(params, world, chaos, &rng);
        chaos.heal(world);
        run_for(world, AFTERMATH);
        clients.lock().are_stopped = true;
        run_for(world, CLIENT_TIMEOUT);
        let deadline = world.now() + params.settle_time;
        while let Err(detail) = check_settled(world) {
            if world.now() > deadline {
                world.recorder().report_violation("convergence", detail);
                break;
            }
            chaos.recover_nodes(world);
            run_for(world, INTERVAL);
        }
        self.check_writes(world, &clients.lock());
        self.check_locks(world, &winners.lock(), has_durable_locks);
        for region in &regions[1..] {
            let result = call(world, *region, lock_request(region.as_str()));
            if !is_granted(&result) {
                let detail = format!("a strong write in {region} failed after the departure: {result:?}");
                world.recorder().report_violation("departures", detail);
            }
        }
        clients.lock().writes.len()
    }

    /// Repeats the operator's command until a remaining region lists the first region as removed.
    fn remove(self, params: &RunParams, world: &mut World, chaos: &mut Chaos, rng: &Rng) {
        let regions = world.regions();
        let started = world.now();
        let returns_early = rng.percent(40);
        let command = match self {
            Self::Decommission => "decommission",
            Self::Eviction if regions.len() == 2 => "evict?force=true",
            Self::Eviction => "evict",
        };
        let target = format!("/v1/cluster/regions/{}/{command}", regions[0]);
        let mut is_healed = false;
        while world.now() - started < FAULT_DURATION + params.settle_time {
            let handles = remaining_sites(world)
                .into_iter()
                .filter_map(|site| world.handles(site));
            let lists = handles.map(|handles| Arc::clone(handles.peers.list()));
            let state = lists
                .max_by_key(|list| list.epoch())
                .and_then(|list| list.state(&regions[0]));
            if state == Some(MemberState::Removed) {
                return world.recorder().reached(if self == Self::Eviction {
                    EVICTED
                } else {
                    DECOMMISSIONED
                });
            }
            let has_faults = world.now() - started < FAULT_DURATION;
            if !has_faults && !std::mem::replace(&mut is_healed, true) {
                chaos.heal(world);
            }
            if self == Self::Eviction {
                let has_returned = returns_early && state == Some(MemberState::Evicting);
                set_blocked(world, regions[0], &regions[1..], !has_returned);
            }
            if state == Some(MemberState::Active) {
                let request = Request::post(&target)
                    .body(Body::empty())
                    .expect("the target is valid");
                let gateway = world.gateway();
                let endpoint = *rng.pick(&regions[1..]);
                let delay = world.tick;
                world.spawn_client(async move {
                    gateway.call(endpoint, request, delay, FAULT_DURATION).await;
                });
            }
            let until = world.now() + INTERVAL;
            while has_faults && world.now() < until {
                chaos.act(world);
                world.step();
            }
            if !has_faults {
                chaos.recover_nodes(world);
                run_for(world, INTERVAL);
            }
        }
    }

    /// Checks that only an eviction lost writes, and only writes that the departing region
    /// acknowledged without a global quorum.
    fn check_writes(self, world: &World, clients: &Clients) {
        let recorder = world.recorder();
        let regions = world.regions();
        for region in &regions[1..] {
            let stored = stored_keys(world, &world.sites_of(*region));
            for write in clients.writes.iter().filter(|write| !stored.contains(&write.key)) {
                if self == Self::Eviction && write.region == regions[0] && !write.is_global {
                    recorder.reached(ABANDONED);
                } else {
                    recorder.report_violation("durability", format!("{region} is missing {write:?}"));
                }
            }
        }
    }

    /// Checks that each lock was granted once. Unless the locks are durable, an evicted home can
    /// grant a lock that its successor grants again.
    fn check_locks(self, world: &World, winners: &Winners, are_durable: bool) {
        let recorder = world.recorder();
        if are_durable && !winners.is_empty() {
            recorder.reached(DURABLE_LOCK);
        }
        let can_lose_locks = self == Self::Eviction && !are_durable;
        let grants_max = if can_lose_locks { 2 } else { 1 };
        for (lock, winners) in winners.iter().filter(|(_, winners)| winners.len() > grants_max) {
            recorder.report_violation(
                "linearizability",
                format!("lock {lock} was granted in {winners:?}"),
            );
        }
    }
}

fn remaining_sites(world: &World) -> Vec<Site> {
    let departing = world.regions()[0];
    world
        .sites()
        .into_iter()
        .filter(|site| site.region != departing)
        .collect()
}

fn set_blocked(world: &World, region: RegionId, others: &[RegionId], is_blocked: bool) {
    for site in world.sites_of(region) {
        for peer in others.iter().flat_map(|other| world.sites_of(*other)) {
            world.fabric().set_blocked(site, peer, is_blocked);
            world.fabric().set_blocked(peer, site, is_blocked);
        }
    }
}

/// Checks that the remaining regions have converged on exactly the final changes of the first
/// region.
fn check_settled(world: &World) -> Result<(), String> {
    let departed = world.regions()[0];
    let mut states = BTreeMap::<_, BTreeSet<String>>::new();
    for site in remaining_sites(world) {
        let handles = world.handles(site).ok_or_else(|| format!("{site} is down"))?;
        let list = handles.peers.list();
        let changes = list
            .entry(&departed)
            .and_then(|entry| entry.final_changes.as_ref())
            .ok_or_else(|| format!("{site} still follows {list}"))?;
        for partition in handles.partitions.ids().filter(|id| handles.groups.holds(*id)) {
            let view = handles.partitions.view(partition);
            if let Some(late) = changes.first_beyond(departed, partition, &view.vector, None) {
                let detail = format!("{site} applied {late} in partition {partition} after the removal");
                world.recorder().report_violation("departures", detail);
                return Ok(());
            }
            if !list.has_final_changes(partition, &view.vector)
                || view.held_commits > 0
                || view.missing.is_some()
            {
                return Err(format!(
                    "partition {partition} on {site} is missing changes: {view:?}"
                ));
            }
            let state = format!("{:?} {:?}", view.vector, view.digest_root);
            states.entry(partition).or_default().insert(state);
        }
    }
    match states.into_iter().find(|(_, states)| states.len() > 1) {
        Some((partition, states)) => Err(format!("partition {partition} differs: {states:?}")),
        None => Ok(()),
    }
}
