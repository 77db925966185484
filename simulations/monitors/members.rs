//! Checks Raft membership as stored on each node's disk: it must reach the desired configuration,
//! and every voter must have state for its partition.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

use atoll_core::format::keys::raft::RaftEntryKey;
use atoll_core::format::raft::{StoredLogId, StoredMembers, StoredPayload, decode_entry};
use atoll_core::model::consensus::{MemberId, NodeRole, REGION_GROUP, RaftIndex, RaftNodeId};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_runtime::env::store::{Family, Store as _};

use crate::evidence::Moment;
use crate::world::World;
use crate::world::site::Site;

/// Interval between voter checks.
const INTERVAL: Duration = Duration::from_millis(50);

/// A region's desired node roles and number of voters per partition (capped by the node count).
#[derive(Debug, Clone, Default)]
pub struct DesiredMembership {
    pub roles: BTreeMap<Site, NodeRole>,
    pub replicas: usize,
}

impl DesiredMembership {
    /// Describes the first difference from the desired state among serving nodes, or returns `None`
    /// if there is none.
    pub fn mismatch(&self, world: &World, region: RegionId) -> Option<String> {
        let members = world.members_of(region).into_iter();
        let serving: Vec<Site> = members.filter(|site| world.is_serving(*site)).collect();
        for site in &serving {
            if is_standalone(world, *site) {
                // A standalone node stores no membership and is its region's only member.
                if self.roles.len() != 1 || !self.roles.contains_key(site) {
                    return Some(format!("{site} is running standalone"));
                }
                continue;
            }
            for partition in world.partitions().ids() {
                if let Some(reason) = self.node_mismatch(world, *site, partition) {
                    return Some(format!("on {site}, partition {partition} {reason}"));
                }
            }
        }
        if serving.is_empty() || serving.iter().any(|site| is_standalone(world, *site)) {
            return None;
        }
        let mut partitions = world.partitions().ids();
        partitions.find_map(|partition| missing_replica(world, &serving, partition))
    }

    /// Checks one node's state for a partition. A member must host the partition, and a non-member
    /// must have no state for it.
    fn node_mismatch(&self, world: &World, site: Site, partition: PartitionId) -> Option<String> {
        let is_held = world.handles(site)?.groups.holds(partition);
        let Some(applied) = world.applied(site, partition) else {
            return is_held.then(|| "is hosted but has no applied state".to_owned());
        };
        if let Some(reason) = self.membership_mismatch(world, partition, &applied.members) {
            return Some(reason);
        }
        let node_id = RaftNodeId::from(world.member(site)?);
        if applied.members.nodes.contains_key(&node_id) {
            (!is_held).then(|| "is not hosted yet".to_owned())
        } else {
            Some("still exists although the node is not a member".to_owned())
        }
    }

    fn membership_mismatch(
        &self,
        world: &World,
        partition: PartitionId,
        found: &StoredMembers,
    ) -> Option<String> {
        let mut desired: BTreeMap<RaftNodeId, NodeRole> = BTreeMap::new();
        for (site, role) in &self.roles {
            let Some(member) = world.member(*site) else {
                return Some(format!("cannot include {site}, which has no member ID"));
            };
            desired.insert(member.into(), *role);
        }
        let [voters] = found.voters.as_slice() else {
            return Some(format!("is in joint consensus: {:?}", found.voters));
        };
        // The region group includes every node. Other groups include only voters and drained nodes
        // that retain their replicas.
        let may_be_in =
            |node: &RaftNodeId| voters.contains(node) || desired.get(node) == Some(&NodeRole::Drained);
        let members_match = if REGION_GROUP.contains(partition) {
            found.nodes == desired
        } else {
            found.nodes.keys().all(may_be_in)
        };
        if !members_match {
            let nodes = &found.nodes;
            return Some(format!("has members {nodes:?}, expected {desired:?}"));
        }
        let active: BTreeSet<RaftNodeId> = desired
            .iter()
            .filter(|(_, role)| **role == NodeRole::Active)
            .map(|(member, _)| *member)
            .collect();
        let voters_match = voters.len() == self.replicas.min(desired.len())
            && (voters.is_subset(&active) || voters.is_superset(&active))
            && voters.iter().all(|voter| desired.contains_key(voter));
        (!voters_match)
            .then(|| format!("has voters {voters:?}, which do not match the desired roles {desired:?}"))
    }
}

fn is_standalone(world: &World, site: Site) -> bool {
    let handles = world.handles(site);
    handles.is_some_and(|handles| handles.groups.is_single_node())
}

