//! Propagates the pause state of cross-region links, as set by an operator, to all nodes in the
//! region (decision 0018). Nodes exchange the state on every new connection and after every change.
//! A node that was offline therefore catches up from the first peer it connects to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{NodeTable, PauseTable};
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::ids::NodeId;
use atoll_runtime::supervision::{Activity, Failure, Next, Worker};
use tokio::sync::watch;

use crate::multiraft::client::NodeClient;

/// Timeout for exchanging the link pause state with one node.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies the last successful exchange with a node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SyncedVersion {
    connection_number: u64,
    pause_version: u64,
}

/// The worker that keeps the pause state in sync across the region.
#[derive(Clone)]
pub(super) struct PauseSync {
    pub(super) client: Arc<NodeClient>,
    pub(super) nodes: Arc<NodeTable>,
    pub(super) pauses: Arc<PauseTable>,
    pub(super) changed: watch::Receiver<u64>,
    pub(super) synced: BTreeMap<NodeId, SyncedVersion>,
}

impl Worker for PauseSync {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let version = *self.changed.borrow_and_update();
        let exchanged = broadcast(self.nodes.ids(), |node| self.exchange(node, version))
            .responses()
            .await;
        self.synced.extend(exchanged.into_iter().flatten());
        Ok(Next::Scheduled)
    }

    async fn notified(&mut self) {
        // The channel stays open, because `self.pauses` owns the sender.
        let _ = self.changed.changed().await;
    }
}

impl PauseSync {
    /// Exchanges the pause state with `node`. Returns `None` if the node is already in sync or does
    /// not respond.
    async fn exchange(&self, node: NodeId, version: u64) -> Option<(NodeId, SyncedVersion)> {
        let current = SyncedVersion {
            connection_number: self.nodes.outbound_number(&node)?,
            pause_version: version,
        };
        if self.synced.get(&node) == Some(&current) {
            return None;
        }
        let request = GroupRequest::Pauses(self.pauses.all());
        let call = self.client.call_node(node, &request, TIMEOUT);
        let Ok(GroupResponse::Pauses(known)) = call.await else {
            return None;
        };
        self.pauses.merge(known);
        Some((node, current))
    }
}
