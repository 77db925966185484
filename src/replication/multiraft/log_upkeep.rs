//! Compacts Raft logs and retransmits commit indexes that followers have missed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::group::GroupRequest;
use atoll_core::model::consensus::{GroupId, GroupMembers, MemberId, RaftIndex};
use atoll_core::model::ids::PartitionId;
use atoll_runtime::supervision::Activity;
use tokio::sync::Mutex;

use crate::multiraft::client::NodeClient;
use crate::multiraft::consensus::Consensus;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::group_state::GroupState;
use crate::multiraft::running::RunningGroups;
use crate::raft::Group;

/// Timeout for a commit index request. The request is repeated after a second if still needed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Purges Raft log entries ahead of the retention policy.
#[derive(Clone)]
pub struct LogPurger(pub(super) Arc<RunningGroups>);

impl LogPurger {
    /// Requests that this node purge the log of the partition's group through `index`. Repeat the
    /// call until the entries are gone, because the group may restart or split.
    pub fn purge_through(&self, partition: PartitionId, index: RaftIndex) {
        if let Some(raft) = self.0.of(partition) {
            raft.request_purge(index);
        }
    }
}

/// Periodic maintenance of the Raft logs. All subtasks are cancel safe.
#[derive(Clone)]
pub(super) struct LogUpkeep {
    pub(super) consensus: Arc<Consensus>,
    pub(super) running: Arc<RunningGroups>,
    pub(super) client: Arc<NodeClient>,
    pub(super) partitions: Arc<GroupPartitions>,
    /// Locked while a group compacts its log, so that tasks do not pile up on a stalled disk.
    pub(super) compactions: BTreeMap<GroupId, Arc<Mutex<()>>>,
    /// Applied index of each group that had unapplied entries at the last check.
    pub(super) applied_at_last_check: BTreeMap<GroupId, RaftIndex>,
}

impl LogUpkeep {
    /// Returns the running groups, except for the empty groups that wait to receive a replica.
    fn groups_with_logs(&self) -> Vec<Group> {
        let mut groups = self.running.all();
        let state = self.consensus.lock();
        groups.retain(|raft| state.group(raft.id()).is_some_and(GroupState::has_membership));
        groups
    }

    /// Starts storing the checkpoint and purging the log of each group.
    pub(super) fn compact_logs(&mut self, activity: &Activity) {
        for raft in self.groups_with_logs() {
            let compaction = Arc::clone(self.compactions.entry(raft.id()).or_default());
            if let Ok(guard) = compaction.try_lock_owned() {
                let data_bytes = self.partitions.footprint(raft.id());
                activity.spawn(async move {
                    raft.compact_log(data_bytes).await;
                    drop(guard);
                });
            }
        }
    }

    /// Returns the groups that need their commit index resent because a reachable member may have
    /// missed it. Only includes groups that this node leads.
    pub(super) fn groups_needing_commit_resend(&self) -> Vec<Group> {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let led: Vec<GroupMembers> = state
            .groups()
            .filter(|group| group.is_active_leader())
            .map(|group| group.members.clone())
            .collect();
        let suspected = state.liveness.suspected(now);
        drop(state);
        let mut due = Vec::new();
        for members in led {
            let is_reachable =
                |member: &MemberId| members.nodes.contains_key(member) && !suspected.contains(member);
            if let Some(raft) = self.running.get(members.group)
                && raft.members_missing_commit().iter().any(is_reachable)
            {
                due.push(raft);
            }
        }
        due
    }

    /// Requests the commit index from the leader of each group in which this follower has unapplied
    /// entries and has made no progress since the last check.
    pub(super) fn request_commit_indexes(&mut self, activity: &Activity) {
        let before = std::mem::take(&mut self.applied_at_last_check);
        for raft in self.groups_with_logs() {
            let Some(applied) = raft.applied_if_behind_log() else {
                continue;
            };
            let group = raft.id();
            self.applied_at_last_check.insert(group, applied);
            let is_stalled = before.get(&group) == Some(&applied) && !raft.status().is_leader;
            if is_stalled && let Some(leader) = self.partitions.leader(group) {
                let client = Arc::clone(&self.client);
                let request = GroupRequest::ResendCommitted;
                activity.spawn(async move {
                    let _ = client
                        .call_group(leader, group.first, &request, REQUEST_TIMEOUT)
                        .await;
                });
            }
        }
    }
}
