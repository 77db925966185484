//! Polls the health of the other nodes in the region, so that any node can report the region's
//! health.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::model::consensus::MemberId;
use crate::model::ids::{NodeId, PartitionId};
use crate::ports::clock::Clock as _;
use crate::raft::GroupNetwork as _;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse};

/// Polling interval, chosen to match the frequency of health probes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a health request. The node's previous report applies in the meantime.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Placeholder partition ID for health requests, which are not specific to a partition.
const ANY_PARTITION: PartitionId = PartitionId(0);

/// Periodically polls all peers. Never returns.
pub(super) async fn poll_peers(raft: Arc<MultiRaft>) {
    let mut rounds = interval(INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let calls = raft.context.nodes.ids().map(|node| poll_peer(&raft, node));
        futures_util::future::join_all(calls).await;
    }
}

async fn poll_peer(raft: &MultiRaft, node: NodeId) {
    let Some(incarnation) = raft.context.nodes.incarnation(&node) else {
        return;
    };
    let member = MemberId { node, incarnation };
    let call = raft.send_rpc(member, ANY_PARTITION, GroupRequest::Health, TIMEOUT);
    // Unresponsive nodes are reported separately by the failure detector.
    if let Ok(GroupResponse::Health(health)) = call.await {
        let context = &raft.context;
        context.health.on_node_report(node, health, context.clock.tick());
    }
}
