//! Handles remote commits before they become part of an entry: validation, buffering, rejection and
//! gap detection.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_core::format::RewindReason;
use atoll_core::inject_bug;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::cluster::RegionList;
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_core::model::partitions::partition::{CommitRejection, PartitionState};
use atoll_core::model::records::change::EncodedCommit;
use atoll_core::model::replication::{MissingRange, OfferOutcome};
use atoll_core::model::time::{Tick, WallTime, check_time};
use atoll_runtime::telemetry::Violation;

use crate::partition::engine::{BlockReason, PartitionEngine};
use crate::partition::message::CommitOrigin;

/// Number of regions that must report lost local changes. A single report could be forged.
const LOSS_REPORTS_MIN: usize = 2;
/// The reason for rejecting the commits of a suspended region.
const SUSPENDED: &str = "the sender's region is suspended because its eviction was requested";

impl PartitionEngine {
    /// Returns whether the partition needs no resync and this node is its serving leader.
    pub(super) fn is_serving_leader(&self) -> bool {
        self.is_synced && self.replication.is_serving_leader(self.is_complete)
    }

    /// Buffers remote commits in log order. Stops at the first rejected commit, because later
    /// commits depend on it.
    pub(super) fn offer(
        &mut self,
        origin: &CommitOrigin,
        commits: Vec<EncodedCommit>,
        now: WallTime,
        tick: Tick,
    ) {
        if let Some(receipts) = &origin.receipts {
            self.lanes.insert(origin.region, Arc::clone(receipts));
        }
        // Links check leadership before offering commits, but it may have been lost since.
        if !self.is_serving_leader() {
            let detail = format!("this node does not lead partition {}", self.partition);
            return self.reject_commit(origin, RewindReason::NotLeader, &detail);
        }
        let mut arrived: Option<VersionVector> = None;
        inject_bug!(AcknowledgeOnArrival, {
            let last = |offered: &EncodedCommit| Dot {
                replica: offered.commit.origin,
                seq: offered.commit.last_seq(),
            };
            arrived = Some(commits.iter().map(last).collect());
        });
        let mut has_duplicate = false;
        for offered in commits {
            match self.buffer_commit(offered, origin.region, now, tick) {
                Ok(outcome) => has_duplicate |= outcome == OfferOutcome::Duplicate,
                Err((reason, detail)) => return self.reject_commit(origin, reason, &detail),
            }
        }
        if has_duplicate && let Some(receipts) = &origin.receipts {
            receipts.applied(self.partition, self.state.vector.clone());
        }
        inject_bug!(
            AcknowledgeOnArrival,
            if let (Some(receipts), Some(arrived)) = (&origin.receipts, arrived) {
                receipts.applied(self.partition, arrived);
            }
        );
        self.publish_buffered_count();
    }

    /// Validates a commit from a peer and buffers it until it can be applied.
    fn buffer_commit(
        &mut self,
        offered: EncodedCommit,
        source: RegionId,
        now: WallTime,
        tick: Tick,
    ) -> Result<OfferOutcome, (RewindReason, String)> {
        match &self.blocked {
            Some(BlockReason::Stopped(reason)) => return Err((RewindReason::Poison, reason.clone())),
            Some(BlockReason::Store { reason, .. }) => return Err((RewindReason::Storage, reason.clone())),
            Some(BlockReason::Installing) => {
                let reason = "the partition's rows are being installed".to_owned();
                return Err((RewindReason::Storage, reason));
            }
            None => {}
        }
        let list = self.services.peers.list();
        let last = Dot {
            replica: offered.commit.origin,
            seq: offered.commit.last_seq(),
        };
        if is_fenced(list, source) || list.is_abandoned(self.partition, &last) {
            let reason = format!("{last} arrived after its region or its sender was evicted");
            return Err((RewindReason::Poison, reason));
        }
        if self.services.peers.is_suspended(&source) {
            // This reason makes the sender retry after a delay.
            return Err((RewindReason::Storage, SUSPENDED.to_owned()));
        }
        let poison = |rejection: CommitRejection| (RewindReason::Poison, rejection.to_string());
        if let Err(drift) = check_time(now, offered.commit.latest_wall_time()) {
            self.services
                .violations
                .record(Violation::FarFuture, &source, &drift);
            return Err((RewindReason::Clock, drift.to_string()));
        }
        let local = self.replica();
        let count = self.services.identity.partitions;
        let checked = self.state.check_remote(local, count, &offered.commit);
        checked.map_err(poison)?;
        self.inbox.set_peers(self.services.peers.len());
        let outcome = self.inbox.offer(&self.state.vector, offered, source, tick);
        match outcome.map_err(poison)? {
            OfferOutcome::Full => {
                let detail = format!("{} commits are waiting for their dependencies", self.inbox.len());
                Err((RewindReason::Full, detail))
            }
            outcome => Ok(outcome),
        }
    }

