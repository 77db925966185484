//! Leader leases, closed timestamps, election scheduling and commit index retransmission.

use super::{GroupState, MultiRaft, State};
use crate::model::consensus::votes::{VOTER_LEASE_MS, lease_holds};
use crate::model::consensus::{Epoch, GroupMembers, MemberId};
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::mutation::{self, Mutation};
use crate::model::raft::{RaftIndex, Term};
use crate::model::tick::Tick;
use crate::raft::Group;

impl MultiRaft {
    /// Returns whether this node holds the leader lease, which guarantees that no other leader has
    /// been elected.
    #[must_use]
    pub fn holds_lease(&self, partition: PartitionId) -> bool {
        let now = self.now();
        let state = self.lock();
        let group = &state.groups[usize::from(partition.0)];
        let skips_lease_check = mutation::is_on(Mutation::ReadWithoutLease) && group.leading.is_some();
        skips_lease_check || self.has_lease(partition, group, now)
    }

    /// Returns the first voter in the group's leadership preference order, excluding this node.
    pub(in crate::region) fn preferred_successor(&self, partition: PartitionId) -> Option<MemberId> {
        let state = self.lock();
        let order = state.groups[usize::from(partition.0)].order(&state.plan);
        order.into_iter().find(|member| *member != self.local_id)
    }

    /// Returns whether this node still leads a group after a failed leadership transfer.
    pub(in crate::region) fn has_yielded(&self, partition: PartitionId) -> bool {
        let state = self.lock();
        let leading = state.groups[usize::from(partition.0)].leading.as_ref();
        leading.is_some_and(|leading| leading.has_yielded && !leading.is_transferring)
    }

    fn has_lease(&self, partition: PartitionId, group: &GroupState, now: Tick) -> bool {
        let Some(leading) = group.leading.as_ref().filter(|leading| !leading.has_yielded) else {
            return false;
        };
        let term = Term(leading.epoch.term);
        lease_holds(now, &group.voters, |member| {
            if member == self.local_id {
                return leading.local_grant_at;
            }
            let acknowledged = self.context.nodes.acknowledged_by(&member)?;
            acknowledged
                .covers(partition, term)
                .then_some(acknowledged.sent_at)
        })
    }

    /// Returns whether this node is the region's only member, for example after all others were
    /// removed.
    fn is_only_member(&self) -> bool {
        self.lock().plan.members().keys().eq([&self.local_id])
    }

    /// Advances the closed timestamp of each group that this node leads, based on the timestamp
    /// floors that the group's members have stored. The closed timestamps are later sent to other
    /// regions.
    fn advance_closed_timestamps(&self) {
        let mut state = self.lock();
        let local_floor = state.floor.acknowledged();
        let mut closed = Vec::new();
        for (partition, group) in (0..).map(PartitionId).zip(&mut state.groups) {
            let Some(leading) = &mut group.leading else {
                continue;
            };
            let term = Term(leading.epoch.term);
            if leading.local_grant_at.is_some() {
                leading.closed.acknowledged(self.local_id, local_floor);
            }
            for member in group
                .members
                .nodes
                .keys()
                .filter(|member| **member != self.local_id)
            {
                if let Some(acknowledged) = self.context.nodes.acknowledged_by(member)
                    && acknowledged.covers(partition, term)
                {
                    let through = acknowledged.acknowledgement.through;
                    leading.closed.acknowledged(*member, through);
                }
            }
            // The leader's local bound is applied later, when the closed timestamp is sent.
            let through = leading.closed.advance(Hlc(u64::MAX), &group.voters);
            closed.push((partition, leading.epoch, through));
        }
        drop(state);
        for (partition, epoch, through) in closed {
            self.context.groups.update(partition, |view| {
                if view.leader == Some((self.local_id.node, Term(epoch.term))) {
                    view.closed_timestamp = through;
                }
            });
        }
    }

    /// Notifies each restarted partition actor if this node is still the partition's leader.
    pub(in crate::region) fn resume_restarted_partitions(&self) {
        let restarted = (0..).map(PartitionId).take(self.groups.len());
        for partition in restarted.filter(|partition| self.context.groups.view(*partition).has_restarted) {
            self.context
                .groups
                .update(partition, |view| view.has_restarted = false);
            let leading = self.lock().groups[usize::from(partition.0)]
                .leading
                .as_ref()
                .filter(|leading| !leading.is_transferring)
                .map(|leading| leading.epoch);
            if let (Some(epoch), Some(group)) = (leading, self.group(partition)) {
                self.resume(&group, epoch);
            }
        }
    }

