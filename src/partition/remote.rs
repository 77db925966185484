//! Handles remote commits before they become part of an entry: validation, buffering, rejection and
//! gap detection.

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
    /// Returns whether the partition needs no resync and this node is its serving leader.
    pub(super) fn is_in_charge(&self) -> bool {
        self.is_filled && self.replication.is_in_charge(self.is_whole)
    }

    /// Buffers remote commits in log order. Stops at the first rejected commit, because later
    /// commits depend on it.
    pub(super) fn offer(&mut self, origin: &Origin, commits: Vec<EncodedCommit>, now: WallTime, tick: Tick) {
        if let Some(receipts) = &origin.receipts {
            self.lanes.insert(origin.region, Arc::clone(receipts));
        }
        // Links check leadership before offering commits, but it may have been lost since.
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

    /// Validates a commit from a peer and buffers it until it can be applied.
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

    /// Notifies the sender that a commit was rejected. Only logs the rejection for a fetched
    /// commit.
    fn put_off(&self, origin: &Origin, reason: RewindReason, detail: &str) {
        let (region, partition) = (self.context.identity.region, self.partition);
        match &origin.receipts {
            Some(receipts) => {
                receipts.rewind(partition, self.state.vector.clone(), reason, detail.to_owned());
            }
            None => tracing::warn!(%region, %partition, ?reason, %detail, "rejected a fetched commit"),
        }
    }

    /// Requests retransmission from `sources` after commits taken from the inbox were discarded.
    pub(super) fn rewind(&self, sources: &BTreeSet<RegionId>, reason: RewindReason, detail: &str) {
        for receipts in sources.iter().filter_map(|source| self.lanes.get(source)) {
            let vector = self.state.vector.clone();
            receipts.rewind(self.partition, vector, reason, detail.to_owned());
        }
    }

    /// Returns the ranges to fetch from `holder`, given its version vector.
    pub(super) fn catch_up(&mut self, holder: RegionId, vector: &VersionVector) -> Vec<Missing> {
        let own = self.replica();
        let mut missing = Vec::new();
        if self.trouble.is_some() || !self.is_in_charge() {
            return missing;
        }
        for Dot { replica, seq } in vector.iter() {
            let applied = self.state.vector.get(&replica);
            if seq <= applied {
                continue;
            }
            // The region's other incarnations are separate replicas, whose changes are fetched.
            if replica == own {
                // An unconfirmed replica ID may be stale, in which case the region is about to
                // switch to a new one. Also, other nodes in the region may have applied and shipped
                // committed entries that this node has yet to write. Neither case indicates data
                // loss.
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

    /// Handles a report that `holder` has changes from the local replica that are missing here.
    ///
    /// A single report is not trusted: anyone with a node certificate of that region could forge
    /// it, and no peer reported such changes at startup (`model/replication/naming.rs`). Only a
    /// report from a second region shows that the local disk has lost acknowledged writes, and
    /// stops the partition.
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
        // Require reports from at least two regions.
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

    /// Returns the ranges to fetch from other regions. Empty while an in-flight entry might close
    /// the gaps, or while the partition cannot accept commits.
    pub(super) fn missing(&self, now: Tick) -> Vec<Missing> {
        if !self.is_idle() || self.trouble.is_some() {
            return Vec::new();
        }
        self.inbox
            .missing(&self.state.vector, now, limits::GAP_TIMEOUT_MS)
    }

    /// Returns the partition state including the in-flight entry.
    fn coming(&self) -> &PartitionState {
        self.in_flight
            .as_ref()
            .map_or(&self.state, |entry| &entry.built.state)
    }

    /// Returns the number of applied and in-flight changes across all replicas. Used to detect
    /// whether a fetch made progress.
    pub(super) fn changes_taken(&self) -> u64 {
        let seqs = self.coming().vector.iter().map(|dot| dot.seq);
        seqs.fold(0, u64::saturating_add)
    }

    /// Publishes a range that no other region's log contains, for `status`, until part of it is
    /// applied. Ignores a range that arrived by another route during the fetch.
    pub(super) fn show_missing(&self, missing: Option<Missing>) {
        let state = self.coming();
        // Only the leader reports the group's missing changes.
        let leads = self.context.groups.leads(self.partition);
        let missing = missing.filter(|missing| {
            let dot = Dot {
                replica: missing.replica,
                seq: missing.last_seq,
            };
            leads && !state.vector.covers(&dot)
        });
        self.context.partitions.update(self.partition, |view| {
            // Fetching a different range does not close the previously reported gap.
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

/// Returns `missing` unless part of it has arrived, in which case the rest will be fetched again.
pub(super) fn still_missing(missing: Option<Missing>, state: &PartitionState) -> Option<Missing> {
    missing.filter(|missing| {
        state.vector.get(&missing.replica) < missing.first_seq || mutation::is_on(Mutation::KeepMissing)
    })
}
