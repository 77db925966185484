//! Restores the disks of one region from snapshots while clients write (decision 0046).
//!
//! A rollback legitimately loses writes and rewrites logs, which the usual checkers forbid. These
//! runs therefore have their own workload, in which every write creates a new register, and check
//! which of the registers exist in the end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::RowKey;
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_runtime::env::store::Family;
use axum::body::Body;
use axum::http::Request;
use parking_lot::Mutex;

use crate::campaigns::lost_quorum::Disaster;
use crate::campaigns::splits::faults::has_split;
use crate::evidence::{Evidence, Moment, Settled, Violation};
use crate::faults::chaos::{CRASH_STEPS_MAX, Chaos};
use crate::faults::nodes::NodeOperator;
use crate::rng::Rng;
use crate::runner::params::{DEFAULT_REPLICAS, Faults, RunParams};
use crate::runner::run::{RESPONSE_TIMEOUT, configure_in};
use crate::workload::configure;
use crate::world::disk::DiskImage;
use crate::world::recorder::Recorder;
use crate::world::site::Site;
use crate::world::{CallResult, Gateway, World, time};

pub const NAMESPACE: &str = "rollback";
const CLIENTS: u64 = 6;
/// Time after a restore for which a client sends `strong` reads. Usually outlasts the faults.
const STRONG_READS_DURATION: Duration = Duration::from_secs(14);
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(3);

/// Region size, number of restored nodes, and the situation that a run of this shape reports.
const SHAPES: [(u64, usize, &str); 7] = [
    (1, 1, "rollback of a single-node region"),
    (3, 3, "rollback of all 3 nodes"),
    (3, 2, "rollback of 2 of 3 nodes"),
    (3, 1, "rollback of 1 of 3 nodes"),
    (5, 5, "rollback of all 5 nodes"),
    (5, 3, "rollback of 3 of 5 nodes"),
    (5, 2, "rollback of 2 of 5 nodes"),
];

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 5] = [
    "write acknowledged after a rollback, peers reachable",
    "write acknowledged after a rollback, peers unreachable",
    "rolled-back write recovered from another region",
    "rolled-back write recovered from an intact node",
    "replica dropped",
];

/// Five seeds for each shape, with peers reachable and unreachable.
pub const SEEDS_THAT_REACH_ALL: u64 = 70;

/// The rollback of one run.
#[derive(Debug, Clone, Copy)]
pub struct Rollback {
    /// Index into [`SHAPES`].
    shape: usize,
    /// Other regions are unreachable from the restore until the cluster is healed.
    are_peers_unreachable: bool,
    /// Nodes that are not restored are down during that time.
    are_intact_nodes_down: bool,
    /// The snapshots are taken while the nodes are stopped, and not one by one while they run.
    is_snapshot_offline: bool,
    /// The restored nodes start with clocks that are an hour behind.
    is_clock_restored: bool,
    /// How many times the same snapshots are restored.
    restores: u64,
    /// Nodes are [destroyed](crate::campaigns::lost_quorum) instead of restored, and the fields above are unused.
    pub is_quorum_lost: bool,
    /// Time for which the survivors are partitioned before the quorum is lost. Random if `None`.
    pub survivor_isolation: Option<Duration>,
}

/// Returns the run for a seed. Every 14 consecutive seeds cover each shape with peers reachable and
/// unreachable.
pub fn params(seed: u64) -> RunParams {
    let rng = Rng::new(seed, "rollback");
    let shapes = SHAPES.len() as u64;
    let shape = usize::try_from(seed % shapes).unwrap_or_default();
    let (nodes, restored, _) = SHAPES[shape];
    let mut params = RunParams::draw_with_nodes(seed, nodes);
    params.regions = match nodes {
        1 => rng.between(2, 3),
        3 => *rng.pick(&[1, 2, 2, 2, 3]),
        _ => *rng.pick(&[1, 2, 2, 2]),
    };
    params.replicas = if nodes == 5 && rng.percent(70) {
        5
    } else {
        DEFAULT_REPLICAS
    };
    if nodes == 1 {
        params.partitions = params.partitions.min(4);
    }
    params.churn = None;
    params.workload.home_writes = false;
    params.faults = Faults {
        crash: rng.sometimes(30, 3),
        cut: rng.sometimes(20, 2) * u64::from(params.regions * nodes > 1),
        stall: rng.sometimes(20, 2),
        ..Faults::default()
    };
    params.rollback = Some(Rollback {
        shape,
        are_peers_unreachable: (seed / shapes) % 2 == 1,
        are_intact_nodes_down: rng.percent(50),
        is_snapshot_offline: rng.percent(40),
        is_clock_restored: restored as u64 == nodes && rng.percent(20),
        restores: *rng.pick(&[1, 1, 1, 2]),
        is_quorum_lost: false,
        survivor_isolation: None,
    });
    params
}

