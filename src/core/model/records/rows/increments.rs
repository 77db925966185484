//! The increments of a map field or a score: an observed-reset counter (decision 0155).
//!
//! Each replica sends its cumulative total, so a row does not grow with the number of increments.
//! An assignment or a removal leaves a *floor* for each replica, which is the total that it has
//! observed. Only the increments after the floor count. A floor is purged once it is causally
//! stable, because every later total already starts at or after it.
//!
//! Sums and floors are identified by the dots of their changes, like the members of a set, so rows
//! can be joined without further metadata.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::Dot;
use crate::model::ids::{ReplicaId, Seq};
use crate::model::records::change::ChangeMeta;
use crate::model::records::rows::{JoinedVectors, Number};
use crate::model::time::WallTime;

/// Maximum number of checkpoints inside a run. A drop of a whole map or sorted set names no totals.
/// Until the floor from the dropping region arrives, readers use the last checkpoint that the drop has
/// observed (decision 0166).
const CHECKPOINTS_MAX: usize = 16;

/// Number of the latest checkpoints that are all kept. The distance between the earlier checkpoints
/// grows with their age, so the error is proportional to the delay of the drop (decision 0162).
const CONSECUTIVE_CHECKPOINTS: usize = 8;

/// Maximum number of runs that a replica keeps from before restarts of the collection. A limit is
/// needed because no restart becomes final while a region is unreachable.
const HIDDEN_RUNS_MAX: usize = 2;

/// Estimated encoded size of a checkpoint or a floor.
const CHECKPOINT_BYTES: usize = 32;

/// A replica's cumulative total after its change with the sequence number `seq`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    seq: Seq,
    total: Number,
}

/// The increments of one replica after `start`, through `end`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    start: Checkpoint,
    /// Some of the checkpoints between `start` and `end`, in ascending order.
    recent: Vec<Checkpoint>,
    end: Checkpoint,
}

impl Run {
    /// Returns the part of the run after `floor`, or `None` if nothing is left.
    fn after(&self, floor: Option<Checkpoint>) -> Option<Self> {
        let mut rest = self.clone();
        if let Some(floor) = floor.filter(|floor| floor.seq > self.start.seq) {
            rest.start = floor;
            rest.recent.retain(|checkpoint| checkpoint.seq > floor.seq);
        }
        (rest.start.seq < rest.end.seq).then_some(rest)
    }

    fn push(&mut self, end: Checkpoint) {
        self.recent.push(std::mem::replace(&mut self.end, end));
        if self.recent.len() > CHECKPOINTS_MAX {
            let earlier = 0..self.recent.len() - CONSECUTIVE_CHECKPOINTS;
            let least_useful = earlier.min_by_key(|index| self.relative_gap_without(*index));
            self.recent.remove(least_useful.unwrap_or_default());
        }
    }

    /// Returns the distance between the neighbors of a checkpoint, in percent of their distance from
    /// the end of the run. The checkpoint must not be the last in `recent`.
    fn relative_gap_without(&self, index: usize) -> u64 {
        let previous = self.recent[..index].last().unwrap_or(&self.start);
        let next = self.recent[index + 1];
        let gap = next.seq.saturating_sub(previous.seq);
        let age = self.end.seq.saturating_sub(next.seq);
        gap.saturating_mul(100) / age.max(1)
    }

    /// Returns the amount of the last increment.
    pub(super) fn last_amount(&self) -> Number {
        let previous = self.recent.last().unwrap_or(&self.start);
        self.end.total.saturating_sub(previous.total)
    }

    fn checkpoints(&self) -> impl Iterator<Item = Checkpoint> {
        self.recent.iter().copied().chain([self.end])
    }
}

/// The runs that one change wrote: an increment, or a TTL change that repeats earlier increments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Sum {
    dot: Dot,
    runs: Vec<Run>,
    expires_at: Option<WallTime>,
}

/// The increments of one replica. Both lists hold concurrent entries, sorted by dot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
struct Share {
    sums: Vec<Sum>,
    floors: Vec<(Dot, Checkpoint)>,
}

impl Share {
    fn floor(&self) -> Option<Checkpoint> {
        let floors = self.floors.iter().map(|(_, floor)| *floor);
        floors.max_by_key(|floor| floor.seq)
    }

