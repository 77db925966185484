//! Persists this node's copy of the region list and applies newer lists (decision 0064).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::format::values::decode_partition_state;
use atoll_core::format::{LevelReport, decode_pause, encode_region_list};
use atoll_core::inject_bug;
use atoll_core::model::cluster::{
    HubLayout, LevelState, NodeAddress, PeerNode, RegionEntry, RegionList, RegionListComparison,
};
use atoll_core::model::ids::{PartitionCount, RegionId};
use atoll_runtime::env::store::{Durability, Family, StoreError, WriteSet};
use atoll_runtime::env::{Clock as _, ClusterClock, DialTarget};
use atoll_storage::Database;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::state::feature_levels::{FeatureLevels, LevelError};
use crate::state::peer_region::{LinkSettings, PeerRegion};
use crate::state::peer_regions::{PeerEpoch, PeerRegions, RegionListScope};

/// The settings and ports from which links to other regions are created.
pub struct RegionTableParts {
    pub local: PeerNode,
    /// The regions in `regions.toml`. Their nodes take precedence over the nodes in the list.
    pub configured: BTreeMap<RegionId, Vec<NodeAddress>>,
    pub hubs: HubLayout,
    pub scope: RegionListScope,
    /// Whether `--start-empty` lets the node record a first list without the other regions.
    pub start_empty: bool,
    pub levels: Arc<FeatureLevels>,
    pub partitions: PartitionCount,
    pub heartbeat_interval: Duration,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
}

/// The only writer of [`PeerRegions`].
pub struct RegionTable {
    pub peers: Arc<PeerRegions>,
    parts: RegionTableParts,
    /// Ensures that lists have the same order in memory and on disk.
    writer: Mutex<()>,
    /// Latest epoch that is known to be on disk.
    durable_epoch: AtomicU32,
}

impl RegionTable {
    /// Creates the table for a list that is already on disk.
    pub fn new(list: RegionList, parts: RegionTableParts) -> Self {
        parts.warn_if_different(&list);
        let durable_epoch = AtomicU32::new(list.epoch().0);
        let first = parts.link(Arc::new(list), None);
        let mut peers = PeerRegions::new(
            first,
            &parts.scope,
            parts.heartbeat_interval,
            Arc::clone(&parts.clock),
            Arc::clone(&parts.levels),
        );
        peers.routing.layout = parts.hubs.clone();
        Self {
            peers: Arc::new(peers),
            parts,
            writer: Mutex::new(()),
            durable_epoch,
        }
    }

    /// Returns the nodes that `regions.toml` lists for `region`.
    pub fn configured_nodes(&self, region: &RegionId) -> Option<&[NodeAddress]> {
        self.parts.configured.get(region).map(Vec::as_slice)
    }

    /// Durably merges `level` into the node's feature level. Does nothing in a placement's engine,
    /// which follows the level of the global engine.
    pub async fn raise_level(&self, level: LevelState) -> Result<(), LevelError> {
        if self.parts.scope.is_placement() {
            Ok(())
        } else {
            self.parts.levels.raise(&self.parts.database, level).await
        }
    }

    pub fn level_report(&self) -> LevelReport {
        let nodes = self
            .configured_nodes(&self.parts.local.region)
            .unwrap_or_default();
        LevelReport {
            state: self.parts.levels.state(),
            epoch: self.peers.list().epoch(),
            nodes: nodes.iter().map(|node| node.node).collect(),
        }
    }

    /// Requests automatic finalization after this node has recorded a first list. With
    /// `--start-empty`, the node may belong to an existing cluster, so nothing is requested.
    pub fn on_first_list(&self) {
        if !self.parts.scope.is_placement() && !self.parts.start_empty {
            self.parts.levels.mark_new_cluster();
        }
    }

    /// Adopts a list received from a peer if it is newer. Lists from fenced regions and unknown
    /// nodes are ignored.
    pub fn offer(&self, from: PeerNode, list: &Arc<RegionList>) {
        // A node that missed several changes may find a current member only through its file.
        let is_configured = || {
            let nodes = self.configured_nodes(&from.region).unwrap_or_default();
            self.peers.list().state(&from.region).is_none() && nodes.iter().any(|node| node.node == from.node)
        };
        if from.region == self.parts.local.region || self.peers.link(&from).is_some() || is_configured() {
            self.adopt(list);
        }
    }

