//! Builds outgoing heartbeats and grants leases in response to incoming heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_cluster::health::HealthMonitor;
use atoll_cluster::state::{FeatureLevels, NodeTable, PartitionTable};
use atoll_core::format::keys::meta;
use atoll_core::format::raft::encode_timestamp;
use atoll_core::format::{Acknowledgement, HealthSample, NodeHeartbeat};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::consensus::{GroupId, MemberId, MembershipPlan, NodeRole, Term, heartbeat_pause_ms};
use atoll_core::model::ids::NodeId;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::time::{Hlc, HybridClock};
use atoll_runtime::env::store::{Committer, Durability, Family, WriteSet};
use parking_lot::Mutex;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::disk::DiskWatch;
use crate::multiraft::group_state::GroupState;
use crate::multiraft::leaders::Leaders;

/// The members that this node could reach when it built a heartbeat.
pub(super) struct Trust {
    plan: Arc<MembershipPlan>,
    /// The unreachable members and this node.
    excluded: BTreeSet<MemberId>,
}

impl Trust {
    /// Returns the value of [`NodeHeartbeat::trusts`] in ascending order.
    pub(super) fn members(&self) -> impl Iterator<Item = MemberId> {
        let members = self.plan.members().keys().copied();
        members.filter(|member| !self.excluded.contains(member))
    }

    /// Returns the members that are trusted in only one of `self` and `previous`.
    pub(super) fn changes_since(&self, previous: &Self) -> BTreeSet<MemberId> {
        let mut changes = BTreeSet::new();
        if Arc::ptr_eq(&self.plan, &previous.plan) && self.excluded == previous.excluded {
            return changes;
        }
        let mut earlier = previous.members().peekable();
        for member in self.members() {
            while let Some(removed) = earlier.next_if(|other| *other < member) {
                changes.insert(removed);
            }
            if earlier.next_if_eq(&member).is_none() {
                changes.insert(member);
            }
        }
        changes.extend(earlier);
        changes
    }
}

/// Produces and consumes the heartbeats that cover all groups of a node.
pub(super) struct Heartbeats {
    pub(super) consensus: Arc<Consensus>,
    pub(super) leaders: Arc<Leaders>,
    pub(super) disk: Arc<DiskWatch>,
    pub(super) nodes: Arc<NodeTable>,
    pub(super) table: Arc<PartitionTable>,
    pub(super) health: Arc<HealthMonitor>,
    pub(super) hybrid_clock: Arc<HybridClock>,
    pub(super) committer: Arc<dyn Committer>,
    pub(super) levels: Arc<FeatureLevels>,
    /// This node's latest health sample.
    pub(super) sample: Mutex<Option<Arc<HealthSample>>>,
}

impl Heartbeats {
    /// Returns whether all peers can decode repeated heartbeats.
    pub(super) fn may_repeat(&self) -> bool {
        self.levels.active() >= FeatureLevel::V3
    }

    /// Returns a future that completes when a pause in the heartbeats to `node` must end early: this
    /// node's leadership has changed since the call, or `node` needs the full rate.
    pub(super) fn pause_interrupted(&self, node: NodeId) -> impl Future<Output = ()> {
        let mut leadership = self.consensus.leadership_changed.subscribe();
        let mut members = self.consensus.members_changed.subscribe();
        async move {
            loop {
                tokio::select! {
                    biased;
                    () = leadership.changed() => return,
                    () = members.changed() => {}
                }
                if self.consensus.lock().pace(node).pause_ms == 0 {
                    return;
                }
            }
        }
    }

