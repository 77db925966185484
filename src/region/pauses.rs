//! Propagates the pause state of cross-region links, as set by an operator, to all nodes in the
//! region (decision 0018). Nodes exchange the state on every new connection and after every change.
//! A node that was offline therefore catches up from the first peer it connects to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::model::consensus::MemberId;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::pauses::LinkPause;
use crate::raft::GroupNetwork as _;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse};

/// Interval for detecting new connections and retrying failed exchanges.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for exchanging the link pause state with one node.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Placeholder partition ID for pause requests, which are not specific to a partition.
const ANY_PARTITION: PartitionId = PartitionId(0);

/// Connection number and pause state version of the last successful exchange with a node.
type SyncedVersion = (u64, u64);

/// Keeps the pause state in sync across the region. Never returns.
pub(super) async fn propagate_pauses(raft: Arc<MultiRaft>) {
    let mut synced: BTreeMap<NodeId, SyncedVersion> = BTreeMap::new();
    let mut changed = raft.context.pauses.subscribe();
    loop {
        let version = *changed.borrow_and_update();
        let nodes = raft.context.nodes.ids();
        let due = nodes.filter_map(|node| {
            let connection = raft.context.nodes.outbound_number(&node)?;
            (synced.get(&node) != Some(&(connection, version))).then_some((node, (connection, version)))
        });
        let exchanges = due.map(|(node, seen)| {
            let raft = &raft;
            async move { exchange(raft, node).await.then_some((node, seen)) }
        });
        synced.extend(
            futures_util::future::join_all(exchanges)
                .await
                .into_iter()
                .flatten(),
        );
        // The channel stays open for the lifetime of the node.
        let _ = tokio::time::timeout(POLL_INTERVAL, changed.changed()).await;
    }
}

async fn exchange(raft: &MultiRaft, node: NodeId) -> bool {
    let Some(incarnation) = raft.context.nodes.incarnation(&node) else {
        return false;
    };
    let member = MemberId { node, incarnation };
    let request = GroupRequest::Pauses(raft.context.pauses.all());
    match raft.send_rpc(member, ANY_PARTITION, request, TIMEOUT).await {
        Ok(GroupResponse::Pauses(known)) => {
            raft.context.pauses.merge(known);
            true
        }
        Ok(_) | Err(_) => false,
    }
}

impl MultiRaft {
    /// Merges a peer's pause state and responds with the result.
    pub(super) fn handle_pauses(
        &self,
        pauses: Vec<(crate::model::ids::RegionId, LinkPause)>,
    ) -> GroupResponse {
        self.context.pauses.merge(pauses);
        GroupResponse::Pauses(self.context.pauses.all())
    }
}
