//! Random fault injection. Faults are reverted after a random delay, or at the end of the run.

use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_core::model::ids::RegionId;
use atoll_runtime::supervision::INJECTED_PANIC;
use atoll_storage::FailedWrite;
use axum::body::Body;
use axum::http::Request;

use crate::campaigns::splits::faults::Injector;
use crate::evidence::Moment;
use crate::faults::activities;
use crate::rng::Rng;
use crate::runner::params::{Faults, Isolation, RunParams};
use crate::world::World;
use crate::world::network::{Path, Paths};
use crate::world::site::Site;

/// Interval between fault injection rounds.
const INTERVAL: Duration = Duration::from_millis(100);
/// Number of intervals in ten seconds. Fault rates are expressed per ten seconds.
const INTERVALS: u64 = 100;
/// Maximum number of scheduler steps into a tick at which a crash can occur.
pub const CRASH_STEPS_MAX: u64 = 60;
/// Percentage of crashes that also take down other nodes in the region.
const MULTI_NODE_CRASH_PERCENT: u64 = 25;
/// Maximum clock offset injected by a clock jump (five minutes).
pub const CLOCK_JUMP_MS_MAX: u64 = 300_000;

/// An action that reverts a fault.
#[derive(Debug, Clone, Copy)]
pub enum Remedy {
    Boot(Site),
    Heal(Site, Site),
    FreeDisk(Site),
    Resume(Site, RegionId),
    Path(Site, Site, Path),
}

/// Injects and reverts random faults.
pub struct Chaos {
    rng: Rng,
    /// A separate stream for activity panics, whose draws depend on the supervision tree.
    panic_rng: Rng,
    faults: Faults,
    aimed: Injector,
    /// Nodes per region. A region's fault rates are divided among its nodes.
    nodes: u64,
    clock_error_ms: u64,
    drift_ppm: u64,
    isolation: Option<Isolation>,
    next: Moment,
    remedies: Vec<(Moment, Remedy)>,
    /// Network path settings in the absence of faults.
    normal: Paths,
}

impl Chaos {
    /// Creates an injector for the faults configured in `params`.
    pub fn new(params: &RunParams, normal: Paths) -> Self {
        Self {
            rng: Rng::new(params.seed, "chaos"),
            panic_rng: Rng::new(params.seed, "activity panics"),
            faults: params.faults,
            aimed: Injector::new(params.seed, params.faults.aimed),
            nodes: params.nodes,
            clock_error_ms: params.clock_error_ms,
            drift_ppm: params.drift_ppm,
            isolation: params.isolation,
            next: Moment::default(),
            remedies: Vec::new(),
            normal,
        }
    }

    /// Gives every clock a random offset and drift.
    pub fn set_clocks(&self, world: &World) {
        for site in world.sites() {
            let offset = self.rng.error(self.clock_error_ms);
            let drift = self.rng.error(self.drift_ppm);
            world.machine(site).clock.set(offset, drift);
        }
    }

    /// Reverts expired faults and injects any that are due.
    pub fn act(&mut self, world: &mut World) {
        let now = world.now();
        let due = self.remedies.extract_if(.., |(at, _)| *at <= now);
        for (_, remedy) in due.collect::<Vec<_>>() {
            self.undo(world, remedy);
        }
        self.isolate(world);
        self.aimed.act(world, &mut self.remedies);
        if now < self.next {
            return;
        }
        self.next = now + INTERVAL;
        for site in world.sites() {
            self.inject_faults(world, site);
        }
    }

    fn isolate(&mut self, world: &World) {
        let is_due = |isolation: &mut Isolation| isolation.from <= world.now().elapsed();
        let Some(isolation) = self.isolation.take_if(is_due) else {
            return;
        };
        world.recorder().reached("link cut off by its scenario");
        let region = world.regions()[isolation.region];
        self.separate(world, &[region], Moment::after(isolation.until));
    }

