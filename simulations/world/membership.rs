//! What the machines of a world are to their regions, which configuration each has, and what their disks say of the members
//! of groups.

use std::sync::Arc;

use atoll::config::ClusterConfig;
use atoll::model::agreement::MemberId;
use atoll::model::ids::{PartitionCount, PartitionId, RegionId};
use atoll::ports::store::{Durability, Family, Store, WriteSet};
use atoll::storage::{IDENTITY_KEY, Identity};
use atoll::wire::keys::raft;
use atoll::wire::raft::{StoredApplied, StoredMembers, decode_applied};

use super::World;
use super::disk::SimDisk;
use super::site::Site;
use crate::dice::Dice;

/// What a machine is to its region, as whoever runs it sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// Nobody uses it.
    Spare,
    /// It runs, and is to be added.
    Joining,
    /// The region has it, or is to have it.
    Member,
    /// It was removed, or is to be, and still runs.
    Removed,
}

impl World {
    pub fn regions(&self) -> Vec<RegionId> {
        let mut regions: Vec<RegionId> = self.nodes.keys().map(|site| site.region).collect();
        regions.dedup();
        regions
    }

    fn sites_where(&self, is_wanted: impl Fn(&Site, Membership) -> bool) -> Vec<Site> {
        let nodes = self.nodes.iter();
        let wanted = nodes.filter(|(site, node)| is_wanted(site, node.membership));
        wanted.map(|(site, _)| *site).collect()
    }

    /// All nodes that somebody runs.
    pub fn sites(&self) -> Vec<Site> {
        self.sites_where(|_, membership| membership != Membership::Spare)
    }

    /// The nodes of a region that somebody runs.
    pub fn sites_of(&self, region: RegionId) -> Vec<Site> {
        self.sites_where(|site, membership| site.region == region && membership != Membership::Spare)
    }

    /// The nodes that take part in a region, or are to.
    pub fn members_of(&self, region: RegionId) -> Vec<Site> {
        self.sites_where(|site, membership| site.region == region && membership == Membership::Member)
    }

    /// The machines of a region, used or not.
    pub fn machines_of(&self, region: RegionId) -> Vec<Site> {
        self.sites_where(|site, _| site.region == region)
    }

    pub fn membership(&self, site: Site) -> Membership {
        self.node(site).membership
    }

    /// Whoever runs it sees it so from now on.
    pub fn set_membership(&mut self, site: Site, membership: Membership) {
        self.node_mut(site).membership = membership;
    }

    /// Clients know a node from now on, or not any more.
    pub fn list(&self, site: Site, is_listed: bool) {
        let mut doors = self.doors.lock();
        if is_listed {
            doors.listed.insert(site);
        } else {
            doors.listed.remove(&site);
        }
    }

    /// Something has befallen a node of a region.
    pub fn note_fault(&mut self, region: RegionId) {
        *self.faults.entry(region).or_default() += 1;
    }

    /// How much has befallen the nodes of a region.
    pub fn faults_in(&self, region: RegionId) -> u64 {
        self.faults.get(&region).copied().unwrap_or(0)
    }

    /// Puts a configuration onto a machine. A process that serves is told to go over to it.
    pub fn configure(&mut self, site: Site, cluster: &Arc<ClusterConfig>) {
        let is_told = self.serves(site) && !self.is_stopping(site);
        let node = self.node_mut(site);
        node.machine.cluster = Arc::clone(cluster);
        if let Some(process) = node.process.as_ref().filter(|_| is_told) {
            process.reload(Arc::clone(cluster));
        }
    }

    /// The configuration that the process of a node runs with, if it has one.
    pub fn configuration(&self, site: Site) -> Option<Arc<ClusterConfig>> {
        self.seen(site, |shown| Arc::clone(&shown.cluster))
    }

    /// A machine gets a new disk, with nothing on it. It must not run.
    pub fn replace_disk(&mut self, site: Site) {
        assert!(!self.is_up(site), "cannot replace the disk of a running machine");
        self.disks_replaced += 1;
        let dice = Dice::new(self.seed, &format!("disk {} of {site}", self.disks_replaced));
        let disk = SimDisk::new(site, self.speed, dice, self.recorder().clone());
        let incarnations = self.incarnations(site);
        let node = self.node_mut(site);
        node.lost_incarnations = incarnations;
        node.machine.disk = Arc::new(disk);
        node.machine.has_torn_tail = false;
        self.recorder().event(format_args!("{site} has a new disk"));
    }

    /// Replaces the disk of a stopped machine with a [snapshot](SimDisk::snapshot).
    pub fn restore_disk(&mut self, site: Site, image: &WriteSet) {
        self.replace_disk(site);
        let store = self.machine(site).disk.contents();
        let restored = store.write(std::slice::from_ref(image), Durability::Synced);
        restored.expect("a new disk has no faults");
    }

    /// The member that a node is by its disk; none where that is empty.
    pub fn member(&self, site: Site) -> Option<MemberId> {
        let disk = self.machine(site).disk.contents();
        let identity: Identity = serde_json::from_slice(&disk.get(Family::Meta, IDENTITY_KEY).ok()??).ok()?;
        Some(MemberId {
            node: identity.node,
            incarnation: identity.incarnation,
        })
    }

    /// The incarnations of all disks that a machine has had.
    pub fn incarnations(&self, site: Site) -> Vec<u64> {
        let present = self.member(site).map(|member| u64::from(member.incarnation.0));
        let lost = self.node(site).lost_incarnations.iter().copied();
        lost.chain(present).collect()
    }

    /// The partitions of the cluster.
    pub fn partitions(&self) -> PartitionCount {
        let node = self.nodes.values().next();
        node.expect("the cluster has at least one machine")
            .machine
            .cluster
            .partitions
    }

    /// How far a node is in a group, by its disk, and who is in it by then; none where it knows nothing of the group.
    pub fn applied(&self, site: Site, partition: PartitionId) -> Option<StoredApplied> {
        stored_applied(self.machine(site).disk.contents(), partition)
    }
}

/// Who is in a group by what a store holds.
pub fn stored_members(store: &dyn Store, partition: PartitionId) -> Option<StoredMembers> {
    stored_applied(store, partition).map(|applied| applied.members)
}

fn stored_applied(store: &dyn Store, partition: PartitionId) -> Option<StoredApplied> {
    let stored = store.get(Family::Raft, &raft::applied(partition)).ok()??;
    decode_applied(&stored).ok()
}
