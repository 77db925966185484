//! Injects a fault when the first region reaches a given stage of a split or snapshot.

use std::time::Duration;

use atoll_core::model::consensus::SplitLevel;
use atoll_core::model::ids::PartitionId;

use crate::evidence::Moment;
use crate::faults::chaos::{CRASH_STEPS_MAX, Remedy};
use crate::rng::Rng;
use crate::world::World;
use crate::world::site::Site;
use crate::world::traps::Trap;

/// Size of the largest region that does not split its groups.
const UNSPLIT_NODES: usize = 3;
/// Duration of an outage: long enough for an election, and then for a short log to be purged.
const OUTAGE: Duration = Duration::from_secs(5);
/// Duration of the disk stall that delays one node's split. Longer than a lease and an election.
const SPLIT_DELAY: Duration = Duration::from_millis(2500);
/// Maximum time until the effect of a trap is reverted.
const TRAP_OUTAGE_MAX: Duration = Duration::from_secs(3);

/// A fault that is triggered by the progress of a split or snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AimedFault {
    /// A disk fault at a specific write. A split trap is set on one to three nodes.
    Disk(Trap),
    /// A group's leader fails after a follower has split, but before the leader has.
    LeaderBehind(LeaderFault),
    /// A group's leader fails after it has split, but before one of its followers has.
    LeaderAhead(LeaderFault),
    /// A node is down from before the split until all other nodes have split.
    Offline,
}

