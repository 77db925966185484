//! In-process routes between the nodes of `atoll dev`.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_coordinator::routing::RelayTarget;
use atoll_core::model::cluster::PeerNode;
use atoll_runtime::env::BackReference;
use parking_lot::Mutex;

use crate::{ApiService, NativeApi};

/// The nodes of a development cluster. They relay requests by function call, so the console can
/// reach every region while links are paused or cut. Clones share the same nodes.
#[derive(Clone, Default)]
pub struct DevCluster(Arc<Mutex<BTreeMap<PeerNode, BackReference<NativeApi>>>>);

impl DevCluster {
    /// Adds a node, both as a target and as a source of relayed requests.
    pub fn register(&self, service: &ApiService) {
        let api = &service.global.native;
        let relay = &api.data.relay;
        self.0.lock().insert(relay.local(), BackReference::new(api));
        relay.dev_cluster.get_or_init(|| self.clone());
    }

    /// Returns a running node that matches `target`, preferably a current member of its region.
    pub(super) fn find(&self, target: RelayTarget) -> Option<Arc<NativeApi>> {
        let nodes = self.0.lock();
        let matching = nodes.iter().filter(|(node, _)| target.matches(**node));
        let running = matching.filter_map(|(_, api)| api.upgrade());
        running.min_by_key(|api| api.data.relay.is_expelled())
    }
}
