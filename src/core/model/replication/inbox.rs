//! Buffers a partition's remote commits until they can be applied exactly once, in sequence and in
//! causal order. Reports gaps that do not close in time.
//!
//! Each region is limited to its share of the capacity. Commits from two regions often depend on
//! each other alternately. If one region filled the whole buffer, the other could deliver only one
//! commit per round trip. For the same reason, half of each share is reserved for commits that do
//! not follow a gap. Otherwise, commits that were in flight behind a rejected commit would take its
//! space.
//!
//! Invariant 6: a commit leaves the inbox only as a duplicate, or when it is next in sequence and
//! its dependencies are covered, including those in other partitions (decision 0102).

use std::collections::BTreeMap;

use derive_more::derive::Display;

use crate::model::causality::{Dot, Frontier, VersionVector};
use crate::model::ids::{RegionId, ReplicaId, Seq};
use crate::model::limits;
use crate::model::partitions::partition::{CommitOrder, CommitRejection, delivery};
use crate::model::records::change::EncodedCommit;
use crate::model::time::Tick;

#[derive(Debug)]
struct Held {
    offered: EncodedCommit,
    size_bytes: usize,
    source: RegionId,
    since: Tick,
    /// Whether the region may still be missing changes in the commit's frontier.
    is_blocked: bool,
}

/// A buffered commit that waits for changes in other partitions.
#[derive(Debug, Clone, Copy)]
pub struct Blocked<'a> {
    /// The commit's first change.
    pub first: Dot,
    pub frontier: &'a Frontier,
    /// The region that sent the commit, and has therefore applied its frontier.
    pub source: RegionId,
}

/// Outcome of offering a commit to the inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OfferOutcome {
    /// The commit has already been applied and can be acknowledged.
    Duplicate,
    /// The commit is buffered until [`Inbox::take_next`] returns it.
    Held,
    /// The inbox is full. The source must resend everything after the last applied change.
    Full,
}

/// A range of one replica's changes that must be fetched.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display("changes {first_seq} to {last_seq} of {replica}")]
pub struct MissingRange {
    pub replica: ReplicaId,
    pub first_seq: Seq,
    /// Last sequence number known to be missing, inclusive.
    pub last_seq: Seq,
    /// A region known to have the missing changes, because it sent a commit that depends on them.
    pub holder: RegionId,
}

/// A commit removed from the inbox.
#[derive(Debug, PartialEq, Eq)]
pub enum Dequeued {
    /// A commit that is ready to apply, and its source region.
    Next(EncodedCommit, RegionId),
    /// The reason a commit can never be applied, and its source region.
    Rejected(CommitRejection, RegionId),
}

/// Reorder buffer for the remote commits of one partition.
#[derive(Debug, Default)]
pub struct Inbox {
    buffered: BTreeMap<(ReplicaId, Seq), Held>,
    /// Buffer usage by origin region.
    loads: BTreeMap<RegionId, Load>,
    /// For each replica, the sequence number up to which its commits have arrived without a gap.
    /// This cached value may be too low, but is never too high.
    contiguous_seqs: BTreeMap<ReplicaId, Seq>,
    peers: usize,
}

/// Buffer usage of one region.
#[derive(Debug, Default, Clone, Copy)]
struct Load {
    commits: usize,
    bytes: usize,
}

impl Inbox {
    /// Creates an inbox whose capacity is divided evenly among `peers` regions.
    pub fn for_peers(peers: usize) -> Self {
        Self {
            peers,
            ..Self::default()
        }
    }

    /// Divides the capacity among `peers` regions from now on. Buffered commits are kept.
    pub fn set_peers(&mut self, peers: usize) {
        self.peers = peers;
    }

