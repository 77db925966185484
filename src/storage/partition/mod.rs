//! On-disk partition storage: row access for the model, atomic entries, and snapshots.
//!
//! Invariant 2: an entry's log entries, rows, listing index, conflict log, digest leaves and
//! `applied_index` share one write set, so a crash preserves all of them or none.

mod dropping;
mod entry;
mod erasure;
mod joining;
mod lifecycle_changes;
mod load;
mod log;
mod log_tail;
mod metadata;
mod object_reader;
mod outcomes;
mod purge_index;
mod references;
mod row_writer;
mod rows;
mod scrub;
mod search_index;
mod snapshot_install;
mod snapshot_receiver;
#[cfg(test)]
mod snapshot_rejection_test;
mod snapshot_source;
mod snapshot_stream;
#[cfg(test)]
mod snapshot_test_kit;
mod staged;

pub use dropping::{ReplicaDrop, finish_drops, highest_log_id, read_drop};
pub use entry::{BuiltEntry, DELIVERED_RULE_ID, EntryBuilder, EntryError};
pub use erasure::{
    discard_staged_snapshot, erasable_conflicts, erasable_outcomes, erasable_rows, has_logged,
    has_raft_entries, has_staged,
};
pub use joining::{IncomingRows, check_join_space, join_rows};
pub use load::{LoadError, LoadedPartition, load};
pub use log::{LogEntry, commits_from, marks_from, visit_commits};
pub use log_tail::{LogTail, NextEntry};
#[cfg(test)]
pub(crate) use metadata::set_synced;
pub use metadata::{
    InitialSync, is_synced, read_applied, read_checkpoint, read_digest, read_position, read_state,
    set_all_synced,
};
pub use object_reader::ObjectRowReader;
pub use outcomes::{expired_outcomes, outcome_bytes};
pub use purge_index::{PurgeBatch, PurgeEntries, PurgeScan};
pub use rows::{ReadError, StoredRows, get_each, read_value, scan, scan_in_order};
pub use scrub::{PartitionScrubber, derived_rows_in, rows_changed};
pub use search_index::{SearchIndex, SearchIndexGoal};
pub use snapshot_install::finish_installs;
pub use snapshot_receiver::SnapshotReceiver;
pub use snapshot_source::{SentChunk, SnapshotSource, SourceError};
pub use snapshot_stream::{PartitionSlot, SnapshotInconsistency};
pub use staged::SnapshotError;