    /// Unblocks one commit whose frontier this node has applied. Returns `false` if there is none.
    pub(super) fn unblock_commit(&mut self) -> bool {
        let table = &self.services.partitions;
        // The commit's own dependencies cover this partition.
        let ready = self.inbox.blocked().find(|blocked| {
            let mut changes = blocked.frontier.iter();
            changes.all(|(partition, change)| {
                partition == self.partition || !table.is_missing(partition, &change)
            })
        });
        let Some(first) = ready.map(|blocked| blocked.first) else {
            return false;
        };
        self.inbox.unblock(first);
        true
    }

    /// Drops the unapplied commits that an evicted or suspended region delivered. Must run
    /// before each entry is built, because the remaining regions rely on the version vector that
    /// this partition reports after the eviction.
    pub(super) fn discard_fenced_commits(&mut self) {
        let peers = &self.services.peers;
        let list = peers.list();
        let epochs = Some((list.epoch(), peers.cluster_epoch()));
        if self.fenced_epochs == epochs {
            return;
        }
        self.fenced_epochs = epochs;
        let suspended: BTreeSet<RegionId> = list
            .linked()
            .filter(|region| peers.is_suspended(region))
            .collect();
        self.inbox
            .discard(|source| is_fenced(list, source) || suspended.contains(&source));
        self.rewind(&suspended, RewindReason::Storage, SUSPENDED);
        self.publish_missing(None);
        self.publish_buffered_count();
    }