    /// Partitions `regions` from all other regions until `heals`.
    pub fn separate(&mut self, world: &World, regions: &[RegionId], heals: Moment) {
        let sites = world.sites().into_iter();
        let (near, far): (Vec<Site>, Vec<Site>) = sites.partition(|site| regions.contains(&site.region));
        for (from, to) in both_ways(pairs(&near, &far)) {
            world.fabric().set_blocked(from, to, true);
            self.remedies.push((heals, Remedy::Heal(from, to)));
        }
    }

    fn should_inject(&self, rate: u64) -> bool {
        rate > 0 && self.rng.below(INTERVALS * self.nodes) < rate
    }

    fn schedule_remedy(&mut self, world: &World, longest: Duration, remedy: Remedy) {
        let at = world.now() + self.rng.around(longest / 3);
        self.remedies.push((at, remedy));
    }

    fn cut(&mut self, world: &World, directions: Vec<(Site, Site)>, longest: Duration) {
        for (from, to) in directions {
            world.fabric().set_blocked(from, to, true);
            self.schedule_remedy(world, longest, Remedy::Heal(from, to));
        }
    }

    fn inject_faults(&mut self, world: &mut World, site: Site) {
        let faults = self.faults;
        if self.should_inject(faults.crash) && world.is_up(site) {
            for site in self.crash_targets(world, site) {
                world.crash(site, self.rng.below(CRASH_STEPS_MAX));
                self.schedule_remedy(world, Duration::from_secs(6), Remedy::Boot(site));
            }
        }
        if self.should_inject(faults.restart) && world.is_up(site) {
            world.stop(site);
            self.schedule_remedy(world, Duration::from_secs(6), Remedy::Boot(site));
        }
        if self.should_inject(faults.freeze) {
            world.freeze(site, world.now() + self.rng.around(Duration::from_secs(3)));
            world.recorder().reached("process frozen");
        }
        if self.should_inject(faults.partition_panic) {
            world.inject_partition_panic(site, self.rng.below(u64::MAX));
        }
        if self.panic_rng.below(INTERVALS * self.nodes) < faults.activity_panic {
            activities::inject_panic(world, site, &self.panic_rng);
        }
        self.inject_disk_faults(world, site, &faults);
        if self.should_inject(faults.clock) {
            let offset = self.rng.error(CLOCK_JUMP_MS_MAX);
            let drift = self.rng.error(self.drift_ppm);
            world
                .recorder()
                .event(format_args!("clock offset on {site} set to {offset} ms"));
            world.recorder().reached("clock jumped");
            world.machine(site).clock.set(offset, drift);
        }
        let mut peers = world.sites();
        peers.retain(|peer| *peer != site);
        if !peers.is_empty() {
            let peer = *self.rng.pick(&peers);
            self.inject_network_faults(world, site, peer, &faults);
        }
    }

    /// Picks the nodes to crash: `site`, and occasionally other running nodes in its region.
    fn crash_targets(&self, world: &World, site: Site) -> Vec<Site> {
        let mut targets = vec![site];
        if self.nodes > 1 && self.rng.percent(MULTI_NODE_CRASH_PERCENT) {
            let others = world
                .sites_of(site.region)
                .into_iter()
                .filter(|other| *other != site && world.is_up(*other));
            let more = usize::try_from(self.rng.between(1, self.nodes - 1)).unwrap_or(1);
            targets.extend(others.take(more));
        }
        targets
    }

    /// Picks the directed links to cut. Single-node regions always cut `site` from `peer`.
    /// Multi-node regions may instead isolate `site` from its region, `site` from all nodes, or its
    /// region from the peer's region.
    fn links_to_cut(&self, world: &World, site: Site, peer: Site) -> Vec<(Site, Site)> {
        let kind = if self.nodes == 1 { 0 } else { self.rng.below(4) };
        let (sources, targets) = match kind {
            0 => (vec![site], vec![peer]),
            1 => (vec![site], world.sites_of(site.region)),
            2 => (vec![site], world.sites()),
            _ => (world.sites_of(site.region), world.sites_of(peer.region)),
        };
        let mut cut = pairs(&sources, &targets);
        cut.retain(|(one, other)| one != other);
        cut
    }