impl AimedFault {
    pub fn is_snapshot(self) -> bool {
        matches!(self, Self::Disk(Trap(point, _)) if point.is_snapshot())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaderFault {
    Crash,
    /// The leader is partitioned from the other nodes of its region.
    Isolate,
    /// The leader keeps sending heartbeats, but receives nothing from its region.
    BlockIncoming,
    /// The leader stays connected while its disk is stalled.
    Stall,
}

enum Phase {
    Waiting(AimedFault),
    /// Holds the nodes whose traps have not fired.
    Armed(Vec<Site>),
    /// The fault is injected once `ahead` has split, provided that `behind` has not.
    Delaying {
        fault: LeaderFault,
        leader: Site,
        ahead: Site,
        behind: Site,
    },
    Offline(Site),
    Done,
}

/// Injects the [`AimedFault`] of a run.
pub struct Injector {
    rng: Rng,
    phase: Phase,
}

type Remedies = Vec<(Moment, Remedy)>;

impl Injector {
    pub fn new(seed: u64, fault: Option<AimedFault>) -> Self {
        Self {
            rng: Rng::new(seed, "aimed fault targets"),
            phase: fault.map_or(Phase::Done, Phase::Waiting),
        }
    }

    /// Injects the fault if it is due, and schedules its remedy. Must be called on every tick.
    pub fn act(&mut self, world: &mut World, remedies: &mut Remedies) {
        match self.phase {
            Phase::Waiting(fault) => {
                self.phase = self
                    .start(world, fault, remedies)
                    .unwrap_or(Phase::Waiting(fault));
            }
            Phase::Armed(ref mut sites) => {
                for site in sites.extract_if(.., |site| !world.machine(*site).disk.has_trap()) {
                    let at = world.now() + self.rng.up_to(TRAP_OUTAGE_MAX);
                    remedies.extend([(at, Remedy::FreeDisk(site)), (at, Remedy::Boot(site))]);
                }
            }
            Phase::Delaying {
                fault,
                leader,
                ahead,
                behind,
            } if has_split(world, ahead) => {
                if !has_split(world, behind) {
                    self.fail_leader(world, leader, fault, remedies);
                }
                self.phase = Phase::Done;
            }
            Phase::Offline(site) => {
                let mut members = world.members_of(site.region).into_iter();
                if members.all(|member| has_split(world, member) == (member != site)) {
                    world.recorder().reached("node offline throughout a split");
                    remedies.push((world.now() + self.rng.up_to(OUTAGE), Remedy::Boot(site)));
                    self.phase = Phase::Done;
                }
            }
            Phase::Delaying { .. } | Phase::Done => {}
        }
    }

    /// Cancels the fault if it has not been injected yet.
    pub fn cancel(&mut self, world: &World) {
        self.phase = Phase::Done;
        for site in world.sites() {
            let disk = &world.machine(site).disk;
            disk.set_trap(None);
            disk.set_flush_stall(None);
        }
    }

    /// Prepares the fault and returns the next phase, or `None` if the region is not ready.
    fn start(&self, world: &mut World, fault: AimedFault, remedies: &mut Remedies) -> Option<Phase> {
        let mut sites = world.members_of(world.regions()[0]);
        let is_snapshot = fault.is_snapshot();
        if sites.len() <= UNSPLIT_NODES && !is_snapshot {
            return None;
        }
        // The first data group is the largest, so it splits if any group does.
        let partition = PartitionId(1);
        sites.retain(|site| world.applied(*site, partition).is_some());
        if sites.len() < UNSPLIT_NODES {
            return None;
        }
        let first = self.rng.index(sites.len());
        sites.rotate_left(first);
        match fault {
            AimedFault::Disk(trap) => {
                if is_snapshot {
                    // The node falls behind the purged log, and needs a snapshot when it returns.
                    self.crash(world, sites[0], remedies);
                }
                sites.truncate(if is_snapshot {
                    1
                } else {
                    self.rng.index(UNSPLIT_NODES) + 1
                });
                for site in &sites {
                    world.machine(*site).disk.set_trap(Some(trap));
                }
                Some(Phase::Armed(sites))
            }
            AimedFault::Offline => {
                world.crash(sites[0], self.rng.below(CRASH_STEPS_MAX));
                Some(Phase::Offline(sites[0]))
            }
            AimedFault::LeaderBehind(kind) | AimedFault::LeaderAhead(kind) => {
                let leader_seen_by = |site: &Site| world.handles(*site)?.groups.leader(partition);
                let node = sites.iter().find_map(leader_seen_by)?;
                let leader = *sites.iter().find(|site| site.node == node)?;
                let follower = *sites.iter().find(|site| site.node != node)?;
                let (ahead, behind) = match fault {
                    AimedFault::LeaderAhead(_) => (leader, follower),
                    _ => (follower, leader),
                };
                world.machine(behind).disk.set_flush_stall(Some(SPLIT_DELAY));
                Some(Phase::Delaying {
                    fault: kind,
                    leader,
                    ahead,
                    behind,
                })
            }
        }
    }

    fn crash(&self, world: &mut World, site: Site, remedies: &mut Remedies) {
        world.crash(site, self.rng.below(CRASH_STEPS_MAX));
        remedies.push((world.now() + OUTAGE, Remedy::Boot(site)));
    }

    fn fail_leader(&self, world: &mut World, leader: Site, fault: LeaderFault, remedies: &mut Remedies) {
        let until = world.now() + OUTAGE;
        match fault {
            LeaderFault::Crash => {
                world.recorder().reached("leader crashed during a split");
                self.crash(world, leader, remedies);
            }
            LeaderFault::Isolate | LeaderFault::BlockIncoming => {
                world.recorder().reached("leader partitioned during a split");
                let peers = world
                    .sites_of(leader.region)
                    .into_iter()
                    .filter(|peer| *peer != leader);
                let links = peers.flat_map(|peer| [(leader, peer), (peer, leader)]);
                for (from, to) in links.filter(|(_, to)| *to == leader || fault == LeaderFault::Isolate) {
                    world.fabric().set_blocked(from, to, true);
                    remedies.push((until, Remedy::Heal(from, to)));
                }
            }
            LeaderFault::Stall => {
                world.recorder().reached("leader stalled during a split");
                world.machine(leader).disk.stall_until(until);
            }
        }
    }
}

/// Returns whether a node has committed a split.
pub fn has_split(world: &World, site: Site) -> bool {
    world.layout(site).level() > SplitLevel::default()
}
