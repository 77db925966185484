//! The state of one partition in one region: how far its log reaches and what it covers.
//!
//! Invariants (numbers of docs/architecture.md): 1 the replica's own entry of `vector` is the last seq it has given
//! out; 2 `applied_index` counts every entry whose changes are in the rows; 3 vectors never move back; 4 stamps of own
//! commits grow.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::change::{Change, Commit};
use crate::model::hlc::Hlc;
use crate::model::ids::{LogIndex, PartitionCount, PartitionId, RegionId, ReplicaId, Seq};
use crate::model::mutation::{self, Mutation};
use crate::model::placement::partition_of;
use crate::model::record::RecordId;
use crate::model::vector::{Dot, VersionVector};

/// Persisted with every batch of rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    pub partition: PartitionId,
    /// The last log entry whose changes are in the rows.
    pub applied_index: LogIndex,
    /// The first log entry that is still kept; `applied_index + 1` if none is.
    pub first_index: LogIndex,
    /// What was applied, of every replica. The causal context of every row.
    pub vector: VersionVector,
    /// The highest stamp of any commit applied.
    pub last_hlc: Hlc,
    /// The highest stamp applied of each region: what session tokens are held against.
    pub stamps: BTreeMap<RegionId, Hlc>,
    /// Bytes of the log entries that are kept.
    pub log_bytes: u64,
    /// Entries in the ledger that this partition has ever written.
    pub losers_written: u64,
}

/// A commit cannot follow what was applied. Only a peer that breaks the protocol causes it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommitRefusal {
    #[error("commit {first} does not follow seq {applied}")]
    Gap { first: Dot, applied: Seq },
    /// It was applied in part: a replica has used a seq twice, or cut its log in two ways.
    #[error(
        "commit {first}-{last_seq} overlaps the changes applied up to {applied}: a sequence \
         number was reused; re-admit {} as a new incarnation",
        .first.replica
    )]
    Overlap { first: Dot, last_seq: Seq, applied: Seq },
    /// A peer sends changes of this very replica that this replica has not made: it has lost a part of its log, as after
    /// a restore from a backup, and would use their seqs again (lesson 5).
    #[error(
        "commit {first} originated in this region, but the local history ends at seq {applied}: \
         data was lost; re-admit {} as a new incarnation",
        .first.replica
    )]
    OwnReplica { first: Dot, applied: Seq },
    #[error("commit {first} was sent for partition {partition}, but {record:?} belongs to partition {home}")]
    Misplaced {
        first: Dot,
        partition: PartitionId,
        record: Box<RecordId>,
        home: PartitionId,
    },
    /// It has seen what this partition has not.
    #[error("commit {first} depends on changes that have not been applied yet")]
    MissingDependencies { first: Dot },
}

impl CommitRefusal {
    pub(super) fn overlap(vector: &VersionVector, commit: &Commit) -> Self {
        Self::Overlap {
            first: commit.stamped(0).dot,
            last_seq: commit.last_seq(),
            applied: vector.get(&commit.origin),
        }
    }
}

/// How a commit relates to what was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    Duplicate,
    Next,
    /// Something must come first.
    Early,
    /// Part of it was applied: see [`CommitRefusal::Overlap`].
    Overlapping,
}

impl PartitionState {
    pub fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            applied_index: LogIndex(0),
            first_index: LogIndex(1),
            vector: VersionVector::new(),
            last_hlc: Hlc::ZERO,
            stamps: BTreeMap::new(),
            log_bytes: 0,
            losers_written: 0,
        }
    }

    /// Whether a commit that a peer has sent for this partition may be taken in at all. To be asked before anything
    /// of it is persisted: the stored log is believed.
    pub fn check_remote(
        &self,
        own: ReplicaId,
        count: PartitionCount,
        commit: &Commit,
    ) -> Result<(), CommitRefusal> {
        let (origin, first) = (commit.origin, commit.stamped(0).dot);
        let applied = self.vector.get(&origin);
        // A restored region recovers the changes of its other incarnations from its peers. They can
        // be later than the current incarnation if the clock was restored along with the disk.
        if origin == own && commit.last_seq() > applied {
            return Err(CommitRefusal::OwnReplica { first, applied });
        }
        for Change { record, .. } in &commit.changes {
            let home = partition_of(&record.namespace, &record.key, count);
            if home != self.partition {
                return Err(CommitRefusal::Misplaced {
                    first,
                    partition: self.partition,
                    record: Box::new(record.clone()),
                    home,
                });
            }
        }
        Ok(())
    }

    /// Takes note that `commit` is applied as the next log entry of `size_bytes`. One that is refused changes nothing.
    pub fn advance(&mut self, commit: &Commit, size_bytes: u64) -> Result<LogIndex, CommitRefusal> {
        let (origin, first) = (commit.origin, commit.stamped(0).dot);
        let applied = self.vector.get(&origin);
        if first.seq > applied + 1 && !mutation::is_on(Mutation::SkipGap) {
            return Err(CommitRefusal::Gap { first, applied });
        }
        // `<=`: the first seq itself was applied before.
        if first.seq <= applied && !mutation::is_on(Mutation::ApplyTwice) {
            return Err(CommitRefusal::overlap(&self.vector, commit));
        }
        if !self.vector.covers_all(&commit.deps) && !mutation::is_on(Mutation::SkipDependencies) {
            return Err(CommitRefusal::MissingDependencies { first });
        }
        self.vector.advance(origin, commit.last_seq().max(applied));
        self.applied_index = self.applied_index.next();
        self.last_hlc = self.last_hlc.max(commit.last_hlc());
        let stamp = self.stamps.entry(origin.region).or_default();
        *stamp = (*stamp).max(commit.last_hlc());
        self.log_bytes += size_bytes;
        Ok(self.applied_index)
    }

    /// Takes note that all rows of another region were joined into those here. The log does not hold what came so.
    pub fn join(&mut self, source: &Self) {
        self.vector.merge(&source.vector);
        self.last_hlc = self.last_hlc.max(source.last_hlc);
        for (region, theirs) in &source.stamps {
            let stamp = self.stamps.entry(*region).or_default();
            *stamp = (*stamp).max(*theirs);
            // Else this region might promise what its clock does not keep.
            self.last_hlc = self.last_hlc.max(*theirs);
        }
    }

    pub fn log_entries(&self) -> u64 {
        self.applied_index.0 + 1 - self.first_index.0
    }
}

/// How `commit` relates to what `vector` covers.
pub fn delivery(vector: &VersionVector, commit: &Commit) -> Delivery {
    let applied = vector.get(&commit.origin);
    // `<=`: all its seqs were applied.
    if commit.last_seq() <= applied {
        if mutation::is_on(Mutation::ApplyTwice) {
            return Delivery::Next;
        }
        return Delivery::Duplicate;
    }
    if commit.first_seq <= applied {
        return Delivery::Overlapping;
    }
    let follows = commit.first_seq == applied + 1 || mutation::is_on(Mutation::SkipGap);
    let is_covered = vector.covers_all(&commit.deps) || mutation::is_on(Mutation::SkipDependencies);
    if follows && is_covered {
        Delivery::Next
    } else {
        Delivery::Early
    }
}

#[cfg(test)]
#[path = "partition_test.rs"]
mod tests;
