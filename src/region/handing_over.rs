//! Handing a group to the member that should lead it: before this node stops, and when that member is back or
//! reaches nodes that this one does not.
//!
//! The leader takes nothing new, waits until openraft's own rule lets others vote, frees everybody from their promises, and
//! asks the next one to stand for election. It relies on no promise in this leadership any more, whatever comes of it.

use std::sync::Arc;
use std::time::Duration;

use crate::model::agreement::{Epoch, MemberId};
use crate::model::ids::{NodeId, PartitionId};
use crate::raft::{Group, GroupNetwork as _, VOTE_TIMEOUT_MS};
use crate::region::multi_raft::MultiRaft;
use crate::wire::group::{GroupAnswer, GroupRequest};

/// How long others may take to hear of it.
const YIELD_TIMEOUT: Duration = Duration::from_millis(300);
/// How long the next one may take to be elected.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// Hands a group over; where the next one is not elected, any other may be, this node included.
pub(super) async fn hand_over(raft: Arc<MultiRaft>, group: Group, next: MemberId) {
    let partition = group.partition();
    let Some(epoch) = raft.begin_to_yield(partition) else {
        return;
    };
    tokio::time::sleep(Duration::from_millis(VOTE_TIMEOUT_MS + 10)).await;
    raft.set_free(partition, epoch);
    let others: Vec<MemberId> = raft
        .members_of(partition)
        .into_iter()
        .filter(|member| *member != raft.own && *member != next)
        .collect();
    let telling = others
        .into_iter()
        .map(|member| tell(&raft, member, partition, epoch, next.node));
    futures_util::future::join_all(telling).await;
    // Last: it stands at once, and needs their votes.
    tell(&raft, next, partition, epoch, next.node).await;
    let deadline = tokio::time::Instant::now() + ELECTION_TIMEOUT;
    while raft.leads_in(partition, epoch) {
        if tokio::time::Instant::now() > deadline {
            let (region, now) = (raft.context.identity.region, raft.now());
            raft.lock().liveness.declined(now, next);
            tracing::info!(%region, %partition, next = %next.node, "leadership transfer timed out; falling back to a regular election");
            // In this leadership it has no leases any more.
            if !group.step_down(next).await {
                raft.resume(&group, epoch);
            }
            return;
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn tell(raft: &MultiRaft, member: MemberId, partition: PartitionId, epoch: Epoch, next: NodeId) {
    let request = GroupRequest::Yield { epoch, next };
    // Who does not hear of it is bound for a second more.
    let _ = raft.ask(member, partition, request, YIELD_TIMEOUT).await;
}

impl MultiRaft {
    /// A leader has given up a group.
    pub(super) async fn answer_yield(
        &self,
        partition: PartitionId,
        epoch: Epoch,
        next: NodeId,
    ) -> GroupAnswer {
        self.set_free(partition, epoch);
        if next == self.own.node
            && let Some(group) = self.group(partition)
            && self.may_vote(partition, self.candidacy(partition))
            && group.stand().await.is_err()
        {
            self.voted(partition, false);
        }
        GroupAnswer::Freed
    }
}
