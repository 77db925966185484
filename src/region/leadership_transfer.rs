//! Transfers the leadership of a Raft group. A transfer happens before this node shuts down, when a
//! preferred member comes back online, or when that member can reach nodes that this node cannot.
//!
//! The leader stops accepting requests and waits for openraft's vote timeout. It then releases all
//! members from the leases they granted, and the successor starts an election. Whatever the
//! outcome, the old leader never relies on a lease again in this epoch.

use std::sync::Arc;
use std::time::Duration;

use crate::model::consensus::{Epoch, MemberId};
use crate::model::ids::{NodeId, PartitionId};
use crate::raft::{Group, GroupNetwork as _, VOTE_TIMEOUT_MS};
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupRequest, GroupResponse};

/// Timeout for notifying a member of the transfer.
const YIELD_TIMEOUT: Duration = Duration::from_millis(300);
/// Time allowed for the successor to win the election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Transfers leadership to `next`. If `next` does not win the election, a regular election follows,
/// which any member can win, including this node.
pub(super) async fn transfer_leadership(raft: Arc<MultiRaft>, group: Group, next: MemberId) {
    let partition = group.partition();
    let Some(epoch) = raft.start_transfer(partition) else {
        return;
    };
    tokio::time::sleep(Duration::from_millis(VOTE_TIMEOUT_MS + 10)).await;
    raft.release_lease(partition, epoch);
    let others: Vec<MemberId> = raft
        .members_of(partition)
        .into_iter()
        .filter(|member| *member != raft.local_id && *member != next)
        .collect();
    let notifications = others
        .into_iter()
        .map(|member| send_yield(&raft, member, partition, epoch, next.node));
    futures_util::future::join_all(notifications).await;
    // Notify the successor last, because it campaigns immediately and needs the other members'
    // votes.
    send_yield(&raft, next, partition, epoch, next.node).await;
    let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;
    while raft.leads_in(partition, epoch) {
        if tokio::time::Instant::now() > deadline {
            let (region, now) = (raft.context.identity.region, raft.now());
            raft.lock().liveness.on_transfer_failed(now, next);
            tracing::info!(%region, %partition, next = %next.node, "leadership transfer timed out; falling back to a regular election");
            // Step down, since this node can no longer hold a lease in this epoch.
            if !group.step_down(next).await {
                raft.resume(&group, epoch);
            }
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn send_yield(raft: &MultiRaft, member: MemberId, partition: PartitionId, epoch: Epoch, next: NodeId) {
    let request = GroupRequest::Yield { epoch, next };
    // A member that misses this stays bound by its lease for another second.
    let _ = raft.send_rpc(member, partition, request, YIELD_TIMEOUT).await;
}

impl MultiRaft {
    /// Handles a leader's notification that it is giving up leadership of a group. Releases the
    /// lease granted to that leader, and starts an election if this node is the successor.
    pub(super) async fn handle_yield(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        next: NodeId,
    ) -> GroupResponse {
        self.release_lease(partition, epoch);
        if next == self.local_id.node
            && let Some(group) = self.group(partition)
            && self.may_vote(partition, self.next_candidate_epoch(partition))
            && group.campaign().await.is_err()
        {
            self.on_vote_finished(partition, false);
        }
        GroupResponse::Released
    }
}
