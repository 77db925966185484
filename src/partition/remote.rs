//! What a partition does with commits of other replicas before they are in an entry: checks, holding, refusals, and what is missing.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::context::breaches::Breach;
use crate::model::change::EncodedCommit;
use crate::model::hlc::{WallTime, check_time};
use crate::model::ids::RegionId;
use crate::model::limits;
use crate::model::mutation::{self, Mutation};
use crate::model::partition::{CommitRefusal, PartitionState};
use crate::model::replication::inbox::{Missing, Offered};
use crate::model::tick::Tick;
use crate::model::vector::{Dot, VersionVector};
use crate::partition::engine::PartitionEngine;
use crate::partition::message::Origin;
use crate::partition::recovery::Trouble;
use crate::wire::messages::RewindReason;

impl PartitionEngine {
    /// Whether this node decides what becomes of the partition.
    pub(super) fn is_in_charge(&self) -> bool {
        self.is_filled && self.replication.is_in_charge(self.is_whole)
    }

    /// Takes commits in, in log order. The first one that cannot be taken ends it: those behind it would not fit.
    pub(super) fn offer(&mut self, origin: &Origin, commits: Vec<EncodedCommit>, now: WallTime, tick: Tick) {
        if let Some(receipts) = &origin.receipts {
            self.lanes.insert(origin.region, Arc::clone(receipts));
        }
        // Links look before they offer; leadership may be lost between.
        if !self.is_in_charge() {
            let detail = format!("this node does not lead partition {}", self.partition);
            return self.put_off(origin, RewindReason::NotLeader, &detail);
        }
        let last = |offered: &EncodedCommit| Dot {
            replica: offered.commit.origin,
            seq: offered.commit.last_seq(),
        };
        let arrived = mutation::is_on(Mutation::AcknowledgeOnArrival)
            .then(|| commits.iter().map(last).collect::<VersionVector>());
        let mut has_duplicate = false;
        for offered in commits {
            match self.hold(offered, origin.region, now, tick) {
                Ok(held) => has_duplicate |= held == Offered::Duplicate,
                Err((reason, detail)) => return self.put_off(origin, reason, &detail),
            }
        }
        if let Some(receipts) = &origin.receipts {
            let applied = has_duplicate.then(|| self.state.vector.clone());
            for vector in applied.into_iter().chain(arrived) {
                receipts.applied(self.partition, vector);
            }
        }
        self.show_held();
    }

    /// Holds a commit until its turn. Before that it checks what a peer could have got wrong.
    fn hold(
        &mut self,
        offered: EncodedCommit,
        source: RegionId,
        now: WallTime,
        tick: Tick,
    ) -> Result<Offered, (RewindReason, String)> {
        match &self.trouble {
            Some(Trouble::Stopped(why)) => return Err((RewindReason::Poison, why.clone())),
            Some(Trouble::Store { why, .. }) => return Err((RewindReason::Storage, why.clone())),
            Some(Trouble::Installing) => {
                let why = "the partition's rows are being installed".to_owned();
                return Err((RewindReason::Storage, why));
            }
            None => {}
        }
        let poison = |refusal: CommitRefusal| (RewindReason::Poison, refusal.to_string());
        if let Err(drift) = check_time(now, offered.commit.latest_moment()) {
            self.context.breaches.note(Breach::FarFuture, &source, &drift);
            return Err((RewindReason::Clock, drift.to_string()));
        }
        let (own, count) = (self.replica(), self.context.identity.partitions);
        let checked = self.state.check_remote(own, count, &offered.commit);
        checked.map_err(poison)?;
        let held = self.inbox.offer(&self.state.vector, offered, source, tick);
        match held.map_err(poison)? {
            Offered::Full => {
                let detail = format!("{} commits are waiting for their dependencies", self.inbox.len());
                Err((RewindReason::Full, detail))
            }
            held => Ok(held),
        }
    }

    /// Tells who sent a commit that it was not taken.
    fn put_off(&self, origin: &Origin, reason: RewindReason, detail: &str) {
        let (region, partition) = (self.context.identity.region, self.partition);
        match &origin.receipts {
            Some(receipts) => {
                receipts.rewind(partition, self.state.vector.clone(), reason, detail.to_owned());
            }
            None => tracing::warn!(%region, %partition, ?reason, %detail, "rejected a fetched commit"),
        }
    }

    /// What was taken from the inbox is gone: those who have sent it must send it again.
    pub(super) fn rewind(&self, sources: &BTreeSet<RegionId>, reason: RewindReason, detail: &str) {
        for receipts in sources.iter().filter_map(|source| self.lanes.get(source)) {
            let vector = self.state.vector.clone();
            receipts.rewind(self.partition, vector, reason, detail.to_owned());
        }
    }

