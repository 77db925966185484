//! Routing state of a cluster with hubs (decision 0083). Unused in a full mesh.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_core::format::Heartbeat;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::{Announcement, HubLayout, RouteTable};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::time::Tick;
use atoll_runtime::wait::{ChangeNotifier, Subscription};
use parking_lot::Mutex;

use crate::state::peer_region::PeerRegion;

/// A value that is replaced as a whole, with change notifications.
#[derive(Default)]
pub struct Latest<T> {
    value: Mutex<T>,
    changed: ChangeNotifier,
}

impl<T: Clone> Latest<T> {
    pub fn get(&self) -> T {
        self.value.lock().clone()
    }

    pub fn set(&self, value: T) {
        *self.value.lock() = value;
        self.changed.notify();
    }

    pub fn subscribe(&self) -> Subscription {
        self.changed.subscribe()
    }
}

/// The complete state of a node as of one heartbeat.
#[derive(Clone)]
pub struct HeartbeatReport {
    /// The heartbeat, with `leads` set and without version vectors.
    pub heartbeat: Heartbeat,
    pub received_at: Tick,
    pub vectors: BTreeMap<PartitionId, VersionVector>,
    /// The digests that followed the heartbeat, if any.
    pub sums: Option<Vec<(PartitionId, u64)>>,
}

/// The messages of a directly connected node that affect third regions.
#[derive(Default)]
pub struct NeighborState {
    pub announcement: Latest<Option<Arc<Announcement>>>,
    /// Recorded only by hubs, which copy the report into the node's tunnels.
    pub report: Latest<Option<Arc<HeartbeatReport>>>,
}

/// The configured hubs and the routes that this node has selected.
#[derive(Default)]
pub struct Routing {
    pub layout: HubLayout,
    pub table: Latest<Arc<RouteTable>>,
}

impl Routing {
    /// Selects routes according to the current state of the links. Returns whether the routes
    /// changed. Calls must not overlap.
    pub fn refresh(&self, local: RegionId, peers: &[Arc<PeerRegion>], now: Tick, timeout_ms: u64) -> bool {
        let links = || peers.iter().flat_map(|peer| peer.links());
        let neighbors = links().filter_map(|link| {
            let announcement = link.neighbor.announcement.get()?;
            let is_working = link.is_up() && link.is_reachable(now, timeout_ms);
            is_working.then(|| (link.peer(), announcement))
        });
        let paused = peers.iter().filter(|peer| peer.is_paused_at_either_end());
        let table = RouteTable::select(
            &self.layout,
            local,
            links().map(|link| link.peer()),
            &neighbors.collect(),
            paused.map(|peer| peer.region()).collect(),
        );
        if table == *self.table.get() {
            return false;
        }
        for peer in peers {
            let hubs = table.to_region(peer.region()).into_iter().flatten();
            peer.set_via(hubs.map(|hub| hub.region).collect());
        }
        self.table.set(Arc::new(table));
        true
    }
}
