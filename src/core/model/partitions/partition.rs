//! The state of one partition in one region: its log range and the changes that it has applied.
//!
//! Invariants, numbered as in docs/internals/invariants.md:
//!
//! 1. The local replica's entry in `vector` is the last sequence number that it issued.
//! 2. `applied_index` covers every entry whose changes are in the rows.
//! 3. Version vectors never regress.
//! 4. Timestamps of local commits increase.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::causality::{Dot, Lineage, Releases, VersionVector};
use crate::model::ids::{Incarnation, LogIndex, PartitionCount, PartitionId, RegionId, ReplicaId, Seq};
use crate::model::objects::SearchIndexes;
use crate::model::partitions::partitioning::partition_of;
use crate::model::records::RecordId;
use crate::model::records::change::{Change, Commit, CommitTrailer};
use crate::model::records::rows::TombstoneTally;
use crate::model::time::{Hlc, WallTime};

/// The replication state of a partition. Persisted with every batch of rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    pub partition: PartitionId,
    /// The last log entry that has been applied to the stored rows.
    pub applied_index: LogIndex,
    /// The first retained log entry, or `applied_index + 1` if the log is empty.
    pub first_index: LogIndex,
    /// Version vector of all applied changes. Serves as the causal context of every row.
    pub vector: VersionVector,
    /// The predecessors of the incarnations in `vector`. Stored under a separate key, because the
    /// lineage rarely changes.
    #[serde(skip)]
    pub lineage: Lineage,
    /// Stored under a separate key, because only releases change the summary.
    #[serde(skip)]
    pub releases: Arc<Releases>,
    /// The highest timestamp of any applied commit.
    pub last_hlc: Hlc,
    /// The highest applied timestamp from each region. Session tokens are checked against these.
    pub timestamps: BTreeMap<RegionId, Hlc>,
    /// Total size of the retained log entries.
    pub log_bytes: u64,
    /// Total number of conflict log entries that this partition has written.
    pub losing_versions_written: u64,
    /// The tombstones in the stored rows.
    pub tombstones: TombstoneTally,
    pub unlogged: Unlogged,
    /// The latest incarnation of this region that is known to have lost data, typically because its
    /// changes came back from another region. Its unshipped changes may be gone (decision 0081).
    pub lost_incarnation: Option<Incarnation>,
    /// The search indexes of this replica, which are local to the node and stored separately.
    #[serde(skip)]
    pub search_indexes: SearchIndexes,
}

/// Bounds on the changes to a partition's rows that its log does not contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Unlogged {
    /// The highest timestamp of a change that was truncated, or received through a resync.
    pub through: Hlc,
    /// The last log entry before the most recent resync.
    pub resynced_after: LogIndex,
    /// Time at which anti-entropy last replaced rows.
    pub repaired_at: WallTime,
}

/// A commit is inconsistent with the applied state. This only results from a protocol violation by
/// a peer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommitRejection {
    #[error("commit {first} does not follow seq {applied}")]
    Gap { first: Dot, applied: Seq },
    /// Part of the commit was already applied. A replica reused a sequence number, or split its
    /// changes into commits in two different ways.
    #[error(
        "commit {first}-{last_seq} overlaps the changes applied up to {applied}: a sequence \
         number was reused; re-admit {} as a new incarnation",
        .first.replica
    )]
    Overlap { first: Dot, last_seq: Seq, applied: Seq },
    /// A peer sent changes that originated in the local replica but are unknown locally. The local
    /// replica has lost part of its log, for example in a restore from backup, and would reuse the
    /// sequence numbers of those changes.
    #[error(
        "commit {first} originated in this region, but the local history ends at seq {applied}: \
         data was lost; re-admit {} as a new incarnation",
        .first.replica
    )]
    LocalReplica { first: Dot, applied: Seq },
    #[error("commit {first} was sent for partition {partition}, but {record:?} belongs to partition {home}")]
    Misplaced {
        first: Dot,
        partition: PartitionId,
        record: Box<RecordId>,
        home: PartitionId,
    },
    /// The commit depends on changes that this partition has not applied.
    #[error("commit {first} depends on changes that have not been applied yet")]
    MissingDependencies { first: Dot },
}

impl CommitRejection {
    pub(crate) fn overlap(vector: &VersionVector, commit: &Commit) -> Self {
        Self::Overlap {
            first: commit.change_meta(0).dot,
            last_seq: commit.last_seq(),
            applied: vector.get(&commit.origin),
        }
    }
}

/// The position of an incoming commit relative to the applied changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitOrder {
    Duplicate,
    Next,
    /// A preceding commit or a dependency must be applied first.
    Early,
    /// Part of the commit was already applied. See [`CommitRejection::Overlap`].
    Overlapping,
}

impl PartitionState {
    pub fn new(partition: PartitionId) -> Self {
        Self {
            partition,
            applied_index: LogIndex(0),
            first_index: LogIndex(1),
            vector: VersionVector::new(),
            lineage: Lineage::default(),
            releases: Arc::default(),
            last_hlc: Hlc::ZERO,
            timestamps: BTreeMap::new(),
            log_bytes: 0,
            losing_versions_written: 0,
            lost_incarnation: None,
            tombstones: TombstoneTally::default(),
            unlogged: Unlogged::default(),
            search_indexes: SearchIndexes::default(),
        }
    }

