//! Step-by-step plans for each kind of membership change.

use std::collections::VecDeque;
use std::time::Duration;

use atoll::model::agreement::NodeRole;
use atoll::model::ids::RegionId;

use super::{RegionOperator, Step};
use crate::dice::Dice;
use crate::members::fewest_voters;
use crate::mix::Coming;
use crate::world::World;
use crate::world::site::Site;

/// Minimum number of voters in every Raft group for one disk to be lost without losing committed
/// entries.
const VOTERS_TO_LOSE_ONE: usize = 3;
/// Percentage of new nodes that crash before they have joined.
const NEW_CRASH_PERCENT: u64 = 25;
/// Percentage of removals during which the node is down.
const AWAY_PERCENT: u64 = 25;

const ALL: [Coming; 8] = [
    Coming::Add,
    Coming::Add,
    Coming::Drain,
    Coming::Remove,
    Coming::Replace,
    Coming::Empty,
    Coming::Empty,
    Coming::Shrink,
];

/// Returns a plan that grows a single-node region to three nodes.
pub(super) fn growth(world: &World, region: RegionId, dice: &Dice) -> VecDeque<Step> {
    let machines = world.machines_of(region);
    let (second, third) = (machines[1], machines[2]);
    let mut steps = vec![
        Step::Rest(dice.up_to(Duration::from_secs(4))),
        Step::File((1..=3).collect()),
        Step::Rolled,
        Step::Prepare(second),
        Step::Prepare(third),
        Step::Want(second, Some(NodeRole::Active)),
        Step::List(second, true),
    ];
    if dice.percent(50) {
        steps.push(Step::Settle);
    }
    steps.extend([
        Step::Want(third, Some(NodeRole::Active)),
        Step::List(third, true),
        Step::Settle,
        Step::Done("region of one node became one of three"),
    ]);
    steps.into()
}

/// Plans membership changes for one region.
pub(super) struct Planner<'a> {
    pub(super) world: &'a World,
    pub(super) operator: &'a RegionOperator,
    pub(super) dice: &'a Dice,
}

