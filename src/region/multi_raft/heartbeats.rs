//! Builds outgoing heartbeats and grants leases in response to incoming heartbeats.

use std::collections::BTreeMap;
use std::sync::Weak;

use super::{GroupState, MultiRaft};
use crate::model::agreement::REGION_GROUP;
use crate::model::hlc::Hlc;
use crate::model::ids::{NodeId, PartitionId};
use crate::model::raft::Term;
use crate::ports::store::{Durability, Family, WriteSet};
use crate::wire::heartbeat::{Acknowledgement, NodeHeartbeat};
use crate::wire::keys::meta;
use crate::wire::raft::encode_stamp;

impl MultiRaft {
    /// Builds the next heartbeat, except for its number and time. Like [`Self::heard`], this runs
    /// on the heartbeat task and must not block.
    pub(in crate::region) fn own_heartbeat(&self) -> NodeHeartbeat {
        let now = self.now();
        let is_unreliable = self.look_at_disk(now).is_unreliable();
        let through = self.context.partitions.own_through();
        let mut state = self.lock();
        let trusts = state.liveness.trusted(now);
        let unfit = is_unreliable.then(|| self.unfit(&state, now));
        let gives_up = |group: &GroupState| {
            let unfit = unfit.as_ref();
            unfit.is_some_and(|unfit| self.can_be_led_by_others(group, unfit))
        };
        // Do not renew leases without a reachable quorum. Grants from a minority are useless and
        // can be harmful: this node may have missed a membership change, and an unknown successor
        // may need the votes that those grants block, including this node's.
        let gone = state.liveness.suspected(now);
        let leads: BTreeMap<PartitionId, u64> = (0..)
            .map(PartitionId)
            .zip(&state.groups)
            .filter_map(|(partition, group)| {
                let leading = group.leading.as_ref().filter(|leading| !leading.is_yielding)?;
                let goes_on = !gives_up(group) && state.hears_majority(self.own, partition, &gone);
                goes_on.then_some((partition, leading.epoch.term))
            })
            .collect();
        // A leader also grants the lease to itself, unless it has yielded and no longer relies on
        // leases.
        let mut bound = leads.clone();
        bound.retain(|partition, _| {
            let leading = state.groups[usize::from(partition.0)].leading.as_ref();
            leading.is_some_and(|leading| !leading.has_yielded)
        });
        let excepted = state.promises.acknowledge(now, self.own, &bound);
        for partition in bound.keys().filter(|partition| !excepted.contains(partition)) {
            if let Some(leading) = &mut state.groups[usize::from(partition.0)].leading {
                leading.own_vote_at = Some(now);
            }
        }
        // Incoming voters must store every closed timestamp. Without writes, nothing else would
        // raise their floors that far.
        let to_keep = state.groups.iter().filter(|group| group.change.voters.is_some());
        let to_keep = to_keep.filter_map(|group| Some(group.leading.as_ref()?.closed.to_keep()));
        let through = through.max(to_keep.max().unwrap_or(Hlc::ZERO));
        let store = state.floor.ask(through);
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

    /// Handles a heartbeat and returns the acknowledgment, or `None` if nothing is granted to the
    /// sender.
    ///
    /// The grants bind this node immediately, before the acknowledgment is sent. Anything in it
    /// that must survive a crash is already durable.
    pub(in crate::region) fn heard(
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
            .heard(now, sender, groups, heartbeat.trusts.clone());
        let is_mutual = state.liveness.is_mutual(now, sender);
        let (mut except, mut store) = (Vec::new(), None);
        let mut through = Hlc::ZERO;
        if is_mutual {
            let is_recovered = |id: &PartitionId| {
                let group = state.groups.get(usize::from(id.0));
                group.is_some_and(|group| group.recovery.is_finished)
            };
            let (promised, recovering): (BTreeMap<_, _>, BTreeMap<_, _>) =
                leads.into_iter().partition(|(id, _)| is_recovered(id));
            except = state.promises.acknowledge(now, sender, &promised);
            except.extend(recovering.into_keys());
            store = state.floor.ask(heartbeat.through);
            through = state.floor.acknowledged();
        }
        drop(state);
        self.store_floor(store);
        self.note_given(heartbeat.through);
        // Record the leader even if this node granted no lease because it voted in a later term.
        // Until that term has a leader, requests should still go to the sender.
        for (partition, term) in &heartbeat.leads {
            self.show_leader(*partition, from, *term);
        }
        is_mutual.then(|| Acknowledgement {
            number: heartbeat.number,
            through,
            except: except.into_iter().collect(),
        })
    }

    /// Records that the region has issued timestamps up to `through`, possibly in partitions that
    /// this node does not hold. Other regions wait for the closed timestamp to pass them in every
    /// partition, including the partitions that this node leads.
    fn note_given(&self, through: Hlc) {
        let partitions = &self.context.partitions;
        let holds = |partition| self.context.groups.holds(partition);
        // A node that holds every partition observes the timestamps by applying the commits.
        if through > partitions.own_through() && !partitions.ids().all(holds) {
            // Advance the clock before publishing, so that all later timestamps are greater.
            self.context.hybrid_clock.observe(through);
            partitions.note_own_stamp(through);
            // Wake the log shippers to check for a new closed timestamp.
            partitions.announce(REGION_GROUP);
        }
    }

    fn store_floor(&self, floor: Option<Hlc>) {
        let Some(floor) = floor else { return };
        let mut set = WriteSet::new();
        set.put(
            Family::Meta,
            &meta::closed_timestamp_floor(),
            &encode_stamp(floor),
        );
        let me = Weak::clone(&self.me);
        let told = Box::new(move |result: Result<(), _>| {
            // The result is irrelevant after shutdown.
            if let Some(me) = me.upgrade() {
                me.lock().floor.record(result.is_ok().then_some(floor));
            }
        });
        self.context.committer.submit(set, Durability::Synced, told);
    }
}