    /// Returns the groups whose leadership this node must confirm because it has had no lease for a
    /// while. Each group is returned at most once per second. The check is needed because an idle
    /// leader is not notified when it is deposed.
    pub(in crate::region) fn groups_to_confirm(&self) -> Vec<Group> {
        let now = self.now();
        // Openraft cannot respond while the disk is stalled.
        let is_disk_stalled = self.is_disk_stalled();
        let mut state = self.lock();
        let mut unconfirmed = Vec::new();
        for (partition, group) in (0..).map(PartitionId).zip(&mut state.groups) {
            let has_lease = self.has_lease(partition, group, now);
            let Some(leading) = group.leading.as_mut() else {
                continue;
            };
            if has_lease || leading.is_transferring || is_disk_stalled {
                leading.confirmed_at = now;
            } else if now.millis_since(leading.confirmed_at) >= VOTER_LEASE_MS {
                leading.confirmed_at = now;
                unconfirmed.push(partition);
            }
        }
        drop(state);
        unconfirmed
            .into_iter()
            .filter_map(|partition| self.group(partition))
            .collect()
    }

    /// Returns the groups that need their commit index resent because a reachable member may have
    /// missed it. Only includes groups that this node leads.
    pub(in crate::region) fn groups_needing_commit_resend(&self) -> Vec<Group> {
        let now = self.now();
        let (led, suspected) = {
            let state = self.lock();
            let led = state.groups.iter().filter(|group| group.is_active_leader());
            let led: Vec<GroupMembers> = led.map(|group| group.members.clone()).collect();
            (led, state.liveness.suspected(now))
        };
        let mut due = Vec::new();
        for members in led {
            let is_reachable =
                |member: &MemberId| members.nodes.contains_key(member) && !suspected.contains(member);
            if let Some(group) = self.group(members.partition)
                && group.members_missing_commit().iter().any(is_reachable)
            {
                due.push(group);
            }
        }
        due
    }

    /// Returns the groups in which this follower has unapplied entries and has made no progress
    /// since the last check. Each is paired with the leader that should resend its commit index.
    pub(in crate::region) fn stalled_follower_groups(&self) -> Vec<(PartitionId, NodeId)> {
        let all = (0..).map(PartitionId).take(self.groups.len());
        let found: Vec<(PartitionId, Option<RaftIndex>)> = all
            .map(|partition| {
                let group = self.group(partition);
                (partition, group.and_then(|group| group.applied_if_behind_log()))
            })
            .collect();
        let mut state = self.lock();
        let mut due = Vec::new();
        for ((partition, applied), group) in found.into_iter().zip(&mut state.groups) {
            let before = std::mem::replace(&mut group.applied_at_last_check, applied);
            if applied.is_some() && applied == before && group.leading.is_none() {
                due.push(partition);
            }
        }
        drop(state);
        let leader = |partition: PartitionId| Some((partition, self.context.groups.leader(partition)?));
        due.into_iter().filter_map(leader).collect()
    }

    /// Advances closed timestamps and returns the groups in which to start an election. Called ten
    /// times per second.
    pub(in crate::region) fn tick(&self) -> Vec<Group> {
        if self.is_only_member() {
            // A leader renews its own lease grant when it builds a heartbeat. Without peers no
            // heartbeats are sent, so build one here.
            let _ = self.build_heartbeat();
        }
        self.advance_closed_timestamps();
        let now = self.now();
        let disk = self.check_disk(now);
        // Voting is not allowed for one lease period after startup, and a stalled disk cannot
        // persist a vote.
        if now.millis_since(self.started) < VOTER_LEASE_MS || disk.is_stalled() {
            return Vec::new();
        }
        let mut state = self.lock();
        let State {
            plan,
            promises,
            liveness,
            groups,
            ..
        } = &mut *state;
        let suspected = liveness.suspected(now);
        let mut due = Vec::new();
        for (partition, group) in (0..).map(PartitionId).zip(groups.iter_mut()) {
            // Learners and nodes without the group's membership do not campaign.
            let may_campaign = group.members.nodes.contains_key(&self.local_id);
            if group.leading.is_some() || !liveness.is_leaderless(now, partition, &group.voters) {
                group.candidacy.on_leader_elected();
                group.recovery.blocked_since = None;
                continue;
            }
            if !may_campaign || !group.recovery.is_finished {
                continue;
            }
            let mut order = group.order(plan);
            // A node with an unreliable disk campaigns last, since it would give up leadership
            // again.
            order.sort_by_key(|member| disk.is_unreliable() && *member == self.local_id);
            let candidate = Epoch {
                term: group.term + 1,
                leader: self.local_id,
            };
            if group
                .candidacy
                .is_due(now, self.local_id, &order, |member| suspected.contains(&member))
                && promises.try_start_vote(now, partition, candidate)
            {
                due.push(partition);
            }
        }
        drop(state);
        let mut candidates = Vec::new();
        for partition in due {
            match self.group(partition) {
                Some(group) => candidates.push(group),
                None => self.on_vote_finished(partition, false),
            }
        }
        candidates
    }
}