impl Planner<'_> {
    /// Picks a change and returns its steps, or no steps if the change is not currently possible.
    pub(super) fn draw(&self, only: Option<Coming>) -> VecDeque<Step> {
        let steps = match only.unwrap_or_else(|| *self.dice.pick(&ALL)) {
            Coming::Add => self.add(),
            Coming::Drain => self.drain(),
            Coming::Remove => self.remove(),
            Coming::Replace => self.replace(),
            Coming::Empty => self.empty(),
            Coming::Shrink => self.shrink(),
        };
        steps.unwrap_or_default().into()
    }

    fn members(&self) -> Vec<Site> {
        self.operator.wanted.roles.keys().copied().collect()
    }

    fn with_role(&self, wanted: NodeRole) -> Vec<Site> {
        let roles = self.operator.wanted.roles.iter();
        let found = roles.filter(|(_, role)| **role == wanted);
        found.map(|(site, _)| *site).collect()
    }

    /// Returns the region's machines that are not in the desired membership.
    fn others(&self) -> Vec<Site> {
        let mut machines = self.world.machines_of(self.operator.region);
        machines.retain(|site| !self.operator.wanted.roles.contains_key(site));
        machines
    }

    /// Returns the one-based index of a machine within its region.
    fn number(&self, site: Site) -> u64 {
        let machines = self.world.machines_of(self.operator.region);
        let place = machines.iter().position(|machine| *machine == site);
        place.map_or(0, |place| place as u64 + 1)
    }

    fn add_steps(&self, site: Site) -> Vec<Step> {
        let (dice, mut steps) = (self.dice, Vec::new());
        let mut numbers = self.operator.numbers.clone();
        if numbers.insert(self.number(site)) {
            steps.push(Step::File(numbers));
            if dice.percent(70) {
                steps.push(Step::Rolled);
            }
        }
        steps.push(Step::Prepare(site));
        let (wanted, crash) = (Step::Want(site, Some(NodeRole::Active)), Step::Crash(site));
        if dice.percent(NEW_CRASH_PERCENT) {
            let rest = Step::Rest(dice.around(Duration::from_millis(500)));
            steps.extend(match dice.percent(50) {
                true => [rest, crash, wanted],
                false => [wanted, rest, crash],
            });
        } else {
            steps.push(wanted);
        }
        steps.extend([Step::List(site, true), Step::Settle]);
        steps
    }

    fn remove_steps(&self, site: Site) -> Vec<Step> {
        let mut steps = vec![Step::Want(site, None)];
        if self.dice.percent(AWAY_PERCENT) {
            steps.insert(0, Step::Crash(site));
        }
        if self.dice.percent(50) {
            steps.insert(0, Step::List(site, false));
        }
        steps.push(Step::Settle);
        steps
    }

    fn add(&self) -> Option<Vec<Step>> {
        let others = self.others();
        (!others.is_empty()).then(|| {
            let mut steps = self.add_steps(*self.dice.pick(&others));
            steps.push(Step::Done("node added"));
            steps
        })
    }

    fn drain(&self) -> Option<Vec<Step>> {
        if let Some(site) = self.with_role(NodeRole::Drained).first() {
            return Some(vec![
                Step::Want(*site, Some(NodeRole::Active)),
                Step::Settle,
                Step::Done("drained node taken in again"),
            ]);
        }
        let active = self.with_role(NodeRole::Active);
        (active.len() > 1).then(|| {
            vec![
                Step::Want(*self.dice.pick(&active), Some(NodeRole::Drained)),
                Step::Settle,
                Step::Done("node drained"),
            ]
        })
    }

    fn remove(&self) -> Option<Vec<Step>> {
        let (members, dice) = (self.members(), self.dice);
        if members.len() < 2 {
            return None;
        }
        let site = *dice.pick(&members);
        let mut steps = self.remove_steps(site);
        steps.push(Step::Done("node removed"));
        if dice.percent(60) {
            steps.push(Step::Rest(dice.around(Duration::from_secs(2))));
            steps.push(Step::Retire(site));
            let mut numbers = self.operator.numbers.clone();
            if dice.percent(50) && numbers.len() > 1 {
                numbers.remove(&self.number(site));
                steps.extend([Step::File(numbers), Step::Rolled, Step::Settle]);
            }
        }
        Some(steps)
    }

    fn replace(&self) -> Option<Vec<Step>> {
        let (members, others) = (self.members(), self.others());
        if others.is_empty() {
            return None;
        }
        let (old, new) = (*self.dice.pick(&members), *self.dice.pick(&others));
        let mut steps = self.add_steps(new);
        if self.dice.percent(40) && members.len() > 1 {
            // Overlap the removal with the addition. This needs more than one member, because a
            // sole member must first load a configuration that lists the new node.
            steps.retain(|step| *step != Step::Settle);
        }
        steps.extend(self.remove_steps(old));
        steps.push(Step::Done("node replaced by another"));
        Some(steps)
    }

    fn empty(&self) -> Option<Vec<Step>> {
        let (world, region, dice) = (self.world, self.operator.region, self.dice);
        let is_settled = self.operator.wanted.lacks(world, region).is_none();
        if !is_settled || fewest_voters(world, region) < VOTERS_TO_LOSE_ONE {
            return None;
        }
        let site = *dice.pick(&self.members());
        let mut steps = vec![Step::Lose(site)];
        if dice.percent(70) {
            steps.insert(0, Step::List(site, false));
        }
        let (gone, back) = (Step::Want(site, None), Step::Want(site, Some(NodeRole::Active)));
        if dice.percent(50) {
            steps.push(gone);
            if dice.percent(50) {
                steps.push(Step::Settle);
            }
            steps.push(Step::Prepare(site));
        } else {
            // The node returns before its previous incarnation has been removed.
            steps.push(Step::Prepare(site));
            steps.push(Step::Rest(dice.around(Duration::from_secs(1))));
            if dice.percent(50) {
                steps.push(Step::Mistake(site, "add"));
            }
            steps.extend([gone, Step::Settle]);
        }
        steps.extend([
            back,
            Step::List(site, true),
            Step::Settle,
            Step::Done("node with an emptied disk taken in again"),
        ]);
        Some(steps)
    }

    fn shrink(&self) -> Option<Vec<Step>> {
        let mut members = self.members();
        if members.len() < 2 {
            return None;
        }
        let stays = *self.dice.pick(&members);
        members.retain(|site| *site != stays);
        let mut steps = vec![Step::Want(stays, Some(NodeRole::Active))];
        for site in members {
            steps.extend(self.remove_steps(site));
            if self.dice.percent(50) {
                steps.push(Step::Retire(site));
            }
        }
        steps.push(Step::Done("region shrunk to one node"));
        Some(steps)
    }
}
