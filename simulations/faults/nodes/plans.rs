//! Step-by-step plans for each kind of membership change.

use std::collections::VecDeque;
use std::time::Duration;

use atoll_core::model::consensus::NodeRole;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::SYSTEM_PARTITION;

use super::{RegionOperator, Step};
use crate::monitors::groups::BALANCED_NODES;
use crate::monitors::members::fewest_voters;
use crate::rng::Rng;
use crate::runner::params::ChurnKind;
use crate::world::World;
use crate::world::site::Site;

/// Minimum number of voters in every Raft group for one disk to be lost without losing committed
/// entries.
const DISK_LOSS_VOTERS_MIN: usize = 3;
/// Percentage of new nodes that crash before they have joined.
const NEW_CRASH_PERCENT: u64 = 25;
/// Percentage of removals during which the node is down.
const OFFLINE_REMOVAL_PERCENT: u64 = 25;
/// Time in which leadership returns to the preferred node after a configuration reload.
const REELECTION_TIME: Duration = Duration::from_secs(6);

const ALL: [ChurnKind; 8] = [
    ChurnKind::Add,
    ChurnKind::Add,
    ChurnKind::Drain,
    ChurnKind::Remove,
    ChurnKind::Replace,
    ChurnKind::WipeDisk,
    ChurnKind::WipeDisk,
    ChurnKind::Shrink,
];

/// Returns a plan that grows a single-node region to three nodes.
pub(super) fn growth(world: &World, region: RegionId, rng: &Rng) -> VecDeque<Step> {
    let machines = world.machines_of(region);
    let second = machines[1];
    let third = machines[2];
    let mut steps = vec![
        Step::Sleep(rng.up_to(Duration::from_secs(4))),
        Step::WriteConfig((1..=3).collect()),
        Step::AwaitRollout,
        Step::Prepare(second),
        Step::Prepare(third),
        Step::SetRole(second, Some(NodeRole::Active)),
        Step::SetListed(second, true),
    ];
    if rng.percent(50) {
        steps.push(Step::Reconcile);
    }
    steps.extend([
        Step::SetRole(third, Some(NodeRole::Active)),
        Step::SetListed(third, true),
        Step::Reconcile,
        Step::Done("region grew from one node to three"),
    ]);
    steps.into()
}

/// Returns a plan that grows a multi-node region to `nodes` nodes by adding all of its spares.
pub(super) fn expansion(world: &World, region: RegionId, nodes: u64, rng: &Rng) -> VecDeque<Step> {
    let spares = world
        .machines_of(region)
        .split_off(world.members_of(region).len());
    let mut steps = vec![Step::WriteConfig((1..=nodes).collect()), Step::AwaitRollout];
    steps.extend(spares.iter().copied().map(Step::Prepare));
    // A reload restarts the groups. Let writes resume, so that the split happens under load.
    steps.push(Step::Sleep(Duration::from_millis(rng.between(3000, 4000))));
    for site in spares {
        steps.extend([
            Step::SetRole(site, Some(NodeRole::Active)),
            Step::SetListed(site, true),
        ]);
        if rng.percent(50) {
            steps.push(Step::Reconcile);
        }
    }
    let situation = match nodes {
        BALANCED_NODES => "region grew to nine nodes",
        _ => "node added",
    };
    steps.extend([Step::Reconcile, Step::Done(situation)]);
    steps.into()
}

/// Plans membership changes for one region.
pub(super) struct Planner<'a> {
    pub(super) world: &'a World,
    pub(super) operator: &'a RegionOperator,
    pub(super) rng: &'a Rng,
}