    /// Buffers a commit, unless it is a duplicate or the inbox is full.
    ///
    /// # Errors
    /// Fails if the commit is already partially applied. The replication lane from the commit's
    /// origin region must then stop.
    pub fn offer(
        &mut self,
        vector: &VersionVector,
        offered: EncodedCommit,
        source: RegionId,
        now: Tick,
    ) -> Result<OfferOutcome, CommitRejection> {
        let commit = &offered.commit;
        match delivery(vector, commit) {
            CommitOrder::Duplicate => return Ok(OfferOutcome::Duplicate),
            CommitOrder::Overlapping => return Err(CommitRejection::overlap(vector, commit)),
            CommitOrder::Next | CommitOrder::Early => {}
        }
        let position = (commit.origin, commit.first_seq);
        if self.buffered.contains_key(&position) {
            return Ok(OfferOutcome::Held);
        }
        let size_bytes = commit.size_bytes().max(offered.bytes.len());
        // The limits are inclusive. A commit that is ready to apply is always accepted, because a
        // full inbox could otherwise never drain.
        let follows_gap = commit.first_seq > self.contiguous_seq(vector, commit.origin) + 1;
        let load = self.loads.entry(commit.origin.region).or_default();
        let shares = self.peers.max(1) * if follows_gap { 2 } else { 1 };
        let is_full = load.commits + 1 > limits::HELD_COMMITS_MAX / shares
            || load.bytes + size_bytes > limits::HELD_BYTES_MAX / shares;
        if is_full && delivery(vector, commit) != CommitOrder::Next {
            return Ok(OfferOutcome::Full);
        }
        load.commits += 1;
        load.bytes += size_bytes;
        self.buffered.insert(
            position,
            Held {
                is_blocked: !offered.trailer.frontier.is_empty(),
                offered,
                size_bytes,
                source,
                since: now,
            },
        );
        Ok(OfferOutcome::Held)
    }

    /// Removes and returns the next commit that can be applied on top of `vector`, dropping
    /// duplicates along the way. A partially applied commit is returned as a rejection.
    pub fn take_next(&mut self, vector: &VersionVector) -> Option<Dequeued> {
        let (mut origin, _) = *self.buffered.keys().next()?;
        loop {
            let first = self.first_position(origin)?;
            match delivery(vector, &self.buffered[&first].offered.commit) {
                CommitOrder::Duplicate => {
                    self.remove(first);
                }
                CommitOrder::Overlapping => {
                    let held = self.remove(first);
                    let rejection = CommitRejection::overlap(vector, &held.offered.commit);
                    return Some(Dequeued::Rejected(rejection, held.source));
                }
                CommitOrder::Next if !self.buffered[&first].is_blocked => {
                    let held = self.remove(first);
                    return Some(Dequeued::Next(held.offered, held.source));
                }
                CommitOrder::Next | CommitOrder::Early => {
                    // An origin's first commit blocks its later commits, so try the next origin.
                    let later = self.buffered.range((origin, Seq::MAX)..);
                    origin = later
                        .map(|((other, _), _)| *other)
                        .find(|other| *other != origin)?;
                    continue;
                }
            }
            // A duplicate was dropped. Continue with the same origin if it has more commits, or
            // else with the next origin.
            let (&(next_origin, _), _) = self.buffered.range((origin, 0)..).next()?;
            origin = next_origin;
        }
    }

