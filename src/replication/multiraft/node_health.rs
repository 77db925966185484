//! Polls the health of the other nodes in the region, so that any node can report the region's
//! health.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::NodeTable;
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::ids::NodeId;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure};

use crate::multiraft::client::NodeClient;

/// Timeout for a health request. The node's previous report applies in the meantime.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Collects the health reports of the other nodes.
pub(super) struct HealthPoller {
    pub(super) client: Arc<NodeClient>,
    pub(super) nodes: Arc<NodeTable>,
    pub(super) health: Arc<HealthMonitor>,
    pub(super) clock: Arc<ClusterClock>,
}

impl HealthPoller {
    pub(super) async fn poll_peers(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        broadcast(self.nodes.ids(), |node| self.poll_peer(node))
            .all()
            .await;
        Ok(())
    }

    async fn poll_peer(&self, node: NodeId) {
        let request = GroupRequest::Health;
        let call = self.client.call_node(node, &request, TIMEOUT);
        // Unresponsive nodes are reported separately by the failure detector.
        if let Ok(GroupResponse::Health(health)) = call.await {
            self.health.on_node_report(node, health, self.clock.tick());
        }
    }
}