    fn stored_runs(&self) -> impl Iterator<Item = &Run> {
        self.sums.iter().flat_map(|sum| &sum.runs)
    }

    /// Returns the union of the stored runs after the floor, in ascending order.
    fn runs(&self) -> Vec<Run> {
        let mut stored: Vec<&Run> = self.stored_runs().collect();
        stored.sort_by_key(|run| run.end.seq);
        let mut union: Vec<Run> = Vec::new();
        for run in stored {
            let reached = union.last().map(|last| last.end).or_else(|| self.floor());
            let Some(rest) = run.after(reached) else { continue };
            match union.last_mut() {
                Some(last) if last.end == rest.start => rest.checkpoints().for_each(|next| last.push(next)),
                _ => union.push(rest),
            }
        }
        union
    }
}

/// The part of a change that affects the increments of a row.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct IncrementsDelta {
    /// New floors, each of which replaces the observed floors of its replica.
    pub(super) floors: Vec<(ReplicaId, Checkpoint)>,
    /// New sums, each of which replaces the observed sums of its replica.
    pub(super) sums: Vec<(ReplicaId, Vec<Run>)>,
    /// The stable floors to remove.
    pub(super) purged_floors: Vec<(ReplicaId, Dot)>,
}

impl IncrementsDelta {
    pub(super) fn size_bytes(&self) -> usize {
        let runs = self.sums.iter().flat_map(|(_, runs)| runs);
        let checkpoints: usize = runs.map(|run| run.recent.len() + 2).sum();
        (checkpoints + self.floors.len() + self.purged_floors.len()) * CHECKPOINT_BYTES
    }
}

/// The increments of a row, by the replica that made them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Increments {
    shares: BTreeMap<ReplicaId, Share>,
}

impl Increments {
    /// Returns whether there are neither sums nor floors.
    pub(super) fn is_empty(&self) -> bool {
        self.shares.is_empty()
    }

    pub(super) fn replica_count(&self) -> usize {
        self.shares.len()
    }

    /// Returns the dot and the expiration time of each sum.
    pub(super) fn sums(&self) -> impl Iterator<Item = (Dot, Option<WallTime>)> {
        let sums = self.shares.values().flat_map(|share| &share.sums);
        sums.map(|sum| (sum.dot, sum.expires_at))
    }

    /// Returns the runs that count, for each replica that has any.
    pub(super) fn runs(&self) -> Vec<(ReplicaId, Vec<Run>)> {
        let shares = self.shares.iter().filter(|(_, share)| !share.sums.is_empty());
        shares.map(|(replica, share)| (*replica, share.runs())).collect()
    }

    /// Returns the sum of the increments that count, or `None` if there are none. The order of
    /// summation is fixed, so all regions round identically.
    pub(super) fn total(&self) -> Option<Number> {
        let runs = self.shares.values().flat_map(Share::runs);
        let amounts = runs.map(|run| run.end.total.saturating_sub(run.start.total));
        amounts.reduce(Number::saturating_add)
    }

    /// Returns one part of an entity tag for each run that counts.
    pub(super) fn tags(&self) -> impl Iterator<Item = String> {
        self.shares.iter().flat_map(|(&replica, share)| {
            share.runs().into_iter().map(move |Run { start, end, .. }| {
                let last = Dot {
                    replica,
                    seq: end.seq,
                };
                format!("{last}-{}", start.seq)
            })
        })
    }

    /// Returns the runs of the replica of `dot` after that change adds `amount`, or `None` if the
    /// replica's total would be out of range. Only a completely visible run is continued.
    pub(super) fn runs_after_adding(&self, visible: &Self, dot: Dot, amount: Number) -> Option<Vec<Run>> {
        let own_runs = |of: &Self| of.shares.get(&dot.replica).map(Share::runs).unwrap_or_default();
        let mut runs = own_runs(self);
        let seq = dot.seq;
        let visible_runs = own_runs(visible);
        let is_visible = visible_runs.last() == runs.last();
        if let Some(last) = runs.last_mut().filter(|_| is_visible) {
            let total = last.end.total.checked_add(amount)?;
            last.push(Checkpoint { seq, total });
            return Some(runs);
        }
        let hidden_count = runs.len().saturating_sub(visible_runs.len());
        runs.drain(..hidden_count.saturating_sub(HIDDEN_RUNS_MAX));
        let start = Checkpoint {
            seq: seq - 1,
            total: Number::ZERO,
        };
        runs.push(Run {
            start,
            recent: Vec::new(),
            end: Checkpoint { seq, total: amount },
        });
        Some(runs)
    }

