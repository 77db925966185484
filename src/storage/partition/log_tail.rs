//! Locates the position of a log consumer in a partition's log.
//!
//! A position is a version vector, and regions order concurrent commits differently. The commits
//! that a position covers are therefore not always a prefix of the local log.

use std::ops::ControlFlow;

use atoll_core::format::keys::log::{LogKey, LogSeqKey, decode_log_index, decode_resolutions};
use atoll_core::format::values::{self, CommitHeader};
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{LogIndex, PartitionId, ReplicaId, Seq};
use atoll_core::model::limits;
use atoll_core::model::records::change::Commit;
use atoll_core::model::services::Resolution;
use atoll_core::model::time::Hlc;
use atoll_runtime::env::store::{Family, Store};

use crate::partition::rows::{ReadError, read_value, scan};

/// The first log entry that a position does not cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextEntry {
    At(LogIndex),
    /// The position covers every applied change.
    End,
    /// A change after the position was truncated, or was received through a resync.
    Gap,
}

/// Read access to a partition's log. All methods block on disk I/O.
pub struct LogTail<'a> {
    pub store: &'a dyn Store,
    pub partition: PartitionId,
    /// The changes that the partition has applied.
    pub applied: &'a VersionVector,
}

impl LogTail<'_> {
    pub fn next_entry(&self, position: &VersionVector) -> Result<NextEntry, ReadError> {
        let mut first = None;
        for Dot { replica, .. } in self.applied.iter().filter(|dot| !position.covers(dot)) {
            let Some(index) = self.index_of(replica, position.get(&replica) + 1)? else {
                return Ok(NextEntry::Gap);
            };
            first = Some(first.unwrap_or(index).min(index));
        }
        Ok(first.map_or(NextEntry::End, NextEntry::At))
    }

    /// Returns the index of the entry that contains a change.
    fn index_of(&self, replica: ReplicaId, seq: Seq) -> Result<Option<LogIndex>, ReadError> {
        let key = self.seq_key(replica, seq);
        if let found @ Some(_) = read_value(self.store, Family::LogSeqs, &key, decode_log_index)? {
            return Ok(found);
        }
        // Restarts of expired collections can double the number of changes in a commit.
        let changes_max = 2 * limits::COMMIT_CHANGES_MAX as u64;
        let from = self.seq_key(replica, seq.saturating_sub(changes_max));
        let Some((_, index)) = self.store.last(Family::LogSeqs, &from, &key)? else {
            return Ok(None);
        };
        let index = decode_log_index(&index)?;
        Ok(self
            .header(index)?
            .filter(|header| header.last().seq >= seq)
            .map(|_| index))
    }

    fn header(&self, index: LogIndex) -> Result<Option<CommitHeader>, ReadError> {
        let key = LogKey {
            partition: self.partition,
            index,
        }
        .encode();
        read_value(self.store, Family::Log, &key, values::peek_commit)
    }

    /// Advances `position` past the changes that directly follow it and are not in the log.
    pub fn skip_gaps(&self, position: &mut VersionVector) -> Result<(), ReadError> {
        for dot in self.applied.iter() {
            if !position.covers(&dot)
                && self
                    .index_of(dot.replica, position.get(&dot.replica) + 1)?
                    .is_none()
            {
                let next = self.commit_from(dot.replica, position.get(&dot.replica) + 1)?;
                position.advance(dot.replica, next.map_or(dot.seq, |(seq, _)| seq - 1));
            }
        }
        Ok(())
    }

    /// Returns the resolutions of a commit's changes, or `None` if the commit was truncated.
    pub fn resolutions(&self, commit: &Commit) -> Result<Option<Vec<(Seq, Resolution)>>, ReadError> {
        let key = self.seq_key(commit.origin, commit.first_seq);
        read_value(self.store, Family::LogSeqs, &key, decode_resolutions)
    }

    /// Returns the position that covers exactly the entries before `first`.
    pub fn position_before(&self, first: LogIndex) -> Result<VersionVector, ReadError> {
        self.position_excluding(|index| Ok(index >= first))
    }

    /// Returns the position that covers exactly the commits that end before `timestamp`.
    pub fn position_at(&self, timestamp: Hlc) -> Result<VersionVector, ReadError> {
        self.position_excluding(|index| {
            let header = self.header(index)?;
            Ok(header.is_none_or(|header| header.hlc.plus(header.changes) > timestamp))
        })
    }

    /// Searches each replica's commits for the first one that `is_excluded`, which must also hold
    /// for all later commits of the replica.
    fn position_excluding(
        &self,
        is_excluded: impl Fn(LogIndex) -> Result<bool, ReadError>,
    ) -> Result<VersionVector, ReadError> {
        let mut position = VersionVector::new();
        for Dot { replica, seq } in self.applied.iter() {
            let mut low = 1;
            let mut high = seq + 1;
            let mut covered = seq;
            while low < high {
                let middle = low.midpoint(high);
                match self.commit_from(replica, middle)? {
                    Some((first, index)) if !is_excluded(index)? => low = first + 1,
                    Some((first, _)) => {
                        high = middle;
                        covered = covered.min(first - 1);
                    }
                    None => high = middle,
                }
            }
            position.advance(replica, covered);
        }
        Ok(position)
    }

    /// Returns the first logged commit of `replica` that starts at or after `seq`.
    fn commit_from(&self, replica: ReplicaId, seq: Seq) -> Result<Option<(Seq, LogIndex)>, ReadError> {
        let range = LogSeqKey::range(self.partition, replica, seq, Seq::MAX);
        let mut found = None;
        scan(self.store, Family::LogSeqs, &range, |key, index| {
            found = Some((LogSeqKey::decode(key)?.first_seq, decode_log_index(index)?));
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    fn seq_key(&self, origin: ReplicaId, first_seq: Seq) -> Vec<u8> {
        let partition = self.partition;
        LogSeqKey {
            partition,
            origin,
            first_seq,
        }
        .encode()
    }
}