    /// Builds the next heartbeat, except for its number, time and trusted members. Like
    /// [`Self::on_heartbeat`], this runs on the heartbeat task and must not block.
    pub(super) fn build_heartbeat(&self) -> (NodeHeartbeat, Trust) {
        let now = self.consensus.now();
        let is_unreliable = self.disk.check(now).is_unreliable();
        let through = self.table.max_local_timestamp();
        let mut state = self.consensus.lock();
        let unhealthy = is_unreliable.then(|| state.unhealthy_members(now, &self.health));
        let should_relinquish = |group: &GroupState| {
            let unhealthy = unhealthy.as_ref();
            unhealthy.is_some_and(|unhealthy| self.can_be_led_by_others(group, unhealthy))
        };
        // Do not renew leases without a reachable quorum. Grants from a minority are useless and
        // can be harmful, because each grant blocks its member from voting, including this node. If
        // this node has missed a membership change, an unknown successor may need those votes.
        let suspected = state.liveness.suspected(now);
        let leads: BTreeMap<GroupId, u64> = state
            .groups()
            .filter_map(|group| {
                let leading = group.leading.as_ref().filter(|leading| !leading.is_yielding)?;
                let should_renew = !should_relinquish(group) && state.has_reachable_quorum(group, &suspected);
                should_renew.then_some((group.id(), leading.epoch.term))
            })
            .collect();
        // A leader also grants the lease to itself, unless it has yielded and no longer relies on
        // leases.
        let mut bound = leads.clone();
        bound.retain(|group, _| !state.group(*group).is_some_and(GroupState::has_yielded));
        let excepted = state
            .voter_leases
            .acknowledge(now, self.consensus.local_id, &bound);
        for group in bound.keys().filter(|group| !excepted.contains(group)) {
            if let Some(leading) = state.group_mut(*group).and_then(|group| group.leading.as_mut()) {
                leading.local_grant_at = Some(now);
            }
        }
        // Incoming voters must store every closed timestamp. Without writes, nothing else would
        // raise their floors that far.
        let required_floors = state
            .groups()
            .filter(|group| group.change.voters.is_some())
            .filter_map(|group| Some(group.leading.as_ref()?.closed.required_floor()));
        let through = through.max(required_floors.max().unwrap_or(Hlc::ZERO));
        let store = state.floor.request(through);
        let level = state.plan.layout().level();
        let mut trust = Trust {
            plan: Arc::clone(&state.plan),
            excluded: suspected,
        };
        trust.excluded.insert(self.consensus.local_id);
        drop(state);
        self.store_floor(store);
        let heartbeat = NodeHeartbeat {
            through,
            leads: leads
                .into_iter()
                .map(|(group, term)| (group, Term(term)))
                .collect(),
            level,
            ..NodeHeartbeat::default()
        };
        (heartbeat, trust)
    }

    /// Publishes the leaders of stopped groups again, if their next heartbeats are not due soon.
    pub(super) fn republish_leaders(&self) {
        if !std::mem::take(&mut self.consensus.lock().has_cleared_leaders) {
            return;
        }
        let now = self.consensus.now();
        for member in self.consensus.members() {
            if self.nodes.incarnation(&member.node) == Some(member.incarnation)
                && let Some(heartbeat) = self.nodes.heartbeat_before_pause(&member.node, now)
            {
                self.publish_leaders(member.node, &heartbeat);
            }
        }
    }

    fn publish_leaders(&self, from: NodeId, heartbeat: &NodeHeartbeat) {
        for (group, term) in &heartbeat.leads {
            self.leaders.publish_leader(*group, from, *term);
        }
    }

    /// Renews this node's own lease grants, which normally happens when it builds a heartbeat. It
    /// may build too few if heartbeats can pause, or if all other members, if any, are leaving.
    pub(super) fn renew_local_grants(&self) {
        let local_id = self.consensus.local_id;
        let plan = Arc::clone(&self.consensus.lock().plan);
        let staying = plan
            .members()
            .iter()
            .filter(|(_, role)| **role != NodeRole::Leaving);
        if heartbeat_pause_ms(plan.members().len()) > 0 || staying.map(|(member, _)| member).eq([&local_id]) {
            let _ = self.build_heartbeat();
        }
    }

    /// Returns whether the group has a healthy quorum without this node. If not, no other node
    /// could take over, and giving up leadership would only disable lease-based reads.
    fn can_be_led_by_others(&self, group: &GroupState, unhealthy: &BTreeSet<MemberId>) -> bool {
        group
            .voters
            .can_spare(self.consensus.local_id, |voter| !unhealthy.contains(&voter))
    }