    /// Follows `list` if it is newer than the current list, and closes the links that it excludes.
    ///
    /// Does not wait for the disk. Writes complete in order, so the list is durable before any
    /// change that this node accepts under it.
    pub fn adopt(&self, list: &Arc<RegionList>) {
        let _writer = self.writer.lock();
        let previous = self.peers.current();
        let local = &self.parts.local.region;
        // Data from before a removal must never rejoin, so this node remains removed.
        let is_former = list.has_readmitted(local, &previous.list) && self.parts.has_data();
        let former = is_former.then(|| Arc::new(list.before_readmission(local, &previous.list)));
        let list = former.as_ref().unwrap_or(list);
        if (is_former && !list.is_valid()) || previous.list.compare(list) != RegionListComparison::Newer {
            return;
        }
        drop(self.write(list));
        self.peers
            .advance(self.parts.link(Arc::clone(list), Some(previous)));
        for old in previous.regions() {
            if !self.peers.iter().any(|kept| Arc::ptr_eq(kept, old)) {
                old.retire(&format!("the region list is now at {list}"));
            }
        }
        tracing::info!(node = %self.parts.local.node, %list, "the region list has changed");
        self.parts.warn_if_different(list);
    }

    /// Returns the current list once it is durable.
    pub async fn durable_list(&self) -> Result<Arc<RegionList>, StoreError> {
        let (list, written) = {
            let _writer = self.writer.lock();
            let list = Arc::clone(self.peers.list());
            if self.durable_epoch.load(Ordering::Acquire) >= list.epoch().0 {
                return Ok(list);
            }
            // Write again, in case the disk was full when the list was adopted.
            let written = self.write(&list);
            (list, written)
        };
        written.await.unwrap_or(Err(StoreError::Closed))?;
        self.durable_epoch.fetch_max(list.epoch().0, Ordering::AcqRel);
        Ok(list)
    }

    fn write(&self, list: &RegionList) -> oneshot::Receiver<Result<(), StoreError>> {
        let mut set = WriteSet::new();
        set.mark_admitted();
        set.put(Family::Meta, &meta::region_list(), &encode_region_list(list));
        self.parts.database.submit(set, Durability::Synced)
    }
}

impl RegionTableParts {
    /// Builds the epoch for `list`. Links from the `previous` epoch are kept, unless the region at
    /// either end has left or rejoined.
    fn link(&self, list: Arc<RegionList>, previous: Option<&PeerEpoch>) -> PeerEpoch {
        let local = self.local.region;
        let tenure = |list: &RegionList, region| {
            let entry = list.entry(&region).filter(|entry| entry.state.is_linked());
            entry.map(|entry| entry.joined)
        };
        let kept = |region| {
            let previous = previous?;
            let is_same = |id| tenure(&previous.list, id) == tenure(&list, id);
            let peer = previous.regions().iter().find(|peer| peer.region() == region)?;
            (is_same(region) && is_same(local)).then(|| Arc::clone(peer))
        };
        let remote = list.entries().iter().filter(|entry| {
            inject_bug!(AcceptEvictedWrites, return entry.id != local);
            entry.id != local && entry.state.is_linked()
        });
        let regions = remote
            .map(|entry| kept(entry.id).unwrap_or_else(|| self.peer_region(entry)))
            .collect();
        PeerEpoch::new(local, list, regions)
    }

    fn peer_region(&self, entry: &RegionEntry) -> Arc<PeerRegion> {
        let target = |node: &NodeAddress| DialTarget {
            region: entry.id,
            node: node.node,
            address: node.address.clone(),
        };
        let nodes = self.configured.get(&entry.id).unwrap_or(&entry.nodes);
        // Startup reports an unreadable pause when it loads the pause table.
        let pause = self
            .database
            .store
            .get(Family::Meta, &meta::paused_link(&entry.id));
        let pause = pause.ok().flatten().and_then(|bytes| decode_pause(&bytes).ok());
        let settings = LinkSettings {
            partitions: self.partitions,
            heartbeat_ms: u64::try_from(self.heartbeat_interval.as_millis()).unwrap_or(u64::MAX),
            is_paused: pause.is_some_and(|pause| pause.is_paused),
        };
        let nodes = nodes.iter().map(target).collect();
        Arc::new(PeerRegion::new(entry.id, nodes, settings, self.clock.tick()))
    }

    /// Returns whether any partition on this node has applied a change. A partition that cannot be
    /// read counts as having data.
    fn has_data(&self) -> bool {
        self.partitions.ids().any(|partition| {
            match self
                .database
                .store
                .get(Family::Meta, &meta::partition_state(partition))
            {
                Ok(None) => false,
                Ok(Some(bytes)) => !decode_partition_state(&bytes).is_ok_and(|state| state.vector.is_empty()),
                Err(_) => true,
            }
        })
    }

    fn warn_if_different(&self, list: &RegionList) {
        if self.scope.is_placement() {
            return;
        }
        let node = self.local.node;
        if let Some(reason) = list.exclusion(&self.local.region) {
            tracing::warn!(%node, "{reason}");
        } else if list.linked().count() != self.configured.len()
            || list.linked().any(|region| !self.configured.contains_key(&region))
        {
            tracing::warn!(%node, %list, "the regions in regions.toml differ from the cluster's region list, \
                 which takes precedence: update the file if you maintain it, or change the list with `atoll region`");
        }
    }
}