    /// Iterates over the commits that are first in their origin's queue and wait for a frontier.
    pub fn blocked(&self) -> impl Iterator<Item = Blocked<'_>> {
        let heads = std::iter::successors(self.buffered.first_key_value(), move |((origin, _), _)| {
            let mut later = self.buffered.range((*origin, Seq::MAX)..);
            later.find(|((other, _), _)| other != origin)
        });
        heads
            .filter(|(_, held)| held.is_blocked)
            .map(|(&(replica, seq), held)| Blocked {
                first: Dot { replica, seq },
                frontier: &held.offered.trailer.frontier,
                source: held.source,
            })
    }

    /// Returns the last change of `origin` that is buffered behind a blocked commit without a gap.
    /// Fetching such changes again would not help.
    pub fn blocked_through(&self, origin: ReplicaId) -> Option<Seq> {
        let head = &self.buffered[&self.first_position(origin)?];
        let mut last = head.is_blocked.then(|| head.offered.commit.last_seq())?;
        while let Some(held) = self.buffered.get(&(origin, last + 1)) {
            last = held.offered.commit.last_seq();
        }
        Some(last)
    }

    /// Records that the region has applied the frontier of the commit that starts with `first`.
    pub fn unblock(&mut self, first: Dot) {
        if let Some(held) = self.buffered.get_mut(&(first.replica, first.seq)) {
            held.is_blocked = false;
        }
    }

    /// Drops the buffered commits of `origin`.
    pub fn discard_origin(&mut self, origin: ReplicaId) {
        self.contiguous_seqs.remove(&origin);
        while let Some(position) = self.first_position(origin) {
            self.remove(position);
        }
    }

    /// Returns the sequence number up to which the commits of `origin` are applied or buffered
    /// without a gap.
    fn contiguous_seq(&mut self, vector: &VersionVector, origin: ReplicaId) -> Seq {
        let contiguous = self.contiguous_seqs.entry(origin).or_default();
        *contiguous = vector.get(&origin).max(*contiguous);
        // The position only advances, so each buffered commit is visited once.
        while let Some(held) = self.buffered.get(&(origin, *contiguous + 1)) {
            *contiguous = held.offered.commit.last_seq();
        }
        *contiguous
    }

    fn first_position(&self, origin: ReplicaId) -> Option<(ReplicaId, Seq)> {
        self.buffered
            .range((origin, 0)..=(origin, Seq::MAX))
            .next()
            .map(|(key, _)| *key)
    }

    fn remove(&mut self, position: (ReplicaId, Seq)) -> Held {
        let held = self
            .buffered
            .remove(&position)
            .expect("the caller passes the position of a buffered commit");
        let load = self
            .loads
            .get_mut(&held.offered.commit.origin.region)
            .expect("every buffered commit is counted in its region's load");
        load.commits -= 1;
        load.bytes -= held.size_bytes;
        held
    }

    /// Returns the ranges of missing changes that buffered commits are waiting for. Considers only
    /// commits that have waited at least `timeout_ms`.
    pub fn missing(&self, vector: &VersionVector, now: Tick, timeout_ms: u64) -> Vec<MissingRange> {
        let mut missing: BTreeMap<ReplicaId, MissingRange> = BTreeMap::new();
        let mut record_gap = |replica: ReplicaId, last_seq: Seq, holder: RegionId| {
            let range = MissingRange {
                replica,
                first_seq: vector.get(&replica) + 1,
                last_seq,
                holder,
            };
            let entry = missing.entry(replica).or_insert_with(|| range.clone());
            // Request the longest range, from the region known to have it.
            if last_seq > entry.last_seq {
                *entry = range;
            }
        };
        for ((origin, first_seq), held) in &self.buffered {
            // A commit that has waited exactly `timeout_ms` counts as timed out.
            if now.millis_since(held.since) < timeout_ms {
                continue;
            }
            // Report a gap only before the origin's first buffered commit.
            if *first_seq > vector.get(origin) + 1
                && self.first_position(*origin) == Some((*origin, *first_seq))
            {
                record_gap(*origin, first_seq - 1, held.source);
            }
            for dot in held.offered.commit.deps.iter().filter(|dot| !vector.covers(dot)) {
                if self
                    .first_position(dot.replica)
                    .is_none_or(|(_, first)| first > vector.get(&dot.replica) + 1)
                {
                    record_gap(dot.replica, dot.seq, held.source);
                }
            }
        }
        missing.into_values().collect()
    }

    /// Drops the buffered commits for which `is_unwanted` returns `true`, given their source region.
    pub fn discard(&mut self, is_unwanted: impl Fn(RegionId) -> bool) {
        let unwanted = self.buffered.iter().filter(|(_, held)| is_unwanted(held.source));
        let positions: Vec<_> = unwanted.map(|(position, _)| *position).collect();
        for (origin, seq) in positions {
            self.contiguous_seqs.remove(&origin);
            self.remove((origin, seq));
        }
    }

    /// Drops all buffered commits, for example when the partition is reloaded. Sources resend
    /// unacknowledged commits.
    pub fn clear(&mut self) {
        self.buffered.clear();
        self.loads.clear();
        self.contiguous_seqs.clear();
    }

    #[cfg(test)]
    pub(super) fn size_bytes(&self) -> usize {
        self.loads.values().map(|load| load.bytes).sum()
    }

    pub fn len(&self) -> usize {
        self.buffered.len()
    }

    pub fn is_empty(&self) -> bool {
        self.buffered.is_empty()
    }
}