    /// Completes a decoded state with its stored lineage, which restores the pruned entries of the
    /// version vector.
    pub fn restore_lineage(&mut self, lineage: Lineage) {
        self.vector = lineage.expand(&self.vector);
        self.lineage = lineage;
    }

    /// Validates a commit that a peer sent for this partition. Must be called before the commit is
    /// persisted, because the stored log is trusted.
    pub fn check_remote(
        &self,
        local: ReplicaId,
        count: PartitionCount,
        commit: &Commit,
    ) -> Result<(), CommitRejection> {
        let origin = commit.origin;
        let first = commit.change_meta(0).dot;
        let applied = self.vector.get(&origin);
        // A restored region recovers the changes of its other incarnations from its peers. Those
        // incarnations can be later than the current one if the clock was restored along with the
        // disk.
        if origin == local && commit.last_seq() > applied {
            return Err(CommitRejection::LocalReplica { first, applied });
        }
        for Change { record, .. } in &commit.changes {
            let home = partition_of(&record.namespace, &record.key, count);
            if home != self.partition {
                return Err(CommitRejection::Misplaced {
                    first,
                    partition: self.partition,
                    record: Box::new(record.clone()),
                    home,
                });
            }
        }
        Ok(())
    }

    /// Records `commit` as the next applied log entry, with a size of `size_bytes`. A rejected
    /// commit leaves the state unchanged.
    pub fn advance(&mut self, commit: &Commit, size_bytes: u64) -> Result<LogIndex, CommitRejection> {
        let origin = commit.origin;
        let first = commit.change_meta(0).dot;
        let applied = self.vector.get(&origin);
        let mut has_gap = first.seq > applied + 1;
        inject_bug!(SkipGap, has_gap = false);
        if has_gap {
            return Err(CommitRejection::Gap { first, applied });
        }
        // `<=`: the first sequence number has already been applied.
        let mut overlaps = first.seq <= applied;
        inject_bug!(ApplyTwice, overlaps = false);
        if overlaps {
            return Err(CommitRejection::overlap(&self.vector, commit));
        }
        let mut is_covered = self.vector.covers_all(&commit.deps);
        inject_bug!(SkipDependencies, is_covered = true);
        if !is_covered {
            return Err(CommitRejection::MissingDependencies { first });
        }
        self.vector.advance(origin, commit.last_seq().max(applied));
        self.lineage.record(commit);
        self.applied_index = self.applied_index.next();
        self.last_hlc = self.last_hlc.max(commit.last_hlc());
        let timestamp = self.timestamps.entry(origin.region).or_default();
        *timestamp = (*timestamp).max(commit.last_hlc());
        self.log_bytes += size_bytes;
        Ok(self.applied_index)
    }

    /// Adds the releases of an applied commit to [`Self::releases`].
    pub fn record_releases(&mut self, trailer: &CommitTrailer) {
        if !trailer.frontier.is_empty() {
            Arc::make_mut(&mut self.releases).add(&trailer.frontier, &trailer.buckets);
        }
    }

    /// Merges the source region's version vector and timestamps at the end of a resync, once all
    /// its rows have been merged. Changes obtained through a resync are not in the local log.
    pub fn join(&mut self, source: &Self) {
        self.unlogged.through = self.unlogged.through.max(source.last_hlc);
        self.unlogged.resynced_after = self.applied_index;
        self.vector.merge(&source.vector);
        self.lineage.merge(&source.lineage);
        Arc::make_mut(&mut self.releases).add(&source.releases.frontier, &source.releases.buckets);
        self.last_hlc = self.last_hlc.max(source.last_hlc);
        for (region, remote) in &source.timestamps {
            let timestamp = self.timestamps.entry(*region).or_default();
            *timestamp = (*timestamp).max(*remote);
            // Otherwise this region could close a timestamp that its clock has not passed.
            self.last_hlc = self.last_hlc.max(*remote);
        }
    }

    pub fn log_entries(&self) -> u64 {
        self.applied_index.0 + 1 - self.first_index.0
    }
}

/// Classifies `commit` relative to the changes that `vector` covers.
pub fn delivery(vector: &VersionVector, commit: &Commit) -> CommitOrder {
    let applied = vector.get(&commit.origin);
    // `<=`: all of the commit's sequence numbers have been applied.
    if commit.last_seq() <= applied {
        inject_bug!(ApplyTwice, return CommitOrder::Next);
        return CommitOrder::Duplicate;
    }
    if commit.first_seq <= applied {
        return CommitOrder::Overlapping;
    }
    let mut follows = commit.first_seq == applied + 1;
    inject_bug!(SkipGap, follows = true);
    let mut is_covered = vector.covers_all(&commit.deps);
    inject_bug!(SkipDependencies, is_covered = true);
    if follows && is_covered {
        CommitOrder::Next
    } else {
        CommitOrder::Early
    }
}

#[cfg(test)]
#[path = "partition_test.rs"]
mod tests;