/// An acknowledged write.
#[derive(Debug, Clone)]
pub struct Write {
    pub key: String,
    pub region: RegionId,
    pub is_global: bool,
    acknowledged_at: Moment,
}

/// The writes of all clients, and whether the clients should stop.
#[derive(Default)]
pub struct Clients {
    pub writes: Vec<Write>,
    pub are_stopped: bool,
}

pub async fn write_registers(
    id: u64,
    gateway: Gateway,
    regions: Vec<RegionId>,
    rng: Rng,
    log: Arc<Mutex<Clients>>,
) {
    for number in 0.. {
        tokio::time::sleep(rng.around(Duration::from_millis(60))).await;
        if log.lock().are_stopped {
            return;
        }
        // Most writes go to the first region, which is the one that is rolled back.
        let region = if id % 3 == 2 {
            *rng.pick(&regions)
        } else {
            regions[0]
        };
        let key = format!("k{id}-{number}");
        let is_global = id % 3 == 1;
        let request = Request::put(format!("/v1/data/{NAMESPACE}/registers/{key}"))
            .header(
                "atoll-consistency",
                if is_global {
                    "global_quorum"
                } else {
                    "local_quorum"
                },
            )
            .header("atoll-timeout-ms", "1500")
            .body(Body::from("value"))
            .expect("the key needs no escaping");
        let call = gateway.call(region, request, Duration::from_millis(5), CLIENT_TIMEOUT);
        if matches!(call.await, CallResult::Responded(response) if response.status().is_success()) {
            let acknowledged_at = time::now();
            log.lock().writes.push(Write {
                key,
                region,
                is_global,
                acknowledged_at,
            });
        }
    }
}

/// Checks that the home region never reports a key as absent while an intact node has it. A lock
/// with that key would be granted twice.
async fn read_strongly(gateway: Gateway, recorder: Recorder, home: RegionId, keys: BTreeSet<String>) {
    let until = time::now() + STRONG_READS_DURATION;
    for key in keys.iter().cycle() {
        tokio::time::sleep(Duration::from_millis(100)).await;
        if time::now() >= until {
            return;
        }
        let request = Request::get(format!("/v1/data/{NAMESPACE}/registers/{key}"))
            .header("atoll-consistency", "strong")
            .header("atoll-timeout-ms", "1500")
            .body(Body::empty())
            .expect("the key needs no escaping");
        let call = gateway.call(home, request, Duration::from_millis(5), CLIENT_TIMEOUT);
        if matches!(call.await, CallResult::Responded(response) if response.status().as_u16() == 404) {
            let detail = format!("a strong read did not find {key}, which an intact node had");
            return recorder.report_violation("linearizability", detail);
        }
    }
}

pub fn run_for(world: &mut World, duration: Duration) {
    let until = world.now() + duration;
    while world.now() < until {
        world.step();
    }
}

/// Returns the workload's keys that are stored on any of `sites`.
pub fn stored_keys(world: &World, sites: &[Site]) -> BTreeSet<String> {
    let rows = sites
        .iter()
        .flat_map(|site| world.machine(*site).disk.all(Family::Rows));
    let records = rows
        .filter_map(|(key, _)| Some(RowKey::decode(&key).ok()?.row.record))
        .filter(|record| record.namespace.as_str() == NAMESPACE);
    records.map(|record| record.key.as_str().to_owned()).collect()
}

