//! Builds outgoing heartbeats and grants leases in response to incoming heartbeats.

use std::collections::BTreeMap;
use std::sync::Weak;

use super::{GroupState, MultiRaft};
use crate::model::consensus::REGION_GROUP;
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::Term;
use crate::ports::store::{Durability, Family, WriteSet};
use crate::wire::heartbeat::{Acknowledgement, NodeHeartbeat};
use crate::wire::keys::meta;
use crate::wire::raft::encode_timestamp;

impl MultiRaft {
    /// Builds the next heartbeat, except for its number and time. Like [`Self::on_heartbeat`], this
    /// runs on the heartbeat task and must not block.
    pub(in crate::region) fn build_heartbeat(&self) -> NodeHeartbeat {
        let now = self.now();
        let is_unreliable = self.check_disk(now).is_unreliable();
        let through = self.context.partitions.max_local_timestamp();
        let mut state = self.lock();
        let trusts = state.liveness.trusted(now);
        let unhealthy = is_unreliable.then(|| self.unhealthy_members(&state, now));
        let should_relinquish = |group: &GroupState| {
            let unhealthy = unhealthy.as_ref();
            unhealthy.is_some_and(|unhealthy| self.can_be_led_by_others(group, unhealthy))
        };
        // Do not renew leases without a reachable quorum. Grants from a minority are useless and
        // can be harmful, because each grant blocks its member from voting, including this node. If
        // this node has missed a membership change, an unknown successor may need those votes.
        let suspected = state.liveness.suspected(now);
        let leads: BTreeMap<PartitionId, u64> = (0..)
            .map(PartitionId)
            .zip(&state.groups)
            .filter_map(|(partition, group)| {
                let leading = group.leading.as_ref().filter(|leading| !leading.is_yielding)?;
                let should_renew = !should_relinquish(group)
                    && state.has_reachable_quorum(self.local_id, partition, &suspected);
                should_renew.then_some((partition, leading.epoch.term))
            })
            .collect();
        // A leader also grants the lease to itself, unless it has yielded and no longer relies on
        // leases.
        let mut bound = leads.clone();
        bound.retain(|partition, _| {
            let leading = state.groups[usize::from(partition.0)].leading.as_ref();
            leading.is_some_and(|leading| !leading.has_yielded)
        });
        let excepted = state.promises.acknowledge(now, self.local_id, &bound);
        for partition in bound.keys().filter(|partition| !excepted.contains(partition)) {
            if let Some(leading) = &mut state.groups[usize::from(partition.0)].leading {
                leading.local_grant_at = Some(now);
            }
        }
        // Incoming voters must store every closed timestamp. Without writes, nothing else would
        // raise their floors that far.
        let required_floors = state.groups.iter().filter(|group| group.change.voters.is_some());
        let required_floors =
            required_floors.filter_map(|group| Some(group.leading.as_ref()?.closed.required_floor()));
        let through = through.max(required_floors.max().unwrap_or(Hlc::ZERO));
        let store = state.floor.request(through);
        drop(state);
        self.store_floor(store);
        NodeHeartbeat {
            through,
            leads: leads
                .into_iter()
                .map(|(partition, term)| (partition, Term(term)))
                .collect(),
            trusts,
            ..NodeHeartbeat::default()
        }
    }

    /// Handles a heartbeat and returns the acknowledgment, which grants leader leases to the
    /// sender. Returns `None` if nothing is granted.
    ///
    /// The leases restrict this node's votes immediately, even before the acknowledgment is sent.
    /// Any acknowledged state that must survive a crash is already durable.
    pub(in crate::region) fn on_heartbeat(
        &self,
        from: NodeId,
        heartbeat: &NodeHeartbeat,
    ) -> Option<Acknowledgement> {
        let now = self.now();
        let leads: BTreeMap<PartitionId, u64> = heartbeat
            .leads
            .iter()
            .map(|(partition, term)| (*partition, term.0))
            .collect();
        let mut state = self.lock();
        let sender = state.member(from)?;
        if self.context.nodes.incarnation(&from) != Some(sender.incarnation) {
            return None;
        }
        let groups = leads.keys().copied().collect();
        state
            .liveness
            .on_heartbeat(now, sender, groups, heartbeat.trusts.clone());
        let is_mutual = state.liveness.is_mutually_reachable(now, sender);
        let (mut except, mut store) = (Vec::new(), None);
        let mut through = Hlc::ZERO;
        if is_mutual {
            let is_recovered = |id: &PartitionId| {
                let group = state.groups.get(usize::from(id.0));
                group.is_some_and(|group| group.recovery.is_finished)
            };
            let (grantable, recovering): (BTreeMap<_, _>, BTreeMap<_, _>) =
                leads.into_iter().partition(|(id, _)| is_recovered(id));
            except = state.promises.acknowledge(now, sender, &grantable);
            except.extend(recovering.into_keys());
            store = state.floor.request(heartbeat.through);
            through = state.floor.acknowledged();
        }
        drop(state);
        self.store_floor(store);
        self.observe_issued_timestamp(heartbeat.through);
        // Record the leader even if this node granted no lease because it voted in a later term.
        // Until that term has a leader, requests should still go to the sender.
        for (partition, term) in &heartbeat.leads {
            self.publish_leader(*partition, from, *term);
        }
        is_mutual.then(|| Acknowledgement {
            number: heartbeat.number,
            through,
            except: except.into_iter().collect(),
        })
    }

    /// Records that the region has issued timestamps up to `through`, possibly in partitions that
    /// this node does not hold. This node must still advance its closed timestamps that far,
    /// because other regions wait for the closed timestamp of every partition to pass the issued
    /// timestamps.
    fn observe_issued_timestamp(&self, through: Hlc) {
        let partitions = &self.context.partitions;
        let holds = |partition| self.context.groups.holds(partition);
        // A node that holds every partition observes the timestamps by applying the commits.
        if through > partitions.max_local_timestamp() && !partitions.ids().all(holds) {
            // Advance the clock before publishing, so that all later timestamps are greater.
            self.context.hybrid_clock.observe(through);
            partitions.record_local_timestamp(through);
            // Wake the log shippers to check for a new closed timestamp.
            partitions.notify_subscribers(REGION_GROUP);
        }
    }

    fn store_floor(&self, floor: Option<Hlc>) {
        let Some(floor) = floor else { return };
        let mut set = WriteSet::new();
        set.put(
            Family::Meta,
            &meta::closed_timestamp_floor(),
            &encode_timestamp(floor),
        );
        let me = Weak::clone(&self.me);
        let callback = Box::new(move |result: Result<(), _>| {
            // The result is irrelevant after shutdown.
            if let Some(me) = me.upgrade() {
                me.lock().floor.record(result.is_ok().then_some(floor));
            }
        });
        self.context
            .database
            .committer
            .submit(set, Durability::Synced, callback);
    }
}
