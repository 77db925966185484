//! Delays the first write to a name until this node has the bindings that it may have missed
//! (decision 0086).
//!
//! Every region confirms a binding, but a node can still be unaware of it: the node was partitioned
//! from its region, its region was joining the cluster, or its disk was restored from a snapshot.
//! A global write from such a node would replicate placed data to all regions.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::state::{PartitionTable, PeerRegions};
use atoll_core::model::RequestError;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::request::Request;
use atoll_core::model::time::Tick;
use atoll_runtime::env::{Clock as _, ClusterClock};
use atoll_runtime::wait::{wait_until, wait_until_before};
use tokio::time::{Instant, timeout_at};

use crate::request::Replicas;
use crate::request::execution::Execution;
use crate::routing::regions::is_client_request;

/// Time after startup for which first writes wait for the other regions to connect. After this
/// time, an isolated region accepts them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Brings the global engine's bindings up to date.
pub(crate) struct MissedBindings {
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) started_at: Tick,
}

impl MissedBindings {
    /// Returns whether a missed binding could apply to the request. Only a name without data can be
    /// bound, so writes to existing namespaces never wait. A pin stores no client data.
    pub(crate) fn may_affect(&self, request: &Request) -> bool {
        self.peers.has_placements()
            && request.is_write()
            && !request.is_pin()
            && is_client_request(request)
            && !self.quotas.in_region(&request.namespace).has_data()
    }

    /// Waits until the system partition, which stores the bindings, has all changes that this region
    /// has committed or a reachable region has reported. Sends no request to another region.
    pub(crate) async fn catch_up(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let catching_up = async {
            let system = PartitionScope::Partition(SYSTEM_PARTITION);
            self.replicas.catch_up_with_region(system).await?;
            for peer in self.peers.voters() {
                self.catch_up_with(peer).await;
            }
            Ok(())
        };
        let cause = "the namespace is empty and may have a placement, but this region did not \
                     receive the latest settings";
        let caught_up = timeout_at(execution.deadline, catching_up).await;
        caught_up.map_err(|_| execution.timeout_error(cause))?
    }

    async fn catch_up_with(&self, peer: &PeerRegion) {
        let uptime = self.clock.tick().duration_since(self.started_at);
        let connected_by = Instant::now() + CONNECT_TIMEOUT.saturating_sub(uptime);
        let has_reported = || !peer.watermark(SYSTEM_PARTITION).is_empty();
        wait_until_before(connected_by, || peer.subscribe_to_watermarks(), has_reported).await;
        let reported = peer.watermark(SYSTEM_PARTITION);
        let changes = || {
            let applied = self
                .partitions
                .subscribe_to_views(PartitionScope::Partition(SYSTEM_PARTITION));
            applied.or(self.peers.subscribe_to_peer(peer))
        };
        let is_finished = || {
            self.partitions.missing(SYSTEM_PARTITION, &reported) == 0
                || !peer.is_reachable(self.clock.tick(), self.peers.timeout_ms())
        };
        wait_until(changes, is_finished).await;
    }
}
