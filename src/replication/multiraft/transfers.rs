//! Transfers the leadership of a Raft group. A transfer happens before this node shuts down, when a
//! preferred member comes back online, when that member can reach nodes that this node cannot, or
//! when one of the group's partitions has stopped on this node.
//!
//! The leader stops accepting requests and waits for openraft's vote timeout and for the successor
//! to store the entire log. It then releases all members from the leases they granted, and the
//! successor starts an election. Whatever the outcome, the old leader never relies on a lease again
//! in this epoch.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::rpc::broadcast;
use atoll_core::format::group::{GroupRequest, GroupResponse};
use atoll_core::model::consensus::{GroupId, LeaderEpoch, MemberId};
use atoll_core::model::ids::NodeId;
use atoll_core::model::time::Tick;
use tokio::time::{Instant, sleep};

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::elections::LeaderElections;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::group_state::GroupState;
use crate::multiraft::leaders::Leaders;
use crate::multiraft::running::RunningGroups;
use crate::raft::{Group, VOTE_TIMEOUT_MS};

/// Timeout for notifying a member of the transfer.
const YIELD_TIMEOUT: Duration = Duration::from_millis(300);
/// Time allowed for the successor to store the remaining entries, after [`VOTE_TIMEOUT_WAIT`].
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// Time allowed for the successor to win the election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);
/// Wait after which openraft's vote timeout has expired on the followers, with a small margin.
const VOTE_TIMEOUT_WAIT: Duration = Duration::from_millis(VOTE_TIMEOUT_MS + 10);
/// Interval between checks of a transfer's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Minimum time that this node must have led a group before it transfers the group.
const STABLE_MS: u64 = 3_000;

/// Selects successors and runs both sides of a leadership transfer.
pub(super) struct LeadershipTransfers {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) client: Arc<NodeClient>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) elections: Arc<LeaderElections>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) health: Arc<HealthMonitor>,
}

impl LeadershipTransfers {
    /// Returns the next group whose leadership should be transferred, and its successor. Groups are
    /// transferred one at a time, because a transfer blocks writes for about half a second.
    pub(super) fn next_transfer(&self) -> Option<(Group, MemberId)> {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let is_busy = |group: &GroupState| group.leading.is_some() && !group.is_active_leader();
        if state.groups().any(is_busy) {
            return None;
        }
        let led: Vec<_> = state
            .groups()
            .filter(|group| {
                let leading = group.leading.as_ref();
                let is_stable = leading.is_some_and(|leading| now.millis_since(leading.since) >= STABLE_MS);
                is_stable && !group.has_yielded() && state.may_reconfigure(group)
            })
            .map(|group| (group.id(), group.order(&state.plan)))
            .collect();
        drop(state);
        led.into_iter().find_map(|(group, voters)| {
            let raft = self.running.get(group)?;
            self.successor(now, &raft, voters).map(|next| (raft, next))
        })
    }

    /// Returns the member of `voters` that should lead instead of this node, if any.
    fn successor(&self, now: Tick, raft: &Group, mut voters: Vec<MemberId>) -> Option<MemberId> {
        voters.retain(|voter| {
            *voter != self.consensus.local_id
                && raft.is_caught_up(*voter)
                && raft.has_replicated_membership(*voter)
        });
        let must_leave = self.partitions.has_stopped_partition(raft.id()) || self.health.is_disk_full();
        let state = self.consensus.lock();
        // Leadership would flap on a node with a stopped partition or a full or stalled disk.
        let unhealthy = state.unhealthy_members(now, &self.health);
        let order = if must_leave {
            &voters
        } else {
            state.plan.order(raft.id())
        };
        let next = state.liveness.successor(now, order, &unhealthy);
        next.filter(|next| voters.contains(next))
    }

    /// Returns the groups to transfer before shutdown, each with its successor.
    pub(super) fn shutdown_transfers(&self) -> Vec<(Group, MemberId)> {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let unhealthy = state.unhealthy_members(now, &self.health);
        let led: Vec<_> = state
            .groups()
            .filter(|group| group.leading.is_some())
            .map(|group| (group.id(), group.order(&state.plan)))
            .collect();
        drop(state);
        led.into_iter()
            .filter_map(|(group, order)| {
                let raft = self.running.get(group)?;
                let next = order.into_iter().find(|next| {
                    *next != self.consensus.local_id && !unhealthy.contains(next) && raft.is_caught_up(*next)
                })?;
                Some((raft, next))
            })
            .collect()
    }

    /// Transfers leadership to `next`. If `next` does not win the election, a regular election
    /// follows, which any member can win, including this node. Not cancel safe.
    pub(super) async fn transfer_leadership(self: Arc<Self>, raft: Group, next: MemberId) {
        let group = raft.id();
        let Some(epoch) = self.leaders.start_transfer(group) else {
            return;
        };
        sleep(VOTE_TIMEOUT_WAIT).await;
        self.wait_for_catch_up(&raft, epoch, next).await;
        self.release_lease(group, epoch);
        // After a split, each child steps down when it confirms its leadership.
        let Some(members) = self
            .consensus
            .lock()
            .group(group)
            .map(|group| group.members.nodes.clone())
        else {
            return;
        };
        let others = members
            .into_keys()
            .filter(|member| *member != self.consensus.local_id && *member != next);
        broadcast(others, |member| self.send_yield(member, group, epoch, next.node))
            .all()
            .await;
        // Notify the successor last, because it campaigns immediately and needs the other members'
        // votes.
        self.send_yield(next, group, epoch, next.node).await;
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while self.consensus.lock().group(group).and_then(GroupState::led_epoch) == Some(epoch) {
            if Instant::now() > deadline {
                let region = self.consensus.region;
                let now = self.consensus.now();
                self.consensus.lock().liveness.on_transfer_failed(now, next);
                tracing::info!(%region, %group, next = %next.node, "leadership transfer timed out; falling back to a regular election");
                // Step down, since this node can no longer hold a lease in this epoch.
                if !raft.step_down(next).await {
                    self.leaders.resume(group, epoch);
                }
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until `next` has the entire log, because voters reject a candidate with a shorter log
    /// than their own. Gives up on a timeout, if `next` is unreachable, or if `epoch` has ended.
    async fn wait_for_catch_up(&self, raft: &Group, epoch: LeaderEpoch, next: MemberId) {
        let can_replicate = || {
            let now = self.consensus.now();
            let state = self.consensus.lock();
            let is_leader = state.group(raft.id()).and_then(GroupState::led_epoch) == Some(epoch);
            is_leader && !state.liveness.suspected(now).contains(&next)
        };
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        while !raft.has_replicated_all(next) && can_replicate() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn send_yield(&self, member: MemberId, group: GroupId, epoch: LeaderEpoch, next: NodeId) {
        let request = GroupRequest::Yield { group, epoch, next };
        // A member that misses this stays bound by its lease for another second.
        let call = self.client.call_member(member, group, &request, YIELD_TIMEOUT);
        let _ = call.await;
    }

    fn release_lease(&self, group: GroupId, epoch: LeaderEpoch) {
        let now = self.consensus.now();
        self.consensus.lock().release_lease(now, group, epoch);
    }

    /// Handles a leader's notification that it is giving up leadership of a group. Releases the
    /// lease granted to that leader, and starts an election if this node is the successor.
    pub(super) async fn handle_yield(
        &self,
        group: GroupId,
        epoch: LeaderEpoch,
        next: NodeId,
    ) -> GroupResponse {
        self.release_lease(group, epoch);
        if next == self.consensus.local_node() {
            self.elections.campaign_now(group).await;
        }
        GroupResponse::Released
    }
}