/// Lets the operator add a node, and runs until all of `sites` have split their groups.
fn run_until_split(world: &mut World, nodes: &mut NodeOperator, sites: &[Site]) {
    let deadline = world.now() + RESPONSE_TIMEOUT;
    while world.now() < deadline {
        nodes.act(world);
        world.step();
        if sites.iter().all(|site| has_split(world, *site)) {
            return world.recorder().reached("rollback to before a split");
        }
    }
}

impl Rollback {
    /// Restores one of three nodes, for runs that add a fourth node after the snapshot.
    pub const ACROSS_SPLIT: Self = Self {
        shape: 3,
        are_peers_unreachable: false,
        are_intact_nodes_down: false,
        is_snapshot_offline: false,
        is_clock_restored: false,
        restores: 1,
        is_quorum_lost: false,
        survivor_isolation: None,
    };

    pub const LOST_QUORUM: Self = Self {
        is_quorum_lost: true,
        ..Self::ACROSS_SPLIT
    };

    /// Loses a quorum that has had time to replace the survivors' last entries.
    pub const LOST_QUORUM_AFTER_FAILOVER: Self = Self {
        survivor_isolation: Some(Duration::from_secs(8)),
        ..Self::LOST_QUORUM
    };

    /// Restores a single-node region while the other region is unreachable.
    pub const ISOLATED_NODE: Self = Self {
        shape: 0,
        are_peers_unreachable: true,
        ..Self::ACROSS_SPLIT
    };

    /// Restores two of three nodes while the third node is down.
    pub const ISOLATED_MAJORITY: Self = Self {
        shape: 2,
        are_intact_nodes_down: true,
        ..Self::ACROSS_SPLIT
    };

    /// Returns the smallest run with this rollback, without other faults.
    pub fn small_params(self, seed: u64) -> RunParams {
        let (nodes, _, _) = SHAPES[self.shape];
        RunParams {
            nodes,
            regions: if self.are_peers_unreachable { 2 } else { 1 },
            replicas: DEFAULT_REPLICAS,
            partitions: 2,
            faults: Faults::default(),
            rollback: Some(self),
            ..params(seed)
        }
    }