    /// Handles a heartbeat and returns the acknowledgment, which grants leader leases to the
    /// sender. Returns `None` if nothing is granted.
    ///
    /// The leases restrict this node's votes immediately, even before the acknowledgment is sent.
    /// Any acknowledged state that must survive a crash is already durable.
    pub(super) fn on_heartbeat(
        &self,
        from: NodeId,
        heartbeat: &NodeHeartbeat,
        trusts: &Arc<BTreeSet<MemberId>>,
        pause_ms: u64,
    ) -> Option<Acknowledgement> {
        let now = self.consensus.now();
        let leads: BTreeMap<GroupId, u64> = heartbeat
            .leads
            .iter()
            .map(|(group, term)| (*group, term.0))
            .collect();
        let mut state = self.consensus.lock();
        let sender = state.member(from)?;
        if self.nodes.incarnation(&from) != Some(sender.incarnation) {
            return None;
        }
        // Only members may raise the level, because a split is irreversible. A node with an
        // outdated membership first catches up through the region group.
        self.consensus.request_level(&mut state, heartbeat.level);
        let groups = leads
            .keys()
            .flat_map(|group| state.covered_by(now, *group))
            .collect();
        state
            .liveness
            .on_repeated_heartbeat(now, sender, groups, trusts, pause_ms);
        let is_mutual = state.liveness.is_mutually_reachable(now, sender);
        let mut except = Vec::new();
        let mut store = None;
        let mut through = Hlc::ZERO;
        if is_mutual {
            // Groups of another split level are excluded too.
            let (grantable, excluded): (BTreeMap<_, _>, BTreeMap<_, _>) =
                leads.into_iter().partition(|(id, _)| state.is_recovered(*id));
            except = state.voter_leases.acknowledge(now, sender, &grantable);
            except.extend(excluded.into_keys());
            store = state.floor.request(heartbeat.through);
            through = state.floor.acknowledged();
        }
        drop(state);
        self.store_floor(store);
        self.observe_issued_timestamp(heartbeat.through);
        // Record the leader even if this node granted no lease because it voted in a later term.
        // Until that term has a leader, requests should still go to the sender.
        self.publish_leaders(from, heartbeat);
        is_mutual.then(|| Acknowledgement {
            number: heartbeat.number,
            through,
            except: except.into_iter().collect(),
        })
    }

    /// Records that the region has issued timestamps up to `through`, possibly in partitions that
    /// this node does not hold or applies late. This node must still advance its closed timestamps
    /// that far, because other regions wait for the closed timestamp of every partition to pass the
    /// issued timestamps.
    fn observe_issued_timestamp(&self, through: Hlc) {
        let partitions = &self.table;
        if through > partitions.max_local_timestamp() {
            // Advance the clock before publishing, so that all later timestamps are greater.
            self.hybrid_clock.observe(through);
            partitions.record_local_timestamp(through);
            // Wake the log shippers to check for a new closed timestamp.
            partitions.notify_subscribers(SYSTEM_PARTITION);
        }
    }

    fn store_floor(&self, floor: Option<Hlc>) {
        let Some(floor) = floor else { return };
        let mut set = WriteSet::new();
        set.mark_admitted();
        set.put(
            Family::Meta,
            &meta::closed_timestamp_floor(),
            &encode_timestamp(floor),
        );
        let consensus = Arc::downgrade(&self.consensus);
        let callback = Box::new(move |result: Result<(), _>| {
            // The result is irrelevant after shutdown.
            if let Some(consensus) = consensus.upgrade() {
                consensus.lock().floor.record(result.is_ok().then_some(floor));
            }
        });
        self.committer.submit(set, Durability::Synced, callback);
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::model::consensus::{Layout, ReplicationFactor, SplitLevel};
    use atoll_core::model::ids::PartitionCount;
    use atoll_core::model::samples::member;

    use super::*;

    fn subset(mask: u8) -> impl Iterator<Item = MemberId> {
        let numbers = (0..3_u8).filter(move |number| mask & (1_u8 << *number) != 0);
        numbers.map(|number| member(&format!("n{number}")))
    }

    #[test]
    fn trust_changes_reproduce_the_full_list() {
        let mut trusts = Vec::new();
        for members in 1..8 {
            let plan = Arc::new(MembershipPlan::new(
                Layout::new(PartitionCount::new(4).unwrap(), SplitLevel(0)),
                ReplicationFactor::for_region(None, 3).unwrap(),
                subset(members).map(|id| (id, NodeRole::Active)).collect(),
                &BTreeMap::new(),
            ));
            trusts.extend((0..8).map(|excluded| Trust {
                plan: Arc::clone(&plan),
                excluded: subset(excluded).collect(),
            }));
        }
        for previous in &trusts {
            let listed: BTreeSet<MemberId> = previous.members().collect();
            for current in &trusts {
                let updated = &listed ^ &current.changes_since(previous);
                assert!(current.members().eq(updated));
            }
        }
    }
}
