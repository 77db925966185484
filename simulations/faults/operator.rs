//! A simulated operator that moves a namespace's home region under load and faults.
//!
//! Moves are sent to the home region or to any other region, and are never forced. Sometimes the
//! old home region crashes between the two writes of the handover.

use std::time::Duration;

use atoll_core::format::namespace::HOME_WRITES;
use atoll_core::model::ids::{Namespace, RegionId};

use crate::evidence::Moment;
use crate::faults::chaos::CRASH_STEPS_MAX;
use crate::rng::Rng;
use crate::runner::params::RunParams;
use crate::workload::{HOME_NAMESPACE, configure};
use crate::world::site::Site;
use crate::world::{CallResult, World};

/// Interval between decisions on whether to move the home region.
const INTERVAL: Duration = Duration::from_millis(100);
/// Number of intervals in ten seconds, the period in which rates are expressed.
const INTERVALS: u64 = 100;
/// Percentage of crashes in a multi-node home region that affect only some of its nodes.
const PARTIAL_CRASH_PERCENT: u64 = 70;
/// Maximum time to wait for a handover that is to be interrupted by a crash.
const CRASH_TIMEOUT: Duration = Duration::from_secs(3);
/// Approximate downtime of a crashed node.
const DOWNTIME: Duration = Duration::from_secs(1);
/// Timeout for a move request.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Moves the home region at random times.
pub struct Operator {
    rng: Rng,
    rate: u64,
    crash_percent: u64,
    homed: Namespace,
    mode: Option<&'static str>,
    next: Moment,
    /// The region to crash during its handover, and the deadline for that handover to start.
    pending_crash: Option<(RegionId, Moment)>,
    boots: Vec<(Moment, Site)>,
}

impl Operator {
    pub fn new(params: &RunParams) -> Self {
        let moves = params.workload.strong > 0 && params.regions > 1;
        Self {
            rng: Rng::new(params.seed, "operator"),
            rate: if moves { params.workload.handovers } else { 0 },
            crash_percent: params.workload.home_crash_percent,
            homed: HOME_NAMESPACE.parse().expect("a valid name"),
            mode: params.workload.home_writes.then_some(HOME_WRITES),
            next: Moment::default(),
            pending_crash: None,
            boots: Vec::new(),
        }
    }

    /// Performs the actions that are due.
    pub fn act(&mut self, world: &mut World) {
        let now = world.now();
        for (_, site) in self.boots.extract_if(.., |(at, _)| *at <= now) {
            world.boot(site);
        }
        if let Some((home, until)) = self.pending_crash
            && (self.crash_during_handover(world, home) || until < now)
        {
            self.pending_crash = None;
        }
        if now < self.next || self.rate == 0 {
            return;
        }
        self.next = now + INTERVAL;
        if self.rng.below(INTERVALS) < self.rate {
            self.move_home(world);
        }
    }

    /// Crashes nodes in `home` if a handover is in progress there. Returns whether any crashed.
    fn crash_during_handover(&mut self, world: &mut World, home: RegionId) -> bool {
        let mut sites = world.sites_of(home);
        sites.retain(|site| world.is_up(*site));
        if !world.recorder().is_handing_over(home) || sites.is_empty() {
            return false;
        }
        world.recorder().reached("home crashed during a handover");
        if sites.len() > 1 && self.rng.percent(PARTIAL_CRASH_PERCENT) {
            // The surviving nodes continue the handover.
            let first = self.rng.index(sites.len());
            sites.rotate_left(first);
            sites.truncate(self.rng.index(sites.len() - 1) + 1);
        }
        for site in sites {
            world.crash(site, self.rng.below(CRASH_STEPS_MAX));
            self.boots.push((world.now() + self.rng.around(DOWNTIME), site));
        }
        true
    }

    fn move_home(&mut self, world: &World) {
        let regions = world.regions();
        let mut endpoint = *self.rng.pick(&regions);
        // The chosen region's view of the home region may be stale.
        let handles = world
            .sites_of(endpoint)
            .into_iter()
            .find_map(|site| world.handles(site));
        let home = handles.and_then(|handles| handles.namespaces.get(&self.homed).home_region);
        let Some(home) = home else { return };
        if self.rng.percent(60) {
            endpoint = home;
        }
        let others: Vec<RegionId> = regions.into_iter().filter(|region| *region != home).collect();
        let target = *self.rng.pick(&others);
        if self.rng.percent(self.crash_percent) {
            self.pending_crash = Some((home, world.now() + CRASH_TIMEOUT));
        }
        let request = configure(&self.homed, "lww", Some(target), self.mode);
        let gateway = world.gateway();
        let recorder = world.recorder().clone();
        recorder.event(format_args!(
            "command to {endpoint}: move the home region from {home} to {target}"
        ));
        world.spawn_client(async move {
            let delay = Duration::from_millis(5);
            let result = gateway.call(endpoint, request, delay, TIMEOUT).await;
            let summary = match &result {
                CallResult::Responded(response) => response.status().to_string(),
                CallResult::NotDelivered | CallResult::Lost => "no response".to_owned(),
            };
            recorder.event(format_args!(
                "response from {endpoint} for the move to {target}: {summary}"
            ));
        });
    }
}
