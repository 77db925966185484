//! Leader leases, closed timestamps, election scheduling and commit index retransmission.

use super::{GroupState, MultiRaft, State};
use crate::model::agreement::votes::{VOTE_PROMISE_MS, lease_holds};
use crate::model::agreement::{Epoch, GroupMembers, MemberId};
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
        let trusts_itself = mutation::is_on(Mutation::ReadWithoutLease) && group.leading.is_some();
        trusts_itself || self.has_lease(partition, group, now)
    }

    /// Returns the most preferred leader other than this node.
    pub(in crate::region) fn next_after_own(&self, partition: PartitionId) -> Option<MemberId> {
        let state = self.lock();
        let order = state.groups[usize::from(partition.0)].order(&state.plan);
        order.into_iter().find(|member| *member != self.own)
    }

    /// Returns whether this node still leads a group after a failed leadership transfer.
    pub(in crate::region) fn has_yielded(&self, partition: PartitionId) -> bool {
        let state = self.lock();
        let leading = state.groups[usize::from(partition.0)].leading.as_ref();
        leading.is_some_and(|leading| leading.has_yielded && !leading.is_handing_over)
    }

    fn has_lease(&self, partition: PartitionId, group: &GroupState, now: Tick) -> bool {
        let Some(leading) = group.leading.as_ref().filter(|leading| !leading.has_yielded) else {
            return false;
        };
        let term = Term(leading.epoch.term);
        lease_holds(now, &group.voters, |member| {
            if member == self.own {
                return leading.own_vote_at;
            }
            let acknowledged = self.context.nodes.acknowledged_by(&member)?;
            acknowledged
                .covers(partition, term)
                .then_some(acknowledged.sent_at)
        })
    }

    /// Returns whether this node is the region's only member, for example after all others were
    /// removed.
    fn is_alone(&self) -> bool {
        self.lock().plan.members().keys().eq([&self.own])
    }

    /// Advances the closed timestamps for other regions, based on the floors that members have
    /// stored.
    fn renew_promises(&self) {
        let mut state = self.lock();
        let own_floor = state.floor.acknowledged();
        let mut promised = Vec::new();
        for (partition, group) in (0..).map(PartitionId).zip(&mut state.groups) {
            let Some(leading) = &mut group.leading else {
                continue;
            };
            let term = Term(leading.epoch.term);
            if leading.own_vote_at.is_some() {
                leading.closed.acknowledged(self.own, own_floor);
            }
            for member in group.members.nodes.keys().filter(|member| **member != self.own) {
                if let Some(acknowledged) = self.context.nodes.acknowledged_by(member)
                    && acknowledged.covers(partition, term)
                {
                    let through = acknowledged.acknowledgement.through;
                    leading.closed.acknowledged(*member, through);
                }
            }
            // The leader's local bound is applied later, when the closed timestamp is sent.
            let through = leading.closed.promise(Hlc(u64::MAX), &group.voters);
            promised.push((partition, leading.epoch, through));
        }
        drop(state);
        for (partition, epoch, through) in promised {
            self.context.groups.update(partition, |view| {
                if view.leader == Some((self.own.node, Term(epoch.term))) {
                    view.promised = through;
                }
            });
        }
    }

    /// Resends leadership to partition actors that have restarted.
    pub(in crate::region) fn lead_again(&self) {
        let restarted = (0..).map(PartitionId).take(self.groups.len());
        for partition in restarted.filter(|partition| self.context.groups.view(*partition).has_restarted) {
            self.context
                .groups
                .update(partition, |view| view.has_restarted = false);
            let leading = self.lock().groups[usize::from(partition.0)]
                .leading
                .as_ref()
                .filter(|leading| !leading.is_handing_over)
                .map(|leading| leading.epoch);
            if let (Some(epoch), Some(group)) = (leading, self.group(partition)) {
                self.resume(&group, epoch);
            }
        }
    }

    /// Returns the groups that this node has led without a lease for a while, each at most once per
    /// second. Their leadership needs confirming, because an idle leader is not notified when it is
    /// deposed.
    pub(in crate::region) fn to_confirm(&self) -> Vec<Group> {
        let now = self.now();
        // Openraft cannot respond while the disk is stalled.
        let disk_hangs = self.does_disk_hang();
        let mut state = self.lock();
        let mut doubtful = Vec::new();
        for (partition, group) in (0..).map(PartitionId).zip(&mut state.groups) {
            let has_lease = self.has_lease(partition, group, now);
            let Some(leading) = group.leading.as_mut() else {
                continue;
            };
            if has_lease || leading.is_handing_over || disk_hangs {
                leading.sure_at = now;
            } else if now.millis_since(leading.sure_at) >= VOTE_PROMISE_MS {
                leading.sure_at = now;
                doubtful.push(partition);
            }
        }
        drop(state);
        doubtful
            .into_iter()
            .filter_map(|partition| self.group(partition))
            .collect()
    }

    /// Returns the groups led by this node in which a reachable member may have missed the latest
    /// commit index.
    pub(in crate::region) fn to_tell_again(&self) -> Vec<Group> {
        let now = self.now();
        let (led, gone) = {
            let state = self.lock();
            let led = state.groups.iter().filter(|group| group.is_led());
            let led: Vec<GroupMembers> = led.map(|group| group.members.clone()).collect();
            (led, state.liveness.suspected(now))
        };
        let mut due = Vec::new();
        for members in led {
            let is_there = |member: &MemberId| members.nodes.contains_key(member) && !gone.contains(member);
            if let Some(group) = self.group(members.partition)
                && group.unheard().iter().any(is_there)
            {
                due.push(group);
            }
        }
        due
    }

    /// Returns the groups in which this follower has unapplied entries and has made no progress
    /// since the last check. Each is paired with the leader that should resend its commit index.
    pub(in crate::region) fn to_ask_again(&self) -> Vec<(PartitionId, NodeId)> {
        let all = (0..).map(PartitionId).take(self.groups.len());
        let found: Vec<(PartitionId, Option<RaftIndex>)> = all
            .map(|partition| {
                let group = self.group(partition);
                (partition, group.and_then(|group| group.applied_of_more()))
            })
            .collect();
        let mut state = self.lock();
        let mut due = Vec::new();
        for ((partition, applied), group) in found.into_iter().zip(&mut state.groups) {
            let before = std::mem::replace(&mut group.applied_of_more, applied);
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
    pub(in crate::region) fn tend(&self) -> Vec<Group> {
        if self.is_alone() {
            // A leader renews its local lease grant when it builds a heartbeat, which nothing else
            // triggers without peers.
            let _ = self.own_heartbeat();
        }
        self.renew_promises();
        let now = self.now();
        let disk = self.look_at_disk(now);
        // Voting is not allowed for one lease period after startup, and a stalled disk cannot
        // persist a vote.
        if now.millis_since(self.started) < VOTE_PROMISE_MS || disk.hangs() {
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
        let gone = liveness.suspected(now);
        let mut due = Vec::new();
        for (partition, group) in (0..).map(PartitionId).zip(groups.iter_mut()) {
            // Learners and nodes without the group's membership do not campaign.
            let may_stand = group.members.nodes.contains_key(&self.own);
            if group.leading.is_some() || !liveness.is_leaderless(now, partition, &group.voters) {
                group.candidacy.led();
                group.recovery.blocked_since = None;
                continue;
            }
            if !may_stand || !group.recovery.is_finished {
                continue;
            }
            let mut order = group.order(plan);
            // A node with an unreliable disk campaigns last, since it would give up leadership
            // again.
            order.sort_by_key(|member| disk.is_unreliable() && *member == self.own);
            let candidate = Epoch {
                term: group.term + 1,
                leader: self.own,
            };
            if group
                .candidacy
                .is_due(now, self.own, &order, |member| gone.contains(&member))
                && promises.ask(now, partition, candidate)
            {
                due.push(partition);
            }
        }
        drop(state);
        let mut candidates = Vec::new();
        for partition in due {
            match self.group(partition) {
                Some(group) => candidates.push(group),
                None => self.voted(partition, false),
            }
        }
        candidates
    }
}
