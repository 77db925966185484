//! Checks Raft membership as stored on each node's disk: it must reach the desired configuration,
//! and every voter must have state for its partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use atoll::model::agreement::{MemberId, NodeRole, REGION_GROUP};
use atoll::model::ids::{PartitionId, RegionId};
use atoll::model::raft::{RaftIndex, RaftNodeId};
use atoll::ports::store::{Family, Store as _};
use atoll::wire::keys::raft::RaftEntryKey;
use atoll::wire::raft::{StoredLogId, StoredMembers, StoredPayload, decode_entry};

use crate::evidence::Moment;
use crate::world::World;
use crate::world::site::Site;

/// Interval between voter checks.
const INTERVAL: Duration = Duration::from_millis(50);

/// A region's desired node roles and number of voters per partition (capped by the node count).
#[derive(Debug, Clone, Default)]
pub struct Wanted {
    pub roles: BTreeMap<Site, NodeRole>,
    pub copies: usize,
}

impl Wanted {
    /// Describes the first difference from the desired state among serving nodes, or returns `None`
    /// if there is none.
    pub fn lacks(&self, world: &World, region: RegionId) -> Option<String> {
        let members = world.members_of(region).into_iter();
        let serving: Vec<Site> = members.filter(|site| world.serves(*site)).collect();
        for site in &serving {
            if is_alone(world, *site) {
                // A standalone node stores no membership and is its region's only member.
                if self.roles.len() != 1 || !self.roles.contains_key(site) {
                    return Some(format!("{site} is running standalone"));
                }
                continue;
            }
            for partition in world.partitions().ids() {
                if let Some(why) = self.lacks_at(world, *site, partition) {
                    return Some(format!("on {site}, partition {partition} {why}"));
                }
            }
        }
        if serving.is_empty() || serving.iter().any(|site| is_alone(world, *site)) {
            return None;
        }
        let mut partitions = world.partitions().ids();
        partitions.find_map(|partition| lacks_copies(world, &serving, partition))
    }

    /// Checks one node's state for a partition. A member must host the partition, and a non-member
    /// must have no state for it.
    fn lacks_at(&self, world: &World, site: Site, partition: PartitionId) -> Option<String> {
        let is_held = world.context(site)?.groups.holds(partition);
        let Some(applied) = world.applied(site, partition) else {
            return is_held.then(|| "is hosted but has no applied state".to_owned());
        };
        if let Some(why) = self.lacks_in(world, partition, &applied.members) {
            return Some(why);
        }
        let own = RaftNodeId::from(world.member(site)?);
        match applied.members.nodes.contains_key(&own) {
            true => (!is_held).then(|| "is not hosted yet".to_owned()),
            false => Some("still exists although the node is not a member".to_owned()),
        }
    }

    fn lacks_in(&self, world: &World, partition: PartitionId, found: &StoredMembers) -> Option<String> {
        let mut wanted: BTreeMap<RaftNodeId, NodeRole> = BTreeMap::new();
        for (site, role) in &self.roles {
            let Some(member) = world.member(*site) else {
                return Some(format!("cannot include {site}, which has no member ID"));
            };
            wanted.insert(member.into(), *role);
        }
        let [voters] = found.voters.as_slice() else {
            return Some(format!("is in joint consensus: {:?}", found.voters));
        };
        // The region group includes every node. Other groups include only voters and drained nodes
        // that retain their replicas.
        let may_be_in =
            |node: &RaftNodeId| voters.contains(node) || wanted.get(node) == Some(&NodeRole::Drained);
        let are_members = match partition {
            REGION_GROUP => found.nodes == wanted,
            _ => found.nodes.keys().all(may_be_in),
        };
        if !are_members {
            let nodes = &found.nodes;
            return Some(format!("has members {nodes:?}, expected {wanted:?}"));
        }
        let active = wanted.iter().filter(|(_, role)| **role == NodeRole::Active);
        let active: BTreeSet<RaftNodeId> = active.map(|(member, _)| *member).collect();
        let are_right = voters.len() == self.copies.min(wanted.len())
            && (voters.is_subset(&active) || voters.is_superset(&active))
            && voters.iter().all(|voter| wanted.contains_key(voter));
        (!are_right)
            .then(|| format!("has voters {voters:?}, which do not match the desired roles {wanted:?}"))
    }
}

fn is_alone(world: &World, site: Site) -> bool {
    let context = world.context(site);
    context.is_some_and(|context| context.groups.is_alone())
}

/// Describes a missing replica, or returns `None` if every serving group member has the partition.
fn lacks_copies(world: &World, serving: &[Site], partition: PartitionId) -> Option<String> {
    let has = |site: &Site| world.applied(*site, partition);
    let Some(applied) = serving.iter().find_map(has) else {
        return Some(format!(
            "no node in {} has partition {partition}",
            serving[0].region
        ));
    };
    let without = serving.iter().find(|site| {
        let member = world.member(**site).map(RaftNodeId::from);
        member.is_some_and(|member| applied.members.nodes.contains_key(&member)) && has(site).is_none()
    });
    without.map(|site| format!("{site} has no state for partition {partition} yet"))
}

