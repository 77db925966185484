//! Polls the health of the other nodes in the region, so that any node can report the region's
//! health.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::model::agreement::MemberId;
use crate::model::ids::{NodeId, PartitionId};
use crate::ports::clock::Clock as _;
use crate::raft::GroupNetwork as _;
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupAnswer, GroupRequest};

/// Polling interval, chosen to match the frequency of health probes.
const INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a health request. The node's previous report applies in the meantime.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Placeholder, since health requests do not concern a partition.
const ANY_PARTITION: PartitionId = PartitionId(0);

/// Periodically polls all peers. Never returns.
pub(super) async fn ask_all(raft: Arc<MultiRaft>) {
    let mut rounds = interval(INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        let asking = raft.context.nodes.ids().map(|node| ask(&raft, node));
        futures_util::future::join_all(asking).await;
    }
}

async fn ask(raft: &MultiRaft, node: NodeId) {
    let Some(incarnation) = raft.context.nodes.incarnation(&node) else {
        return;
    };
    let member = MemberId { node, incarnation };
    let asked = raft.ask(member, ANY_PARTITION, GroupRequest::Health, TIMEOUT);
    // Unresponsive nodes are reported separately by the failure detector.
    if let Ok(GroupAnswer::Health(health)) = asked.await {
        let context = &raft.context;
        context.health.heard(node, health, context.clock.tick());
    }
}
