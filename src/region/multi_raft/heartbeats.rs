//! Heartbeats: what this node says of itself, and what it promises to those that it hears.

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
    /// What the next heartbeat to any node says, beside its number and the time. Called by the task that keeps this node alive to
    /// others, as [`Self::heard`] is: must not block.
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
        // Without a majority promises give it no lease, and do harm: it may have missed a change of members, and a successor that it does
        // not know may need the votes that it binds, its own too.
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
        // A leader is bound by its own word, too, unless it relies on nobody's any more.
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
        // Who is to vote must have stored all that was promised. Where nothing is written, nobody would ask for that much otherwise.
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

    /// A heartbeat has come: what is promised to its sender. That counts from now on, before it is sent: whatever of it must survive a
    /// crash is durable already. A heartbeat of which nothing is promised is not acknowledged.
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
        // Also where this node promises nothing, since it has voted in a later term: as long as nobody was elected in that, this is
        // the one to ask.
        for (partition, term) in &heartbeat.leads {
            self.show_leader(*partition, from, *term);
        }
        is_mutual.then(|| Acknowledgement {
            number: heartbeat.number,
            through,
            except: except.into_iter().collect(),
        })
    }

    /// The region has given out stamps up to this one, maybe in partitions that this node does not hold. Other regions wait for a promise
    /// beyond them in all partitions, also in those that this node leads.
    fn note_given(&self, through: Hlc) {
        let partitions = &self.context.partitions;
        let holds = |partition| self.context.groups.holds(partition);
        // What it holds it applies itself.
        if through > partitions.own_through() && !partitions.ids().all(holds) {
            // Before it is shown: what takes a stamp after that gets a greater one.
            self.context.hybrid_clock.observe(through);
            partitions.note_own_stamp(through);
            // Shippers look whether there is something to promise.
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
            // Dropped with the node: nobody needs to know then.
            if let Some(me) = me.upgrade() {
                me.lock().floor.record(result.is_ok().then_some(floor));
            }
        });
        self.context.committer.submit(set, Durability::Synced, told);
    }
}