    /// Runs the workload through the snapshots and restores. The caller heals the cluster.
    pub fn run(
        &self,
        params: &RunParams,
        world: &mut World,
        (chaos, nodes): (&mut Chaos, &mut NodeOperator),
    ) -> Outcome {
        let rng = Rng::new(params.seed, "restores");
        let regions = world.regions();
        let clients = Arc::<Mutex<Clients>>::default();
        for id in 0..CLIENTS {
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
        let mut outcome = if self.is_quorum_lost {
            self.lose_quorum(params, world, regions[0])
        } else {
            self.roll_back(params, world, nodes, &rng)
        };
        let until = world.now() + Duration::from_secs(rng.between(6, 14));
        while world.now() < until {
            chaos.act(world);
            world.step();
        }
        // Clients keep writing while the other nodes and regions return.
        outcome.healed_at = world.now();
        chaos.heal(world);
        run_for(world, Duration::from_secs(6));
        clients.lock().are_stopped = true;
        run_for(world, CLIENT_TIMEOUT);
        outcome.writes = std::mem::take(&mut clients.lock().writes);
        outcome
    }

    fn roll_back(
        &self,
        params: &RunParams,
        world: &mut World,
        nodes: &mut NodeOperator,
        rng: &Rng,
    ) -> Outcome {
        let region = world.regions()[0];
        let (_, count, situation) = SHAPES[self.shape];
        world.recorder().reached(situation);
        let mut restored = world.sites_of(region);
        let first = rng.index(restored.len());
        restored.rotate_left(first);
        restored.truncate(count);

        let namespace: Namespace = NAMESPACE.parse().expect("a valid name");
        configure_in(world, region, || configure(&namespace, "lww", Some(region), None));
        let images = self.take_snapshots(world, rng, &restored);
        if params.churn.is_some() {
            run_until_split(world, nodes, &restored);
        }
        let mut intact = world.sites_of(region);
        intact.retain(|site| !restored.contains(site));
        let mut outcome = Outcome {
            is_minority: count * 2 < params.replicas.min(count + intact.len()),
            ..Outcome::new(region, *self)
        };
        for _ in 0..self.restores {
            run_for(world, Duration::from_millis(rng.between(3000, 8000)));
            let before = stored_keys(world, &restored);
            self.restore(world, rng, &images, &intact);
            outcome.rolled_back = &before - &stored_keys(world, &restored);
            outcome.on_intact_nodes = stored_keys(world, &intact);
            outcome.restored_at = world.now();
            for site in &restored {
                run_for(world, rng.up_to(Duration::from_millis(700)));
                world.boot(*site);
            }
        }
        let keys = &outcome.rolled_back & &outcome.on_intact_nodes;
        let reader = read_strongly(world.gateway(), world.recorder().clone(), region, keys);
        world.spawn_client(reader);
        outcome
    }

    fn lose_quorum(&self, params: &RunParams, world: &mut World, region: RegionId) -> Outcome {
        let disaster = Disaster::strike(params, world, region);
        let on_intact_nodes = stored_keys(world, &disaster.survivors);
        let outcome = Outcome {
            restored_at: world.now(),
            rolled_back: &stored_keys(world, &disaster.lost) - &on_intact_nodes,
            on_intact_nodes,
            ..Outcome::new(region, *self)
        };
        disaster.recover(world);
        outcome
    }

    fn take_snapshots(&self, world: &mut World, rng: &Rng, sites: &[Site]) -> Vec<(Site, DiskImage)> {
        run_for(world, rng.up_to(Duration::from_secs(3)));
        if self.is_snapshot_offline {
            sites.iter().for_each(|site| world.stop(*site));
            while sites.iter().any(|site| world.is_up(*site)) {
                world.step();
            }
        }
        let mut images = Vec::new();
        for site in sites {
            run_for(world, rng.up_to(Duration::from_millis(500)));
            world.recorder().event(format_args!("snapshot of {site}"));
            images.push((*site, world.machine(*site).disk.snapshot()));
        }
        sites.iter().for_each(|site| world.boot(*site));
        images
    }

    /// Stops the nodes and replaces their disks.
    fn restore(&self, world: &mut World, rng: &Rng, images: &[(Site, DiskImage)], intact: &[Site]) {
        let restored = images.iter().map(|(site, _)| site);
        for site in restored.chain(intact.iter().filter(|_| self.are_intact_nodes_down)) {
            world.crash(*site, rng.below(CRASH_STEPS_MAX));
        }
        // Incarnations count seconds, so a restore must take longer than that plus the clock error.
        run_for(world, Duration::from_millis(rng.between(2000, 4000)));
        let region = images[0].0.region;
        let peers = world.sites().into_iter().filter(|site| site.region != region);
        for peer in peers.filter(|_| self.are_peers_unreachable) {
            for site in world.sites_of(region) {
                world.fabric().set_blocked(site, peer, true);
                world.fabric().set_blocked(peer, site, true);
            }
        }
        for (site, image) in images {
            world.restore_disk(*site, image);
            if self.is_clock_restored {
                world.machine(*site).clock.set(-3_600_000, 0);
            }
        }
    }
}

/// The observations of one run.
pub struct Outcome {
    rollback: Rollback,
    /// The region whose disks were restored.
    region: RegionId,
    /// Whether every Raft group kept a majority of intact replicas.
    is_minority: bool,
    restored_at: Moment,
    healed_at: Moment,
    writes: Vec<Write>,
    /// Keys that the last restore removed from the restored disks.
    rolled_back: BTreeSet<String>,
    /// Keys on the region's other disks at the time of the last restore.
    on_intact_nodes: BTreeSet<String>,
    /// Keys in each region after the cluster has settled.
    stored: BTreeMap<RegionId, BTreeSet<String>>,
}

impl Outcome {
    fn new(region: RegionId, rollback: Rollback) -> Self {
        Self {
            rollback,
            region,
            is_minority: false,
            restored_at: Moment::default(),
            healed_at: Moment::default(),
            writes: Vec::new(),
            rolled_back: BTreeSet::new(),
            on_intact_nodes: BTreeSet::new(),
            stored: BTreeMap::new(),
        }
    }

