//! The unit of consensus for one partition within a region (decision 0018). Applying an entry to
//! the same rows always produces the same writes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::ids::{Incarnation, LogIndex};
use crate::model::objects::PackChange;
use crate::model::objects::import::ImportFlag;
use crate::model::partitions::repair::RowRepair;
use crate::model::records::change::{Change, Delta, EncodedCommit};
use crate::model::records::idempotency::{IdempotencyRecord, IdempotencyScope};
use crate::model::replication::LogTruncation;
use crate::model::time::WallTime;

/// Returns whether `delta` may release an object lock, which must precede the delete. A version
/// that is restored from a backup has the same form.
fn may_change_lock(delta: &Delta) -> bool {
    let Delta::ObjectRestore { value, .. } = delta else {
        return false;
    };
    value
        .version()
        .is_some_and(|version| !version.is_imported() || version.has_import_flag(ImportFlag::LockChanged))
}

/// The outcome of an idempotent request, with the scope under which it is stored.
pub type DecidedOutcome = (IdempotencyScope, IdempotencyRecord);

/// Identifies an idempotency record that has expired, by its creation time and scope.
pub type AgedOutcome = (WallTime, IdempotencyScope);

/// A partition entry. Applying it depends only on the entry and the stored rows, never on a clock
/// or configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Time at which the entry was prepared, on the preparing node's clock.
    pub at: WallTime,
    /// Commits to append to the partition log, in order: remote commits first, then local commits.
    pub commits: Vec<EncodedCommit>,
    /// Outcomes of writes with idempotency keys, in the order in which the writes were evaluated.
    pub decided: Vec<DecidedOutcome>,
    /// The point up to which the log is truncated.
    pub truncation: Option<LogTruncation>,
    /// Expired idempotency records to purge.
    pub aged: Vec<AgedOutcome>,
    /// Repairs that replace divergent rows with the versions held by most regions. An entry with
    /// repairs does nothing else.
    pub repairs: Vec<RowRepair>,
    /// A step of a resync from another region. An entry with a resync step does nothing else.
    pub resync_step: Option<ResyncStep>,
    /// A new value for the partition state's `lost_incarnation`.
    pub lost_incarnation: Option<Incarnation>,
    /// A change to the pack catalog. An entry with such a change does nothing else.
    pub pack_change: Option<Box<PackChange>>,
    /// 64-bit digest of the leader's rows before this entry. A node with a different digest has
    /// diverged from the committed state.
    pub digest: u64,
}

impl Entry {
    /// Returns whether the entry stores client data. Such an entry may use less of the disk reserve
    /// than the entries that free space (decision 0100).
    pub fn adds_data(&self) -> bool {
        let mut changes = self.commits.iter().flat_map(|next| &next.commit.changes);
        let has_new_values = changes.any(|Change { record, delta }| {
            !record.namespace.is_system() && !delta.is_deletion() && !may_change_lock(delta)
        });
        let stages_rows = matches!(self.resync_step, Some(ResyncStep::Stage { .. }));
        has_new_values || stages_rows || !self.repairs.is_empty()
    }

    /// Returns whether the entry only appends commits, which is the common case.
    pub fn has_only_commits(&self) -> bool {
        let Self {
            decided,
            truncation,
            aged,
            repairs,
            resync_step,
            lost_incarnation,
            pack_change,
            at: _,
            commits: _,
            digest: _,
        } = self;
        decided.is_empty()
            && truncation.is_none()
            && aged.is_empty()
            && repairs.is_empty()
            && resync_step.is_none()
            && lost_incarnation.is_none()
            && pack_change.is_none()
    }
}

/// A step in resyncing a partition from another region's rows (decision 0027). Every replica
/// executes the same steps and ends up with the same rows. Variant order is persisted, so only
/// append new variants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ResyncStep {
    /// Stages one chunk of rows. The first chunk replaces any data left by an earlier attempt.
    Stage {
        /// Zero-based index of the chunk.
        number: u32,
        /// The chunk as sent by the source region.
        chunk: Bytes,
    },
    /// Merges the staged rows into the partition once all chunks are staged.
    Join,
    /// Starts the partition empty, because no other region has any rows.
    StartEmpty,
    /// Discards the staged chunks.
    Discard,
    /// Redacts log entries. Requires feature level 3. This step is independent of any resync, and is
    /// stored here because the format of [`Entry`] cannot gain fields.
    RedactLog(Vec<Redaction>),
}

/// The changes to remove from one log entry (decision 0116).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redaction {
    pub index: LogIndex,
    /// Positions of the changes in the commit.
    pub changes: Vec<usize>,
    /// Whether the notifications of the changes are delivered. Otherwise they remain, so that their
    /// sinks report a gap.
    pub is_delivered: bool,
}
