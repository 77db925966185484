//! Shares health among the nodes of the region, so that any node can report the region's health.
//! Heartbeats carry the samples. Only nodes whose heartbeats carry none are polled.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::{Conditions, HealthMonitor};
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::NodeTable;
use atoll_core::format::HealthSample;
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::health::Condition;
use atoll_core::model::ids::NodeId;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::supervision::{Activity, Failure};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::multiraft::client::NodeClient;
use crate::multiraft::heartbeats::Heartbeats;

/// Timeout for a health request. The node's previous report applies in the meantime.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The state that [`HealthSample::conditions_version`] identifies.
#[derive(Default, PartialEq, Eq)]
pub(super) struct SampledConditions {
    conditions: Vec<Condition>,
    last_loss: Option<Instant>,
    intact_backups: Option<usize>,
}

/// Samples this node's health, and collects the missing health reports of the other nodes.
pub(super) struct HealthPoller {
    pub(super) client: Arc<NodeClient>,
    pub(super) nodes: Arc<NodeTable>,
    pub(super) health: Arc<HealthMonitor>,
    pub(super) clock: Arc<ClusterClock>,
    pub(super) heartbeats: Arc<Heartbeats>,
    pub(super) conditions: Arc<Conditions>,
    /// The conditions at the last sample, and their version.
    pub(super) sampled: Mutex<(SampledConditions, u64)>,
}

impl HealthPoller {
    pub(super) async fn poll_peers(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let now = self.clock.tick();
        let sample = HealthSample {
            health: self.heartbeats.disk.local_health(now),
            conditions_version: self.conditions_version(),
        };
        *self.heartbeats.sample.lock() = Some(Arc::new(sample));
        let mut missing: Vec<NodeId> = self.nodes.ids().collect();
        missing.retain(|node| self.nodes.conditions_version(node, now).is_none());
        broadcast(missing, |node| self.poll_peer(node)).all().await;
        Ok(())
    }

    fn conditions_version(&self) -> u64 {
        let current = SampledConditions {
            conditions: self.conditions.all(),
            last_loss: self.conditions.losses.poll_local(),
            intact_backups: self.conditions.intact_backups(),
        };
        let (previous, version) = &mut *self.sampled.lock();
        if *previous != current {
            *previous = current;
            *version += 1;
        }
        *version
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
