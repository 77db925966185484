//! The `--upgrades` campaign: a rolling upgrade under load and faults (decision 0094).
//!
//! The operator upgrades and downgrades nodes in random order, and requests finalization whether or
//! not the cluster is ready. An emulated old binary can still decode new formats, so the checker
//! inspects the disks to verify that such a binary never encounters them.

use std::time::Duration;

use atoll_core::format::values::decode_commit;
use atoll_core::model::cluster::{FeatureLevel, LevelState};
use atoll_core::model::records::change::EncodedCommit;
use atoll_runtime::env::store::Family;
use axum::body::Body;
use axum::http::Request;

use crate::evidence::Moment;
use crate::rng::Rng;
use crate::runner::campaign::fault_params;
use crate::runner::params::{Faults, RunParams};
use crate::world::raft_state::stored_identity;
use crate::world::site::Site;
use crate::world::{CallResult, World};

/// Situations that a campaign of [`SEEDS_THAT_REACH_ALL`] seeds must reach.
pub const REQUIRED: [&str; 6] = [
    DOWNGRADE,
    LATE_DOWNGRADE,
    REJECTED,
    INTERRUPTED,
    OLD_COMMIT,
    NEW_COMMIT,
];
pub const SEEDS_THAT_REACH_ALL: u64 = 40;
pub const LATE_DOWNGRADE: &str = "old binary rejected a finalized directory";
const DOWNGRADE: &str = "node downgraded before finalization";
const REJECTED: &str = "finalization rejected";
const INTERRUPTED: &str = "crash during finalization";
const OLD_COMMIT: &str = "commit in the old format after finalization";
const NEW_COMMIT: &str = "commit in the new format";

const OLD: FeatureLevel = FeatureLevel::OLDEST;
const NEW: FeatureLevel = FeatureLevel::LATEST;
/// Interval between the operator's actions.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a finalization request.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of downgrades per run, so that every upgrade finishes.
const DOWNGRADES_MAX: u32 = 3;

/// Returns the run for a seed, with regions of one, three or five nodes.
pub fn params(seed: u64) -> RunParams {
    let nodes = [5, 1, 3, 1, 1, 1, 3, 1][(seed % 8) as usize];
    let mut params = fault_params(seed, nodes).with_feeds();
    params.is_upgrade = true;
    params.churn = None;
    params.duration = Duration::from_secs(30);
    if Rng::new(seed, "upgrade faults").percent(30) {
        params.faults = Faults::default();
    }
    // Idempotency records follow a moved home region only from level 3 (decision 0105), so a run
    // has either moves or idempotency keys. The other campaigns combine them.
    let workload = &mut params.workload;
    if workload.strong > 0 && workload.handovers > 0 && workload.keyed_percent > 0 {
        if Rng::new(seed, "upgrade workload").percent(50) {
            workload.handovers = 0;
        } else {
            workload.keyed_percent = 0;
        }
    }
    params
}

/// Performs and checks the upgrade. Does nothing in other campaigns.
pub struct UpgradeOperator {
    is_enabled: bool,
    rng: Rng,
    next: Moment,
    /// The end of the workload, after which the operator causes no more faults.
    until: Moment,
    downgrades: u32,
    is_crash_pending: bool,
    /// The nodes that the operator has stopped and must boot again.
    restarting: Vec<Site>,
}

impl UpgradeOperator {
    pub fn new(params: &RunParams, world: &World) -> Self {
        let rng = Rng::new(params.seed, "operator of the upgrade");
        Self {
            is_enabled: params.is_upgrade,
            next: world.now() + INTERVAL,
            until: world.now() + params.duration,
            downgrades: 0,
            is_crash_pending: rng.percent(50),
            restarting: Vec::new(),
            rng,
        }
    }

    pub fn act(&mut self, world: &mut World) {
        if !self.is_enabled {
            return;
        }
        self.interrupt_finalization(world);
        if world.now() < self.next {
            return;
        }
        self.next = world.now() + INTERVAL;
        check_disks(world);
        if self.unfinished(world).is_some() {
            request_finalization(world, *self.rng.pick(&world.sites()));
        }
        if self.restarting.is_empty() {
            self.replace_binary(world);
        } else if self.restarting.iter().all(|site| !world.is_stopping(*site)) {
            self.restarting.drain(..).for_each(|site| world.boot(site));
        }
    }