    /// A peer has these changes. Returns what to fetch.
    pub(super) fn catch_up(&mut self, holder: RegionId, vector: &VersionVector) -> Vec<Missing> {
        let own = self.replica();
        let mut missing = Vec::new();
        if self.trouble.is_some() || !self.is_in_charge() {
            return missing;
        }
        for Dot { replica, seq } in vector.iter() {
            let applied = self.state.vector.get(&replica);
            // `<=`: nothing is missing.
            if seq <= applied {
                continue;
            }
            // The region's other incarnations are separate replicas, whose changes are fetched.
            if replica == own {
                // The name may have been lost, and then this region makes changes under another one soon. And what was agreed on others
                // of the region may have applied, and passed on, while it waits for this disk.
                if self.context.name.is_confirmed() && !self.replication.is_behind(self.in_flight.is_some()) {
                    self.hear_of_loss(holder, Dot { replica, seq });
                }
                continue;
            }
            missing.push(Missing {
                replica,
                first_seq: applied + 1,
                last_seq: seq,
                holder,
            });
        }
        missing
    }

    /// A region says that it has changes of this one which are not here. Whoever has the certificate of one of its nodes can say so, and
    /// after the start nobody knew of any (`model/replication/naming.rs`). Only when another region says so, too, has this node's disk lost
    /// what was acknowledged.
    fn hear_of_loss(&mut self, holder: RegionId, last: Dot) {
        let vector = &self.state.vector;
        self.said_lost.retain(|_, said| !vector.covers(said));
        let (partition, applied) = (self.partition, vector.get(&last.replica));
        if self.said_lost.insert(holder, last).is_none() {
            self.context.partitions.update(partition, |view| {
                view.forked_from.insert(holder);
            });
            let detail = format!(
                "the peer claims {last} in partition {partition}, but this region has only \
                 written up to {applied}"
            );
            self.context
                .breaches
                .note(Breach::UnmadeChanges, &holder, &detail);
        }
        // `>`: one is not enough.
        if self.said_lost.len() > 1 {
            let holders: Vec<String> = self.said_lost.keys().map(ToString::to_string).collect();
            self.stop(format!(
                "partition {partition} on this node has changes from {} only up to {applied}, \
                 but other regions have them up to {}: the disk has lost acknowledged writes; \
                 restart with --new-incarnation to recover the changes that remain in other \
                 regions' logs (reported by {})",
                last.replica,
                last.seq,
                holders.join(" and ")
            ));
        }
    }

    /// What to ask other regions for. Nothing while an entry is in flight, which may bring it, or while nothing could be
    /// taken in.
    pub(super) fn missing(&self, now: Tick) -> Vec<Missing> {
        if !self.is_idle() || self.trouble.is_some() {
            return Vec::new();
        }
        self.inbox
            .missing(&self.state.vector, now, limits::GAP_TIMEOUT_MS)
    }

    /// The state, with what is on its way to the disk.
    fn coming(&self) -> &PartitionState {
        self.in_flight
            .as_ref()
            .map_or(&self.state, |entry| &entry.built.state)
    }

    /// How many changes were applied or are about to be, of all replicas: shows whether a fetch has brought anything.
    pub(super) fn changes_taken(&self) -> u64 {
        let seqs = self.coming().vector.iter().map(|dot| dot.seq);
        seqs.fold(0, u64::saturating_add)
    }

    /// What no other region's log has, for `status`; until something is applied again. What has come by another way while
    /// the fetch went on is not missing any more.
    pub(super) fn show_missing(&self, missing: Option<Missing>) {
        let state = self.coming();
        // What the group lacks is for its leader to say.
        let leads = self.context.groups.leads(self.partition);
        let missing = missing.filter(|missing| {
            let dot = Dot {
                replica: missing.replica,
                seq: missing.last_seq,
            };
            leads && !state.vector.covers(&dot)
        });
        self.context.partitions.update(self.partition, |view| {
            // A fetch of something else brings nothing of it.
            let before = view.missing.take().filter(|_| leads);
            view.missing = missing.or_else(|| still_missing(before, state));
        });
    }

    pub(super) fn show_held(&self) {
        let held = self.inbox.len();
        self.context
            .partitions
            .update(self.partition, |view| view.held_commits = held);
    }
}

/// What was missing, unless some of it has come: then the rest is asked for again.
pub(super) fn still_missing(missing: Option<Missing>, state: &PartitionState) -> Option<Missing> {
    missing.filter(|missing| {
        state.vector.get(&missing.replica) < missing.first_seq || mutation::is_on(Mutation::KeepMissing)
    })
}