    /// Splits the region of `site` into two random groups and returns the directed links between
    /// them.
    fn split_links(&self, world: &World, site: Site) -> Vec<(Site, Site)> {
        let mut others = world.sites_of(site.region);
        others.retain(|other| *other != site);
        let (mut near, far): (Vec<Site>, Vec<Site>) = others.into_iter().partition(|_| self.rng.percent(50));
        near.push(site);
        both_ways(pairs(&near, &far))
    }

    fn inject_disk_faults(&mut self, world: &World, site: Site, faults: &Faults) {
        let disk = &world.machine(site).disk;
        let recorder = world.recorder();
        if self.should_inject(faults.stall) {
            let time = self.rng.around(Duration::from_millis(700));
            let millis = time.as_millis();
            recorder.event(format_args!("disk on {site} stalls for {millis} ms"));
            recorder.reached("disk stalled");
            disk.stall_until(world.now() + time);
        }
        if self.should_inject(faults.disk_full) {
            recorder.event(format_args!("disk on {site} is full"));
            disk.mark_full();
            self.schedule_remedy(world, Duration::from_secs(5), Remedy::FreeDisk(site));
        }
        if self.should_inject(faults.failed_write) {
            let outcome = *self.rng.pick(&[FailedWrite::Lost, FailedWrite::Landed]);
            for engine in disk.with_copies() {
                engine.fail_next_write(outcome);
            }
        }
    }

    fn inject_network_faults(&mut self, world: &World, site: Site, peer: Site, faults: &Faults) {
        let fabric = world.fabric();
        let recorder = world.recorder();
        if self.should_inject(faults.cut) {
            recorder.reached("link cut in both directions");
            let directions = both_ways(self.links_to_cut(world, site, peer));
            self.cut(world, directions, Duration::from_secs(20));
        }
        if self.should_inject(faults.one_way_cut) {
            recorder.reached("link cut in one direction");
            self.cut(
                world,
                self.links_to_cut(world, site, peer),
                Duration::from_secs(20),
            );
        }
        if self.should_inject(faults.split) {
            recorder.reached("region cut into two halves");
            self.cut(world, self.split_links(world, site), Duration::from_secs(9));
        }
        if self.should_inject(faults.reset) {
            recorder.reached("connections broken");
            fabric.reset(site, peer);
        }
        if self.should_inject(faults.pause) && site.region != peer.region {
            recorder.reached("link paused");
            command(world, site, peer.region, "pause");
            self.schedule_remedy(world, Duration::from_secs(15), Remedy::Resume(site, peer.region));
        }
        if self.should_inject(faults.slow) {
            recorder.reached("link slow");
            let normal = self.normal[&(site, peer)];
            let slow = Path {
                loss_permille: 200,
                bytes_per_second: Some(20_000),
                delay: normal.delay * 3,
                ..normal
            };
            fabric.set_path(site, peer, slow);
            self.schedule_remedy(world, Duration::from_secs(15), Remedy::Path(site, peer, normal));
        }
    }

    fn undo(&mut self, world: &mut World, remedy: Remedy) {
        match remedy {
            // Wait for shutdown to finish before booting the node.
            Remedy::Boot(site) if world.is_stopping(site) => {
                self.schedule_remedy(world, Duration::from_secs(1), Remedy::Boot(site));
            }
            Remedy::Boot(site) => {
                let percent = self.faults.stray_row_percent;
                // Consume randomness only if this fault is enabled, so that other runs keep their
                // random sequence.
                if percent > 0 && self.rng.percent(percent) && !world.is_up(site) {
                    let is_in_digest = self.rng.percent(50);
                    let is_stuck = self.rng.percent(30);
                    world.machine(site).disk.add_stray_row(is_in_digest, is_stuck);
                }
                world.boot(site);
            }
            Remedy::Heal(from, to) => world.fabric().set_blocked(from, to, false),
            Remedy::FreeDisk(site) => {
                world
                    .recorder()
                    .event(format_args!("disk on {site} has free space again"));
                world.machine(site).disk.clear_full();
            }
            Remedy::Resume(site, peer) => command(world, site, peer, "resume"),
            Remedy::Path(from, to, path) => world.fabric().set_path(from, to, path),
        }
    }