/// Describes a missing replica, or returns `None` if every serving group member has the partition.
fn missing_replica(world: &World, serving: &[Site], partition: PartitionId) -> Option<String> {
    let applied_state = |site: &Site| world.applied(*site, partition);
    let Some(applied) = serving.iter().find_map(applied_state) else {
        return Some(format!(
            "no node in {} has partition {partition}",
            serving[0].region
        ));
    };
    let missing = serving.iter().find(|site| {
        let member = world.member(**site).map(RaftNodeId::from);
        member.is_some_and(|member| applied.members.nodes.contains_key(&member))
            && applied_state(site).is_none()
    });
    missing.map(|site| format!("{site} has no state for partition {partition} yet"))
}

/// Returns the region's members and roles according to `site`, or `None` if the node is standalone
/// or not serving.
pub fn members_seen_by(world: &World, site: Site) -> Option<BTreeMap<MemberId, NodeRole>> {
    let applied = world
        .applied(site, REGION_GROUP.first)
        .filter(|_| world.is_serving(site))?;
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
    /// The latest membership of each partition applied by any node. A node that installs an old
    /// snapshot replays earlier memberships.
    latest: BTreeMap<(RegionId, PartitionId), (StoredLogId, StoredMembers)>,
}

impl VoterWatch {
    /// Checks that every voter has state. A node must catch up as a learner before voting and must
    /// keep its replica while it is a voter.
    pub fn check(&mut self, world: &World) {
        if world.now() < self.next {
            return;
        }
        self.next = world.now() + INTERVAL;
        for site in world.sites() {
            if world.is_serving(site) && !is_standalone(world, site) {
                for partition in world.partitions().ids() {
                    self.record_membership(world, site, partition);
                }
            }
        }
        if self.latest.is_empty() {
            return;
        }
        let regions = world.regions().into_iter();
        let machines = regions.flat_map(|region| world.machines_of(region));
        let present: BTreeMap<MemberId, Site> = machines
            .filter_map(|site| Some((world.member(site)?, site)))
            .collect();
        for ((_, partition), (from, members)) in &self.latest {
            let voters = members.voters.iter().flatten().filter_map(RaftNodeId::member);
            // Skip voters whose disks were lost.
            for site in voters.filter_map(|voter| present.get(&voter)) {
                let index = from.index;
                if !has_raft_state(world, *site, *partition)
                    && !is_removed_later(world, *site, *partition, index)
                {
                    let detail = format!(
                        "{site} is a voter in partition {partition} as of entry {index}, but has \
                         no state for it"
                    );
                    world.recorder().report_violation("members", detail);
                }
            }
        }
    }

    fn record_membership(&mut self, world: &World, site: Site, partition: PartitionId) {
        let Some(applied) = world.applied(site, partition) else {
            return;
        };
        let Some(from) = applied.members_from else { return };
        let known = self.latest.get(&(site.region, partition));
        if known.is_some_and(|(known, _)| known.index >= from.index) {
            return;
        }
        if applied.members.voters.len() > 1 {
            world.recorder().reached("joint consensus");
        }
        self.latest
            .insert((site.region, partition), (from, applied.members));
    }
}

/// Returns whether a log entry after `from` removes the member. The removal may be committed, and
/// the replica dropped, before any node applies it.
fn is_removed_later(world: &World, site: Site, partition: PartitionId, from: RaftIndex) -> bool {
    let Some(node_id) = world.member(site).map(RaftNodeId::from) else {
        return false;
    };
    world.members_of(site.region).into_iter().any(|other| {
        let group = world.layout(other).group_of(partition);
        let entries = RaftEntryKey::range(group, RaftIndex(from.0 + 1), RaftIndex::END);
        let mut is_removed = false;
        let disk = world.machine(other).disk.contents();
        let scanned = disk.scan(Family::Raft, &entries.from, &entries.to, &mut |_, entry| {
            let entry = decode_entry(entry).expect("the node wrote a valid entry");
            if let StoredPayload::Members(members) = entry.payload {
                is_removed = !members.nodes.contains_key(&node_id);
            }
            ControlFlow::Continue(())
        });
        scanned.is_ok() && is_removed
    })
}

fn has_raft_state(world: &World, site: Site, partition: PartitionId) -> bool {
    let disk = world.machine(site).disk.contents();
    let group = world.layout(site).group_of(partition);
    let entries = RaftEntryKey::range(group, RaftIndex(0), RaftIndex::END);
    let last = disk.last(Family::Raft, &entries.from, &entries.to);
    last.is_ok_and(|last| last.is_some()) || world.applied(site, partition).is_some()
}
