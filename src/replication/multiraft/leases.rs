//! Derives leader leases and closed timestamps from acknowledged heartbeats.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use atoll_cluster::state::{GroupLiveness, NodeTable, SuspectedFailures};
use atoll_core::inject_bug;
use atoll_core::model::consensus::{GroupId, Term};
use atoll_core::model::ids::{NodeId, PartitionId};
use atoll_core::model::time::{Hlc, Tick};
use atoll_runtime::wait::Subscription;

use crate::multiraft::consensus::Consensus;
use crate::multiraft::group_partitions::GroupPartitions;
use crate::multiraft::group_state::GroupState;

/// Evaluates the acknowledgments for the groups that this node leads.
pub(super) struct Leases {
    pub(super) consensus: Arc<Consensus>,
    pub(super) partitions: Arc<GroupPartitions>,
    pub(super) nodes: Arc<NodeTable>,
}

impl Leases {
    /// Returns whether this node holds the leader lease, which guarantees that no other leader has
    /// been elected.
    pub(super) fn holds_lease(&self, partition: PartitionId) -> bool {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let group_state = state.group_of(partition);
        inject_bug!(
            ReadWithoutLease,
            if group_state.leading.is_some() {
                return true;
            }
        );
        self.has_lease(group_state, now)
    }

    /// Subscribes to the grants of other nodes, which can restore an expired lease.
    pub(super) fn subscribe_to_grants(&self) -> Subscription {
        self.nodes.subscribe_acknowledgements()
    }

    /// Like [`Self::holds_lease`], but returns `false` if the group has been split.
    pub(super) fn holds_group_lease(&self, group: GroupId) -> bool {
        self.holds_lease(group.first) && self.consensus.lock().group(group).is_some()
    }

    /// Checks the lease for a caller that already holds the consensus lock.
    pub(super) fn has_lease(&self, group: &GroupState, now: Tick) -> bool {
        group.has_lease(now, |member, term| {
            let acknowledged = self.nodes.acknowledged_by(&member)?;
            acknowledged
                .covers(group.id(), term)
                .then_some(acknowledged.sent_at)
        })
    }

    /// Advances the closed timestamp of each group that this node leads, based on the timestamp
    /// floors that the group's members have stored. The closed timestamps are later sent to other
    /// regions.
    pub(super) fn advance_closed_timestamps(&self) {
        let local_id = self.consensus.local_id;
        let mut state = self.consensus.lock();
        let local_floor = state.floor.acknowledged();
        for group_state in state.groups_mut() {
            let group = group_state.id();
            let Some(leading) = &mut group_state.leading else {
                continue;
            };
            let term = Term(leading.epoch.term);
            if leading.local_grant_at.is_some() {
                leading.closed.acknowledged(local_id, local_floor);
            }
            let members = group_state.members.nodes.keys();
            for member in members.filter(|member| **member != local_id) {
                if let Some(acknowledged) = self.nodes.acknowledged_by(member)
                    && acknowledged.covers(group, term)
                {
                    let through = acknowledged.acknowledgement.through;
                    leading.closed.acknowledged(*member, through);
                }
            }
            // The leader's local bound is applied later, when the closed timestamp is sent.
            let through = leading.closed.advance(Hlc(u64::MAX), &group_state.voters);
            // Publish under the lock, so that the group cannot split in between.
            self.partitions.update_views(group, |view| {
                if view.leader == Some((local_id.node, term)) {
                    view.closed_timestamp = through;
                }
            });
        }
    }

    /// Returns the round-trip time to a quorum of the region's nodes.
    pub(super) fn quorum_round_trip_ms(&self, now: Tick) -> u64 {
        self.nodes.quorum_round_trip_ms(now)
    }

    fn quorums_needing(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<PartitionId> {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let mut excluded = state.liveness.suspected(now);
        excluded.extend(nodes.iter().filter_map(|node| state.member(*node)));
        let groups = state
            .groups()
            .filter(|group| !state.has_reachable_quorum(group, &excluded));
        groups.flat_map(|group| group.id().partitions()).collect()
    }

    /// Returns the unreachable nodes and the partitions that have no quorum without them.
    fn reachability(&self) -> SuspectedFailures {
        let now = self.consensus.now();
        let state = self.consensus.lock();
        let suspected = state.liveness.suspected(now);
        let missing = state
            .groups()
            .filter(|group| !state.has_reachable_quorum(group, &suspected));
        SuspectedFailures {
            without_quorum: missing.flat_map(|group| group.id().partitions()).collect(),
            suspected: suspected.iter().map(|member| member.node).collect(),
        }
    }
}

/// Uses `Weak` to avoid a cycle, because `Leases` refers to the group table that stores this value.
pub(super) struct WeakLeases(pub(super) Weak<Leases>);

impl GroupLiveness for WeakLeases {
    fn holds_lease(&self, partition: PartitionId) -> bool {
        self.0
            .upgrade()
            .is_some_and(|leases| leases.holds_lease(partition))
    }

    fn partitions_needing(&self, nodes: &BTreeSet<NodeId>) -> BTreeSet<PartitionId> {
        self.0
            .upgrade()
            .map(|leases| leases.quorums_needing(nodes))
            .unwrap_or_default()
    }

    fn suspected_failures(&self) -> SuspectedFailures {
        self.0
            .upgrade()
            .map(|leases| leases.reachability())
            .unwrap_or_default()
    }
}
