//! Membership status and configuration of the simulated machines, and access to the Raft membership
//! stored on their disks.

use std::sync::Arc;

use atoll_core::config::ClusterConfig;
use atoll_core::format::keys::raft;
use atoll_core::format::raft::{StoredApplied, StoredMembers, decode_applied};
use atoll_core::model::consensus::{Layout, MemberId};
use atoll_core::model::ids::{PartitionCount, PartitionId, RegionId};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::read_split_level;

use super::World;
use super::disk::{DiskImage, SimDisk};
use super::raft_state::stored_identity;
use super::site::Site;
use crate::rng::Rng;

/// A machine's membership status from the operator's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    /// Not in use.
    Spare,
    /// Running and waiting to be added.
    Joining,
    /// A member, or in the process of being added.
    Member,
    /// Removed or being removed, but still running.
    Removed,
}

impl World {
    pub fn regions(&self) -> Vec<RegionId> {
        let mut regions: Vec<RegionId> = self.nodes.keys().map(|site| site.region).collect();
        regions.dedup();
        regions
    }

    fn sites_where(&self, predicate: impl Fn(&Site, Membership) -> bool) -> Vec<Site> {
        let nodes = self.nodes.iter();
        let matching = nodes.filter(|(site, node)| predicate(site, node.membership));
        matching.map(|(site, _)| *site).collect()
    }

    /// Returns all nodes except spares.
    pub fn sites(&self) -> Vec<Site> {
        self.sites_where(|_, membership| membership != Membership::Spare)
    }

    /// Returns the nodes of `region`, except spares.
    pub fn sites_of(&self, region: RegionId) -> Vec<Site> {
        self.sites_where(|site, membership| site.region == region && membership != Membership::Spare)
    }

    /// Returns the members of `region`, including nodes that are being added.
    pub fn members_of(&self, region: RegionId) -> Vec<Site> {
        self.sites_where(|site, membership| site.region == region && membership == Membership::Member)
    }

    /// Returns all machines of `region`, including spares.
    pub fn machines_of(&self, region: RegionId) -> Vec<Site> {
        self.sites_where(|site, _| site.region == region)
    }

    pub fn membership(&self, site: Site) -> Membership {
        self.node(site).membership
    }

    pub fn set_membership(&mut self, site: Site, membership: Membership) {
        self.node_mut(site).membership = membership;
    }

    /// Adds a node to the clients' endpoint list, or removes it.
    pub fn set_listed(&self, site: Site, is_listed: bool) {
        let mut endpoints = self.endpoints.lock();
        if is_listed {
            endpoints.listed.insert(site);
        } else {
            endpoints.listed.remove(&site);
        }
    }

    /// Counts a fault on a node in `region`.
    pub fn record_fault(&mut self, region: RegionId) {
        *self.faults.entry(region).or_default() += 1;
    }

    /// Returns the number of faults counted in `region`.
    pub fn faults_in(&self, region: RegionId) -> u64 {
        self.faults.get(&region).copied().unwrap_or(0)
    }

    /// Installs the configuration that a machine reads at its next boot.
    pub fn install_configuration(&mut self, site: Site, cluster: &Arc<ClusterConfig>) {
        self.node_mut(site).machine.cluster = Arc::clone(cluster);
    }

    /// Installs a configuration on a machine, and triggers a reload if its process is serving.
    pub fn configure(&mut self, site: Site, cluster: &Arc<ClusterConfig>) {
        let should_reload = self.is_serving(site) && !self.is_stopping(site);
        let node = self.node_mut(site);
        node.machine.cluster = Arc::clone(cluster);
        if let Some(process) = node.process.as_ref().filter(|_| should_reload) {
            process.reload(Arc::clone(cluster));
        }
    }

    /// Returns the configuration that a node is running with, or `None` if the node is down.
    pub fn configuration(&self, site: Site) -> Option<Arc<ClusterConfig>> {
        self.with_status(site, |status| Arc::clone(&status.cluster))
    }

    /// Replaces a machine's disk with an empty disk.
    ///
    /// # Panics
    /// Panics if the node is running.
    pub fn replace_disk(&mut self, site: Site) {
        assert!(!self.is_up(site), "cannot replace the disk of a running machine");
        self.disks_replaced += 1;
        let rng = Rng::new(self.seed, &format!("disk {} of {site}", self.disks_replaced));
        let disk = SimDisk::new(site, self.speed, rng, self.recorder().clone());
        let incarnations = self.incarnations(site);
        let node = self.node_mut(site);
        node.lost_incarnations = incarnations;
        node.machine.disk = Arc::new(disk);
        node.machine.has_torn_tail = false;
        self.recorder().event(format_args!("{site} has a new disk"));
    }

    /// Replaces the disk of a stopped machine with a [snapshot](SimDisk::snapshot).
    pub fn restore_disk(&mut self, site: Site, image: &DiskImage) {
        self.replace_disk(site);
        self.machine(site).disk.restore(image);
    }

    /// Restores the store of a stopped machine from a snapshot, and keeps its chunks and shards.
    pub fn restore_data_directory(&mut self, site: Site, image: &DiskImage) {
        self.replace_data_directory(site);
        self.machine(site).disk.restore(image);
    }

    /// Empties the store of a stopped machine, and keeps its chunks and shards.
    pub fn replace_data_directory(&mut self, site: Site) {
        let previous = Arc::clone(&self.machine(site).disk);
        self.replace_disk(site);
        let disk = Arc::get_mut(&mut self.node_mut(site).machine.disk);
        disk.expect("no process has opened the new disk")
            .keep_object_data(&previous);
    }

    /// Returns the member ID stored on a node's disk, or `None` if the disk is empty.
    pub fn member(&self, site: Site) -> Option<MemberId> {
        let identity = stored_identity(self.machine(site).disk.contents())?;
        Some(MemberId {
            node: identity.node,
            incarnation: identity.incarnation,
        })
    }

    /// Returns the incarnations of a machine's current and previous disks.
    pub fn incarnations(&self, site: Site) -> Vec<u64> {
        let current = self.member(site).map(|member| u64::from(member.incarnation.0));
        let lost = self.node(site).lost_incarnations.iter().copied();
        lost.chain(current).collect()
    }

    /// Returns the cluster's partition count.
    pub fn partitions(&self) -> PartitionCount {
        let node = self.nodes.values().next();
        node.expect("the cluster has at least one machine")
            .machine
            .cluster
            .partitions
    }

    /// Returns the Raft groups at the split level that is stored on a node's disk.
    pub fn layout(&self, site: Site) -> Layout {
        let level = read_split_level(self.machine(site).disk.contents());
        Layout::new(self.partitions(), level.expect("the node wrote a valid level"))
    }

    /// Reads a partition's applied position and membership from a node's disk. Returns `None` if
    /// the node has no such state.
    pub fn applied(&self, site: Site, partition: PartitionId) -> Option<StoredApplied> {
        stored_applied(self.machine(site).disk.contents(), partition)
    }
}

/// Reads a partition's applied membership from `store`.
pub fn stored_members(store: &dyn Store, partition: PartitionId) -> Option<StoredMembers> {
    stored_applied(store, partition).map(|applied| applied.members)
}

fn stored_applied(store: &dyn Store, partition: PartitionId) -> Option<StoredApplied> {
    let stored = store.get(Family::Raft, &raft::applied(partition)).ok()??;
    decode_applied(&stored).ok()
}
