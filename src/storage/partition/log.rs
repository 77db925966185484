//! Reads a partition's log for shipping, relaying and truncation.

use std::ops::{ControlFlow, Range};

use atoll_core::format::keys::log::{LogKey, LogSeqKey, decode_log_index};
use atoll_core::format::values::{self, CommitHeader};
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{LogIndex, PartitionId, Seq};
use atoll_core::model::records::change::Commit;
use atoll_core::model::replication::LogEntryMeta;
use atoll_runtime::env::store::{Family, Store};
use bytes::Bytes;

use crate::database::continue_if;
use crate::partition::rows::{ReadError, scan};

/// Number of commits fetched by point lookup before switching to a sequential scan. Most requested
/// commits are recent, so a lookup finds them in the memtable, whereas a scan has to seek in every
/// table.
const POINT_LOOKUPS_MAX: usize = 8;
/// Maximum number of consecutive entries from other replicas to skip while scanning the log for one
/// replica's commits. At this limit, the scan switches back to point lookups.
const SKIPPED_ENTRIES_MAX: usize = 16;
/// Size at which [`visit_commits`] ends a batch. A redaction rewrites one batch in a single write.
const BATCH_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub header: CommitHeader,
    pub commit: Bytes,
}

/// Calls `visit` for each log entry starting at `first`, passing the metadata needed to plan a log
/// truncation. Stops when `visit` returns `false` or the log ends.
pub fn marks_from(
    store: &dyn Store,
    partition: PartitionId,
    first: LogIndex,
    mut visit: impl FnMut(LogEntryMeta) -> bool,
) -> Result<(), ReadError> {
    let range = LogKey::range(partition, first, LogIndex(u64::MAX));
    scan(store, Family::Log, &range, |key, value| {
        let header = values::peek_commit(value)?;
        let mark = LogEntryMeta {
            index: LogKey::decode(key)?.index,
            first_seq: header.first_seq,
            last: header.last(),
            last_hlc: header.hlc.plus(header.changes - 1),
            size_bytes: value.len() as u64,
        };
        Ok(continue_if(visit(mark)))
    })
}

/// Calls `visit` for a batch of the commits in `entries`. Returns the index at which to continue,
/// which is that of the current commit if `visit` returns `Break`.
pub fn visit_commits(
    store: &dyn Store,
    partition: PartitionId,
    entries: Range<LogIndex>,
    mut visit: impl FnMut(LogIndex, &Commit) -> ControlFlow<()>,
) -> Result<LogIndex, ReadError> {
    let range = LogKey::range(partition, entries.start, entries.end);
    let mut next = entries.end;
    let mut bytes = 0;
    scan(store, Family::Log, &range, |key, value| {
        let index = LogKey::decode(key)?.index;
        if bytes >= BATCH_BYTES || visit(index, &values::decode_commit(value)?).is_break() {
            next = index;
            return Ok(ControlFlow::Break(()));
        }
        bytes += value.len();
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(next)
}

/// Calls `visit` with one replica's commits in sequence order, starting at or after `first`. Stops
/// when `visit` returns `Break` or the log ends. Concurrent log truncation can leave a gap in the
/// sequence, which `visit` must detect. A redacted commit is incomplete, so it ends the sequence.
///
/// A long backlog is scanned sequentially, which costs one iterator step per commit instead of a
/// lookup in every SST file. Long runs of entries from other replicas are skipped using the
/// sequence index.
pub fn commits_from(
    store: &dyn Store,
    partition: PartitionId,
    first: Dot,
    mut visit: impl FnMut(LogEntry) -> ControlFlow<()>,
) -> Result<(), ReadError> {
    let mut visit = |entry: LogEntry| {
        if values::is_redacted_commit(&entry.commit) {
            ControlFlow::Break(())
        } else {
            visit(entry)
        }
    };
    let mut next = first;
    loop {
        let mut lookups = 0;
        let mut scan_from = None;
        let range = LogSeqKey::range(partition, next.replica, next.seq, Seq::MAX);
        scan(store, Family::LogSeqs, &range, |_, index| {
            let index = decode_log_index(index)?;
            if lookups == POINT_LOOKUPS_MAX {
                scan_from = Some(index);
                return Ok(ControlFlow::Break(()));
            }
            lookups += 1;
            let Some(commit) = store.get(Family::Log, &LogKey { partition, index }.encode())? else {
                // This entry and all earlier ones were truncated after the index was read.
                return Ok(ControlFlow::Break(()));
            };
            let header = values::peek_commit(&commit)?;
            next.seq = header.last().seq + 1;
            Ok(visit(LogEntry { header, commit }))
        })?;
        let Some(index) = scan_from else { return Ok(()) };
        let mut skipped = 0;
        let range = LogKey::range(partition, index, LogIndex(u64::MAX));
        scan(store, Family::Log, &range, |_, commit| {
            let header = values::peek_commit(commit)?;
            if header.origin != next.replica {
                skipped += 1;
                return Ok(continue_if(skipped < SKIPPED_ENTRIES_MAX));
            }
            skipped = 0;
            next.seq = header.last().seq + 1;
            let commit = Bytes::copy_from_slice(commit);
            Ok(visit(LogEntry { header, commit }))
        })?;
        // The log ended or `visit` stopped the scan.
        if skipped < SKIPPED_ENTRIES_MAX {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use atoll_core::model::ids::{Incarnation, ReplicaId};

    use super::*;
    use crate::MemoryStore;
    use crate::partition::snapshot_test_kit::{PARTITION, Writer, put};

    /// Builds a log with alternating runs of commits from `us` and `eu`, of the given lengths.
    fn log(runs: &[usize]) -> Arc<dyn Store> {
        let store: Arc<dyn Store> = Arc::new(MemoryStore::new());
        let mut local = Writer::new(Arc::clone(&store), PARTITION, "ap");
        let mut writers =
            ["us", "eu"].map(|region| Writer::new(Arc::new(MemoryStore::new()), PARTITION, region));
        let mut sizes = 0..;
        for (turn, run) in runs.iter().enumerate() {
            for bytes in sizes.by_ref().take(*run) {
                local.apply(&writers[turn % 2].write(&[put(0, bytes)]));
            }
        }
        store
    }

    #[test]
    fn interleaved_commits_are_read_once_and_in_order() {
        let store = log(&[3, 40, 30, 16, 10, 1, 9, 60, 1, 17, 25, 15, 2]);
        let us = ReplicaId {
            region: "us".parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        let mut all = Vec::new();
        let collect = |mark: LogEntryMeta| {
            all.push(mark.last);
            true
        };
        marks_from(store.as_ref(), PARTITION, LogIndex(0), collect).unwrap();
        all.retain(|last| last.replica == us);
        assert_eq!(all.len(), 80);
        for (number, first) in all.iter().enumerate() {
            for limit in [1, 8, 9, 30, 100] {
                let mut found = Vec::new();
                let visit = |entry: LogEntry| {
                    found.push(entry.header.last());
                    continue_if(found.len() < limit)
                };
                commits_from(store.as_ref(), PARTITION, *first, visit).unwrap();
                let expected: Vec<Dot> = all.iter().copied().skip(number).take(limit).collect();
                assert_eq!(found, expected);
            }
        }
    }
}