    /// Notifies the sending region that its commit was rejected. If this node fetched the commit
    /// itself, the rejection is only logged.
    fn reject_commit(&self, origin: &CommitOrigin, reason: RewindReason, detail: &str) {
        let region = self.services.region();
        let partition = self.partition;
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

    /// Compares the version vector of region `holder` with the local one, and returns the ranges of
    /// changes to fetch from that region.
    pub(super) fn catch_up(&mut self, holder: RegionId, vector: &VersionVector) -> Vec<MissingRange> {
        let local = self.replica();
        let mut missing = Vec::new();
        if self.blocked.is_some() || !self.is_serving_leader() {
            return missing;
        }
        for Dot { replica, seq } in vector.iter() {
            let buffered = self.inbox.blocked_through(replica).unwrap_or(0);
            let received = self.state.vector.get(&replica).max(buffered);
            if seq <= received {
                continue;
            }
            // The region's other incarnations are separate replicas, whose changes are fetched.
            if replica == local {
                // An unconfirmed replica ID may be stale, in which case the region is about to
                // switch to a new one. Also, other nodes in the region may have applied and shipped
                // committed entries that this node has yet to write. Neither case indicates data
                // loss.
                let is_applying = self.replication.is_replicated() && self.in_flight.is_some();
                if self.services.local_replica.is_confirmed() && !is_applying && !self.replication.is_behind()
                {
                    self.on_loss_reported(holder, Dot { replica, seq });
                }
                continue;
            }
            missing.push(MissingRange {
                replica,
                first_seq: received + 1,
                last_seq: seq,
                holder,
            });
        }
        missing
    }

    /// Returns whether other regions confirm that the local disk has lost acknowledged writes.
    pub(super) fn is_loss_confirmed(&self) -> bool {
        self.reported_lost.len() >= LOSS_REPORTS_MIN
    }

    /// Handles a report that region `holder` has changes that were written under the local replica
    /// ID but are missing on this node.
    ///
    /// A single report is not trusted: anyone with a node certificate of that region could forge
    /// it, and no peer reported such changes at startup (`core/model/replication/incarnation.rs`). A
    /// report from a second region confirms that the local disk has lost acknowledged writes, and
    /// the partition then stops.
    fn on_loss_reported(&mut self, holder: RegionId, last: Dot) {
        let vector = &self.state.vector;
        self.reported_lost.retain(|_, reported| !vector.covers(reported));
        let partition = self.partition;
        let applied = vector.get(&last.replica);
        let previous = self.reported_lost.insert(holder, last);
        if previous.is_none() {
            self.services.partitions.update(partition, |view| {
                view.forked_from.insert(holder);
            });
            let detail = format!(
                "the peer claims {last} in partition {partition}, but this region has only \
                 written up to {applied}"
            );
            self.services
                .violations
                .record(Violation::NonexistentChanges, &holder, &detail);
        }
        if self.is_loss_confirmed() {
            let holders: Vec<String> = self.reported_lost.keys().map(ToString::to_string).collect();
            self.stop(format!(
                "partition {partition} on this node has changes from {} only up to {applied}, \
                 but other regions have them up to {}: the disk has lost acknowledged writes; \
                 run `atoll config reload --new-incarnation` to recover the changes that remain \
                 in other regions' logs (reported by {})",
                last.replica,
                last.seq,
                holders.join(" and ")
            ));
        }
    }

    /// Returns the ranges of missing changes to fetch from other regions. The list is empty while
    /// an in-flight entry might supply those changes, or while the partition cannot accept commits.
    pub(super) fn missing(&self, now: Tick) -> Vec<MissingRange> {
        if !self.is_idle() || self.blocked.is_some() {
            return Vec::new();
        }
        self.inbox
            .missing(&self.state.vector, now, limits::GAP_TIMEOUT_MS)
    }

    /// Returns the partition state including the in-flight entry.
    fn pending_state(&self) -> &PartitionState {
        self.in_flight
            .as_ref()
            .map_or(&self.state, |entry| &entry.built.state)
    }

    /// Returns the number of applied and in-flight changes across all replicas. Used to detect
    /// whether a fetch made progress.
    pub(super) fn accepted_change_count(&self) -> u64 {
        let seqs = self.pending_state().vector.iter().map(|dot| dot.seq);
        seqs.fold(0, u64::saturating_add)
    }

    /// Records a range of missing changes that could not be found in any other region's log.
    /// `status` shows the range until part of it is applied. The range is ignored if its changes
    /// arrived by another route during the fetch.
    pub(super) fn publish_missing(&self, missing: Option<MissingRange>) {
        let state = self.pending_state();
        let list = self.services.peers.list();
        // Only the leader reports the group's missing changes.
        let leads = self.services.groups.leads(self.partition);
        let missing = missing.filter(|missing| {
            let dot = Dot {
                replica: missing.replica,
                seq: missing.last_seq,
            };
            leads && !state.vector.covers(&dot)
        });
        self.services.partitions.update(self.partition, |view| {
            // Fetching a different range does not close the previously reported gap.
            let previous = view.missing.take().filter(|_| leads);
            let missing = missing.or_else(|| still_missing(previous, state));
            // Changes that only an evicted region has will never arrive.
            view.missing = missing.filter(|missing| !list.is_fenced(&missing.holder));
        });
    }

    pub(super) fn publish_buffered_count(&self) {
        let held = self.inbox.len();
        self.services
            .partitions
            .update(self.partition, |view| view.held_commits = held);
    }
}

/// Returns whether commits that `source` delivers must be rejected.
fn is_fenced(list: &RegionList, source: RegionId) -> bool {
    inject_bug!(AcceptEvictedWrites, return false);
    list.is_fenced(&source)
}

/// Returns the range `missing` if none of its changes have been applied. Otherwise returns `None`,
/// and any remaining changes will be fetched again.
pub(super) fn still_missing(missing: Option<MissingRange>, state: &PartitionState) -> Option<MissingRange> {
    inject_bug!(KeepMissing, return missing);
    missing.filter(|missing| state.vector.get(&missing.replica) < missing.first_seq)
}