/// Returns the region's members and roles according to `site`, or `None` if the node is standalone
/// or not serving.
pub fn members_by(world: &World, site: Site) -> Option<BTreeMap<MemberId, NodeRole>> {
    let applied = world.applied(site, REGION_GROUP).filter(|_| world.serves(site))?;
    let nodes = applied.members.nodes.into_iter();
    let members = nodes.filter_map(|(node, role)| Some((node.member()?, role)));
    Some(members.collect())
}

/// Returns the size of the smallest voter set that any node in the region has applied for any
/// partition.
pub fn fewest_voters(world: &World, region: RegionId) -> usize {
    let mut counts = Vec::new();
    for site in world.members_of(region) {
        for applied in world.partitions().ids().filter_map(|id| world.applied(site, id)) {
            counts.push(applied.members.voters.iter().map(BTreeSet::len).min());
        }
    }
    counts
        .into_iter()
        .map(Option::unwrap_or_default)
        .min()
        .unwrap_or(0)
}

/// Periodically checks that every voter has state for its partition.
#[derive(Default)]
pub struct VoterWatch {
    next: Moment,
    /// The latest membership of each group applied by any node. A node that installs an old
    /// snapshot replays earlier memberships.
    latest: BTreeMap<(RegionId, PartitionId), (StoredLogId, StoredMembers)>,
}

impl VoterWatch {
    /// Checks that every voter has state. A node must catch up as a learner before voting and must
    /// keep its replica while it is a voter.
    pub fn look(&mut self, world: &World) {
        if world.now() < self.next {
            return;
        }
        self.next = world.now() + INTERVAL;
        for site in world.sites() {
            if world.serves(site) && !is_alone(world, site) {
                for partition in world.partitions().ids() {
                    self.note(world, site, partition);
                }
            }
        }
        if self.latest.is_empty() {
            return;
        }
        let regions = world.regions().into_iter();
        let machines = regions.flat_map(|region| world.machines_of(region));
        let present = machines.filter_map(|site| Some((world.member(site)?, site)));
        let present: BTreeMap<MemberId, Site> = present.collect();
        for ((_, partition), (from, members)) in &self.latest {
            let voters = members.voters.iter().flatten().filter_map(RaftNodeId::member);
            // Skip voters whose disks were lost.
            for site in voters.filter_map(|voter| present.get(&voter)) {
                let index = from.index;
                if !has_anything(world, *site, *partition) && !is_left_out(world, *site, *partition, index) {
                    let detail = format!(
                        "{site} is a voter in partition {partition} as of entry {index}, but has \
                         no state for it"
                    );
                    world.recorder().violated("members", detail);
                }
            }
        }
    }

    fn note(&mut self, world: &World, site: Site, partition: PartitionId) {
        let Some(applied) = world.applied(site, partition) else {
            return;
        };
        let Some(from) = applied.members_from else { return };
        let known = self.latest.get(&(site.region, partition));
        if known.is_some_and(|(known, _)| known.index >= from.index) {
            return;
        }
        if applied.members.voters.len() > 1 {
            world.recorder().reached("voters of two sets agree for a time");
        }
        self.latest
            .insert((site.region, partition), (from, applied.members));
    }
}

/// Returns whether a log entry after `from` removes the member. The removal may be committed, and
/// the replica dropped, before any node applies it.
fn is_left_out(world: &World, site: Site, partition: PartitionId, from: RaftIndex) -> bool {
    let Some(own) = world.member(site).map(RaftNodeId::from) else {
        return false;
    };
    let entries = RaftEntryKey::range(partition, RaftIndex(from.0 + 1), RaftIndex::END);
    world.members_of(site.region).into_iter().any(|other| {
        let mut is_left_out = false;
        let disk = world.machine(other).disk.contents();
        let scanned = disk.scan(Family::Raft, &entries.from, &entries.to, &mut |_, entry| {
            let entry = decode_entry(entry).expect("the node wrote a valid entry");
            if let StoredPayload::Members(members) = entry.payload {
                is_left_out = !members.nodes.contains_key(&own);
            }
            ControlFlow::Continue(())
        });
        scanned.is_ok() && is_left_out
    })
}

fn has_anything(world: &World, site: Site, partition: PartitionId) -> bool {
    let disk = world.machine(site).disk.contents();
    let entries = RaftEntryKey::range(partition, RaftIndex(0), RaftIndex::END);
    let last = disk.last(Family::Raft, &entries.from, &entries.to);
    last.is_ok_and(|last| last.is_some()) || world.applied(site, partition).is_some()
}