    /// Crashes the first node that enters finalization, which is the node that coordinates it.
    fn interrupt_finalization(&mut self, world: &mut World) {
        let is_finalizing = |site: &Site| {
            world
                .handles(*site)
                .is_some_and(|handles| handles.peers.levels.state().is_finalizing())
        };
        if self.is_crash_pending
            && world.now() < self.until
            && let Some(site) = world.sites().into_iter().find(is_finalizing)
        {
            self.is_crash_pending = false;
            world.recorder().reached(INTERRUPTED);
            world.crash(site, 0);
            self.restarting.push(site);
        }
    }

    /// Upgrades one node per region, or occasionally downgrades a node.
    fn replace_binary(&mut self, world: &mut World) {
        let (old, new): (Vec<Site>, Vec<Site>) = world
            .sites()
            .into_iter()
            .partition(|site| world.machine(*site).supported_level == OLD);
        if !new.is_empty()
            && self.downgrades < DOWNGRADES_MAX
            && world.now() < self.until
            && self.rng.percent(20)
        {
            let site = *self.rng.pick(&new);
            self.downgrades += 1;
            if stored_level(world, site).required == OLD {
                world.recorder().reached(DOWNGRADE);
            }
            return self.restart(world, site, OLD);
        }
        for region in world.regions() {
            let site = old.iter().find(|site| site.region == region);
            if let Some(site) = site.filter(|site| !site.is_single_node || self.rng.percent(50)) {
                self.restart(world, *site, NEW);
            }
        }
    }

    fn restart(&mut self, world: &mut World, site: Site, level: FeatureLevel) {
        world.install(site, level);
        if self.rng.percent(50) && world.is_serving(site) {
            world.stop(site);
        } else {
            world.crash(site, 0);
        }
        self.restarting.push(site);
    }

    /// Describes a node that has not completed the upgrade, if there is any.
    pub fn unfinished(&self, world: &World) -> Option<String> {
        let mut sites = self.is_enabled.then(|| world.sites())?.into_iter();
        sites.find_map(|site| {
            let level = stored_level(world, site);
            let binary = world.machine(site).supported_level;
            let is_done = level.active == NEW && binary == NEW && !self.restarting.contains(&site);
            (!is_done).then(|| format!("{site} has {level:?} and a binary for level {binary}"))
        })
    }
}

fn stored_level(world: &World, site: Site) -> LevelState {
    let identity = stored_identity(world.machine(site).disk.contents());
    identity.map_or(LevelState::finalized(OLD), |identity| identity.level())
}

/// Checks that a level is active only after every node has durably required it (invariant 27),
/// and that no log has a new format while an old binary could still start.
fn check_disks(world: &World) {
    let recorder = world.recorder();
    let sites = world.sites();
    let downgradable = sites
        .iter()
        .find(|site| stored_level(world, **site).required == OLD);
    for &site in &sites {
        let log = world.machine(site).disk.all(Family::Log);
        let is_old = |bytes: &[u8]| {
            decode_commit(bytes).is_ok_and(|commit| EncodedCommit::new(commit, OLD).bytes == bytes)
        };
        let old_commits = log.iter().filter(|(_, bytes)| is_old(bytes)).count();
        let has_new_commit = old_commits < log.len();
        let is_active = stored_level(world, site).active == NEW;
        if has_new_commit {
            recorder.reached(NEW_COMMIT);
        }
        if is_active && old_commits > 0 {
            recorder.reached(OLD_COMMIT);
        }
        if let Some(other) = downgradable.filter(|_| has_new_commit || is_active) {
            recorder.report_violation(
                "upgrades",
                format!("{site} uses the new format, but {other} accepts an old binary"),
            );
        }
    }
}

fn request_finalization(world: &World, Site { region, .. }: Site) {
    let request = Request::post("/v1/cluster/upgrade/finalize")
        .body(Body::empty())
        .expect("the target is valid");
    let gateway = world.gateway();
    let recorder = world.recorder().clone();
    let delay = world.tick;
    world.spawn_client(async move {
        if let CallResult::Responded(response) = gateway.call(region, request, delay, TIMEOUT).await {
            let status = response.status();
            recorder.event(format_args!("response from {region} to a finalization: {status}"));
            if status == 409 {
                recorder.reached(REJECTED);
            }
        }
    });
}