impl Planner<'_> {
    /// Picks a change and returns its steps, or no steps if the change is not currently possible.
    pub(super) fn draw(&self, only: Option<ChurnKind>) -> VecDeque<Step> {
        let steps = match only.unwrap_or_else(|| *self.rng.pick(&ALL)) {
            ChurnKind::Add => self.add(),
            ChurnKind::Drain => self.drain(),
            ChurnKind::Remove => self.remove(),
            ChurnKind::Replace => self.replace(),
            ChurnKind::WipeDisk => self.wipe_disk(),
            ChurnKind::Shrink => self.shrink(),
            ChurnKind::AbandonFollower => self.abandon_follower(),
            ChurnKind::AbandonLeader => self.abandon_leader(),
        };
        steps.unwrap_or_default().into()
    }

    fn members(&self) -> Vec<Site> {
        self.operator.desired.roles.keys().copied().collect()
    }

    fn with_role(&self, wanted: NodeRole) -> Vec<Site> {
        let roles = self.operator.desired.roles.iter();
        let found = roles.filter(|(_, role)| **role == wanted);
        found.map(|(site, _)| *site).collect()
    }

    /// Returns the region's machines that are not in the desired membership.
    fn non_members(&self) -> Vec<Site> {
        let mut machines = self.world.machines_of(self.operator.region);
        machines.retain(|site| !self.operator.desired.roles.contains_key(site));
        machines
    }

    /// Returns the one-based index of a machine within its region.
    fn number(&self, site: Site) -> u64 {
        let machines = self.world.machines_of(self.operator.region);
        let index = machines.iter().position(|machine| *machine == site);
        index.map_or(0, |index| index as u64 + 1)
    }

    fn add_steps(&self, site: Site) -> Vec<Step> {
        let rng = self.rng;
        let mut steps = Vec::new();
        let mut numbers = self.operator.numbers.clone();
        if numbers.insert(self.number(site)) {
            steps.push(Step::WriteConfig(numbers));
            if rng.percent(70) {
                steps.push(Step::AwaitRollout);
            }
        }
        steps.push(Step::Prepare(site));
        let activate = Step::SetRole(site, Some(NodeRole::Active));
        let crash = Step::Crash(site);
        if rng.percent(NEW_CRASH_PERCENT) {
            let sleep = Step::Sleep(rng.around(Duration::from_millis(500)));
            steps.extend(if rng.percent(50) {
                [sleep, crash, activate]
            } else {
                [activate, sleep, crash]
            });
        } else {
            steps.push(activate);
        }
        steps.extend([Step::SetListed(site, true), Step::Reconcile]);
        steps
    }

    fn remove_steps(&self, site: Site) -> Vec<Step> {
        let mut steps = vec![Step::SetRole(site, None)];
        if self.rng.percent(OFFLINE_REMOVAL_PERCENT) {
            steps.insert(0, Step::Crash(site));
        }
        if self.rng.percent(50) {
            steps.insert(0, Step::SetListed(site, false));
        }
        steps.push(Step::Reconcile);
        steps
    }

    fn add(&self) -> Option<Vec<Step>> {
        let candidates = self.non_members();
        (!candidates.is_empty()).then(|| {
            let mut steps = self.add_steps(*self.rng.pick(&candidates));
            steps.push(Step::Done("node added"));
            steps
        })
    }

    fn drain(&self) -> Option<Vec<Step>> {
        if let Some(site) = self.with_role(NodeRole::Drained).first() {
            return Some(vec![
                Step::SetRole(*site, Some(NodeRole::Active)),
                Step::Reconcile,
                Step::Done("drained node readmitted"),
            ]);
        }
        let active = self.with_role(NodeRole::Active);
        (active.len() > 1).then(|| {
            vec![
                Step::SetRole(*self.rng.pick(&active), Some(NodeRole::Drained)),
                Step::Reconcile,
                Step::Done("node drained"),
            ]
        })
    }

    fn remove(&self) -> Option<Vec<Step>> {
        let members = self.members();
        let rng = self.rng;
        if members.len() < 2 {
            return None;
        }
        let site = *rng.pick(&members);
        let mut steps = self.remove_steps(site);
        steps.push(Step::Done("node removed"));
        if rng.percent(60) {
            steps.push(Step::Sleep(rng.around(Duration::from_secs(2))));
            steps.push(Step::Retire(site));
            let mut numbers = self.operator.numbers.clone();
            if rng.percent(50) && numbers.len() > 1 {
                numbers.remove(&self.number(site));
                steps.extend([Step::WriteConfig(numbers), Step::AwaitRollout, Step::Reconcile]);
            }
        }
        Some(steps)
    }

    fn replace(&self) -> Option<Vec<Step>> {
        let members = self.members();
        let candidates = self.non_members();
        if candidates.is_empty() {
            return None;
        }
        let old = *self.rng.pick(&members);
        let new = *self.rng.pick(&candidates);
        let mut steps = self.add_steps(new);
        if self.rng.percent(40) && members.len() > 1 {
            // Overlap the removal with the addition. This needs more than one member, because a
            // sole member must first load a configuration that lists the new node.
            steps.retain(|step| *step != Step::Reconcile);
        }
        steps.extend(self.remove_steps(old));
        steps.push(Step::Done("node replaced by another"));
        Some(steps)
    }

    fn wipe_disk(&self) -> Option<Vec<Step>> {
        let world = self.world;
        let region = self.operator.region;
        let rng = self.rng;
        let is_settled = self.operator.desired.mismatch(world, region).is_none();
        if !is_settled || fewest_voters(world, region) < DISK_LOSS_VOTERS_MIN {
            return None;
        }
        let site = *rng.pick(&self.members());
        let mut steps = vec![Step::LoseDisk(site)];
        if rng.percent(70) {
            steps.insert(0, Step::SetListed(site, false));
        }
        let remove = Step::SetRole(site, None);
        let rejoin = Step::SetRole(site, Some(NodeRole::Active));
        if rng.percent(50) {
            steps.push(remove);
            if rng.percent(50) {
                steps.push(Step::Reconcile);
            }
            steps.push(Step::Prepare(site));
        } else {
            // The node returns before its previous incarnation has been removed.
            steps.push(Step::Prepare(site));
            steps.push(Step::Sleep(rng.around(Duration::from_secs(1))));
            if rng.percent(50) {
                steps.push(Step::InvalidCommand(site, "add"));
            }
            steps.extend([remove, Step::Reconcile]);
        }
        steps.extend([
            rejoin,
            Step::SetListed(site, true),
            Step::Reconcile,
            Step::Done("wiped node readmitted"),
        ]);
        Some(steps)
    }

    fn leader(&self) -> Option<Site> {
        self.members().into_iter().find(|site| {
            let handles = self.world.handles(*site);
            handles.is_some_and(|handles| handles.groups.leads(SYSTEM_PARTITION))
        })
    }

    fn abandon_follower(&self) -> Option<Vec<Step>> {
        let leader = self.leader()?;
        let follower = self.members().into_iter().find(|site| *site != leader)?;
        self.abandon(follower)
    }

    fn abandon_leader(&self) -> Option<Vec<Step>> {
        let machines = self.world.machines_of(self.operator.region);
        let mut steps = vec![
            Step::WriteConfig((1..=machines.len() as u64).collect()),
            Step::AwaitRollout,
            Step::Sleep(REELECTION_TIME),
        ];
        steps.extend(self.abandon(self.leader()?)?);
        Some(steps)
    }

    /// Returns the steps that isolate and remove `site`, and then replace all of its peers.
    fn abandon(&self, site: Site) -> Option<Vec<Step>> {
        let mut peers = self.members();
        peers.retain(|peer| *peer != site);
        if peers.is_empty() {
            return None;
        }
        let mut steps = vec![Step::Isolate(site), Step::SetRole(site, None), Step::Reconcile];
        steps.extend(self.add_steps(*self.non_members().first()?));
        for peer in peers {
            steps.extend([Step::SetRole(peer, None), Step::Reconcile, Step::Retire(peer)]);
        }
        steps.push(Step::Done("all peers of a removed node replaced"));
        Some(steps)
    }

    fn shrink(&self) -> Option<Vec<Step>> {
        let mut members = self.members();
        if members.len() < 2 {
            return None;
        }
        let survivor = *self.rng.pick(&members);
        members.retain(|site| *site != survivor);
        let mut steps = vec![Step::SetRole(survivor, Some(NodeRole::Active))];
        for site in members {
            steps.extend(self.remove_steps(site));
            if self.rng.percent(50) {
                steps.push(Step::Retire(site));
            }
        }
        steps.push(Step::Done("region shrunk to one node"));
        Some(steps)
    }
}