    /// Reverts all faults.
    pub fn heal(&mut self, world: &mut World) {
        world.recorder().event("all faults healed");
        self.remedies.clear();
        self.aimed.cancel(world);
        for ((from, to), normal) in &self.normal {
            world.fabric().set_blocked(*from, *to, false);
            let good = Path {
                loss_permille: 0,
                duplicate_permille: 0,
                ..*normal
            };
            world.fabric().set_path(*from, *to, good);
        }
        for site in world.sites() {
            let machine = world.machine(site);
            let offset = self.rng.error(self.clock_error_ms);
            machine.disk.clear_full();
            machine.clock.set(offset.clamp(-100, 100), 0);
        }
        self.recover_nodes(world);
    }

    /// Acts as an operator during recovery: boots stopped nodes and resumes paused links.
    pub fn recover_nodes(&self, world: &mut World) {
        for site in world.sites() {
            if !world.is_up(site) {
                world.boot(site);
                continue;
            }
            let handles = world.handles(site).filter(|_| !world.is_stopping(site));
            let Some(handles) = handles else { continue };
            check_repairs(world, site, &handles);
            let totals = handles.workers.totals().remove("partitions/partition");
            if totals.is_some_and(|totals| totals.restarts > 0) {
                world.recorder().reached("partition restarted");
            }
            // A partition that failed too often is suspended for a minute, which can outlast the
            // run, so restart the node.
            let partitions = &handles.partitions;
            let stop_reason = |partition| partitions.read(partition, |view| view.stopped.clone());
            let stopped = partitions.ids().find_map(stop_reason);
            if stopped.is_some_and(|reason| reason.contains(INJECTED_PANIC)) {
                world.recorder().reached("partition stopped permanently");
                world.stop(site);
                continue;
            }
            for peer in handles.peers.iter().filter(|peer| peer.is_paused()) {
                command(world, site, peer.region(), "resume");
            }
        }
    }
}

fn pairs(sources: &[Site], targets: &[Site]) -> Vec<(Site, Site)> {
    let mut pairs = Vec::new();
    for one in sources {
        pairs.extend(targets.iter().map(|other| (*one, *other)));
    }
    pairs
}

fn both_ways(pairs: Vec<(Site, Site)>) -> Vec<(Site, Site)> {
    let pairs = pairs.into_iter();
    pairs
        .flat_map(|(one, other)| [(one, other), (other, one)])
        .collect()
}

/// Sends a link admin request to a node without waiting for the response. Has no effect if the node
/// is down.
fn command(world: &World, site: Site, peer: RegionId, verb: &'static str) {
    let request = Request::post(format!("/v1/cluster/links/{peer}/{verb}"))
        .body(Body::empty())
        .expect("region names are valid path segments");
    let gateway = world.gateway();
    world
        .recorder()
        .event(format_args!("requesting that {site} {verb} its link to {peer}"));
    world.spawn_client(async move {
        let delay = Duration::from_millis(5);
        let timeout = Duration::from_secs(5);
        let _ = gateway.call_one_of(&[site], request, delay, timeout).await;
    });
}

/// Checks that a node reports no more repairs than the number of injected stray rows removed from
/// its disk.
///
/// A higher count means that it either overreported or replaced rows that were never deliberately
/// corrupted, which would mask the cause of a divergence.
pub fn check_repairs(world: &World, site: Site, handles: &EngineState) {
    let repaired = handles.scrub.progress().repaired;
    let removed = world.machine(site).disk.stray_rows_removed();
    if repaired > removed {
        let detail = format!("{site} reports {repaired} repairs, but only {removed} stray rows were removed");
        world.recorder().report_violation("repairs", detail);
    } else if repaired > 0 {
        world.recorder().reached("stray row removed");
    }
}