    /// Returns the floors that cancel the increments whose dots satisfy `is_canceled`.
    pub(super) fn floors_for(&self, is_canceled: impl Fn(&Dot) -> bool) -> Vec<(ReplicaId, Checkpoint)> {
        let floor_of = |(&replica, share): (&ReplicaId, &Share)| {
            let runs = share.runs();
            let checkpoints = runs.iter().flat_map(Run::checkpoints);
            let canceled = checkpoints.filter(|&Checkpoint { seq, .. }| is_canceled(&Dot { replica, seq }));
            canceled.last().map(|floor| (replica, floor))
        };
        self.shares.iter().filter_map(floor_of).collect()
    }

    /// Returns the floors that cancel no stored increment. They are the row's tombstones.
    pub(super) fn unused_floors(&self) -> impl Iterator<Item = (ReplicaId, Dot)> {
        self.shares.iter().flat_map(|(replica, share)| {
            let floors = share.floors.iter();
            let unused =
                floors.filter(|(_, floor)| share.stored_runs().all(|run| run.start.seq >= floor.seq));
            unused.map(|(dot, _)| (*replica, *dot))
        })
    }

    pub(super) fn merge(
        &mut self,
        delta: &IncrementsDelta,
        change: &ChangeMeta<'_>,
        expires_at: Option<WallTime>,
    ) {
        for (replica, floor) in &delta.floors {
            inject_bug!(KeepCanceledIncrements, continue);
            let floors = &mut self.shares.entry(*replica).or_default().floors;
            floors.retain(|(dot, _)| !change.has_seen(dot));
            floors.push((change.dot, *floor));
        }
        for (replica, runs) in &delta.sums {
            let sums = &mut self.shares.entry(*replica).or_default().sums;
            sums.retain(|sum| !change.has_seen(&sum.dot));
            sums.push(Sum {
                dot: change.dot,
                runs: runs.clone(),
                expires_at,
            });
        }
        for (replica, purged) in &delta.purged_floors {
            if let Some(share) = self.shares.get_mut(replica) {
                share.floors.retain(|(dot, _)| dot != purged);
            }
        }
        self.normalize();
    }

    pub(super) fn join(&mut self, mut source: Self, vectors: &JoinedVectors<'_>) {
        for replica in source.shares.keys() {
            self.shares.entry(*replica).or_default();
        }
        for (replica, share) in &mut self.shares {
            let local = std::mem::take(share);
            let other = source.shares.remove(replica).unwrap_or_default();
            share.sums = vectors.join(local.sums, other.sums, |sum| sum.dot);
            share.floors = vectors.join(local.floors, other.floors, |(dot, _)| *dot);
        }
        self.normalize();
    }

    /// Removes the sums whose dots satisfy `is_removed`.
    pub(super) fn remove_sums(&mut self, is_removed: impl Fn(&Dot) -> bool) {
        for share in self.shares.values_mut() {
            share.sums.retain(|sum| !is_removed(&sum.dot));
        }
        self.normalize();
    }

    /// Cancels the increments whose dots satisfy `is_hidden`. The result is only for reading.
    pub(super) fn hide(&mut self, is_hidden: impl Fn(&Dot) -> bool) {
        for (replica, floor) in self.floors_for(is_hidden) {
            let dot = Dot {
                replica,
                seq: floor.seq,
            };
            self.shares.entry(replica).or_default().floors.push((dot, floor));
        }
        self.normalize();
    }

    /// Restores the canonical form, which is sorted and has no sum that a floor cancels completely.
    fn normalize(&mut self) {
        self.shares.retain(|_, share| {
            let floor = share.floor();
            let counts = |sum: &Sum| sum.runs.iter().any(|run| run.after(floor).is_some());
            share.sums.retain(counts);
            share.sums.sort_by_key(|sum| sum.dot);
            share.floors.sort_by_key(|(dot, _)| *dot);
            !share.sums.is_empty() || !share.floors.is_empty()
        });
    }
}