    /// Reads the final contents of every region.
    pub fn observe(mut self, world: &World) -> Self {
        for region in world.regions() {
            self.stored
                .insert(region, stored_keys(world, &world.sites_of(region)));
        }
        self
    }

    /// Returns the number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.writes.len()
    }

    /// Adds the violations and situations of the run.
    pub fn check(
        &self,
        evidence: &Evidence,
        violations: &mut Vec<Violation>,
        situations: &mut BTreeMap<&'static str, u64>,
    ) {
        // The recorder expects each position of a region's log to be written once.
        violations.retain(|violation| violation.checker != "replicas");
        let mut report = |checker, detail| violations.push(Violation { checker, detail });
        if let Settled::Never { detail, .. } = &evidence.settled {
            report("convergence", detail.clone());
        }
        let received = self.received_elsewhere(evidence);
        for (key, reason) in self.must_survive(&received) {
            if let Some((region, _)) = self.stored.iter().find(|(_, keys)| !keys.contains(key)) {
                report(
                    "durability",
                    format!("{key} is missing in {region}, but {reason}"),
                );
            }
        }
        for write in self
            .writes
            .iter()
            .filter(|write| write.is_global && write.region == self.region)
        {
            let times = received.get(write.key.as_str()).into_iter().flatten();
            let regions = 1 + times.filter(|(_, at)| **at <= write.acknowledged_at).count();
            if regions * 2 <= self.stored.len() {
                report("global_quorum", format!("only {regions} regions had {write:?}"));
            }
        }
        let is_early = |write: &&Write| (self.restored_at..self.healed_at).contains(&write.acknowledged_at);
        let early = self
            .writes
            .iter()
            .filter(is_early)
            .filter(|write| write.region == self.region);
        let elsewhere = |key: &&String| received.contains_key(key.as_str());
        let only_intact = self
            .rolled_back
            .intersection(&self.on_intact_nodes)
            .filter(|key| !elsewhere(key));
        for (situation, count) in [
            (
                REQUIRED[usize::from(self.rollback.are_peers_unreachable)],
                early.count(),
            ),
            (REQUIRED[2], self.rolled_back.iter().filter(elsewhere).count()),
            (REQUIRED[3], only_intact.count()),
        ] {
            *situations.entry(situation).or_default() += count as u64;
        }
    }

    /// Returns when each of the other regions first stored each key.
    fn received_elsewhere<'a>(
        &self,
        evidence: &'a Evidence,
    ) -> BTreeMap<&'a str, BTreeMap<RegionId, Moment>> {
        let mut received: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for logged in evidence
            .logged
            .iter()
            .filter(|logged| logged.region != self.region)
        {
            let records = logged.commit.changes.iter().map(|change| &change.record);
            for record in records.filter(|record| record.namespace.as_str() == NAMESPACE) {
                let times = received.entry(record.key.as_str()).or_default();
                times.entry(logged.region).or_insert(logged.at);
            }
        }
        received
    }

    /// Returns the keys that every region must have in the end, each with the reason.
    fn must_survive<'a, T>(&'a self, received: &BTreeMap<&'a str, T>) -> BTreeMap<&'a str, &'static str> {
        let mut keys = BTreeMap::new();
        keys.extend(
            self.on_intact_nodes
                .iter()
                .map(|key| (key.as_str(), "an intact node had it")),
        );
        keys.extend(
            received
                .keys()
                .map(|key| (*key, "another region had received it")),
        );
        let kept_majority = self.is_minority && !self.rollback.are_intact_nodes_down;
        for write in &self.writes {
            if write.acknowledged_at >= self.restored_at {
                keys.insert(&write.key, "it was acknowledged after the rollback");
            } else if kept_majority {
                keys.insert(
                    &write.key,
                    "it was acknowledged and a majority was never rolled back",
                );
            }
        }
        keys
    }
}
