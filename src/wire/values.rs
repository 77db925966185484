//! What stands under the storage keys: rows, summaries, usage, log entries, partition states, ledger entries. Each starts with
//! a format number of its own.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::model::change::{Change, Commit, EncodedCommit};
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{ReplicaId, Seq};
use crate::model::object::ObjectValue;
use crate::model::partition::PartitionState;
use crate::model::record::{RecordType, RowId, Version};
use crate::model::rows::{LossReason, LostValue, Row};
use crate::model::usage::Usage;
use crate::model::vector::{Dot, VersionVector};
use crate::model::workspace::{RecordedLoser, Summary};
use crate::wire::codec::{self, DecodeError};

const ROW_FORMAT: u8 = 1;
const SUMMARY_FORMAT: u8 = 1;
const USAGE_FORMAT: u8 = 1;
const COMMIT_FORMAT: u8 = 1;
const PARTITION_STATE_FORMAT: u8 = 2;
const LEDGER_FORMAT: u8 = 1;
const LOST_OBJECT_FORMAT: u8 = 1;
const UNUSED_FORMAT: u8 = 1;

/// The bytes of a row. They go into the digest: equal rows have equal bytes.
#[must_use]
pub fn encode_row(row: &Row) -> Vec<u8> {
    codec::encode_versioned(ROW_FORMAT, row)
}

/// Reads what [`encode_row`] wrote of a record of this type.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_row(record_type: RecordType, bytes: &[u8]) -> Result<Row, DecodeError> {
    let row: Row = codec::decode_versioned("a row", ROW_FORMAT, bytes)?;
    if row.record_type() != record_type {
        return Err(DecodeError::new("a row", "its type does not match its record"));
    }
    Ok(row)
}

/// The bytes of a summary.
#[must_use]
pub fn encode_summary(summary: &Summary) -> Vec<u8> {
    codec::encode_versioned(SUMMARY_FORMAT, summary)
}

/// Reads what [`encode_summary`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_summary(bytes: &[u8]) -> Result<Summary, DecodeError> {
    let summary: Summary = codec::decode_versioned("a summary", SUMMARY_FORMAT, bytes)?;
    if summary == Summary::Register(Vec::new()) {
        return Err(DecodeError::new(
            "a summary",
            "it describes a register with no versions",
        ));
    }
    Ok(summary)
}

/// The bytes of how much a namespace takes.
#[must_use]
pub fn encode_usage(usage: &Usage) -> Vec<u8> {
    codec::encode_versioned(USAGE_FORMAT, usage)
}

/// Reads what [`encode_usage`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_usage(bytes: &[u8]) -> Result<Usage, DecodeError> {
    codec::decode_versioned("namespace usage", USAGE_FORMAT, bytes)
}

/// The bytes of when somebody found that nobody refers to a chunk.
#[must_use]
pub fn encode_unused_since(found: WallTime) -> Vec<u8> {
    codec::encode_versioned(UNUSED_FORMAT, &found)
}

/// Reads what [`encode_unused_since`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_unused_since(bytes: &[u8]) -> Result<WallTime, DecodeError> {
    codec::decode_versioned("a chunk's unused-since time", UNUSED_FORMAT, bytes)
}

/// The bytes of a commit: the same in the log and between regions, so that shipping copies them as they are.
#[must_use]
pub fn encode_commit(commit: &Commit) -> Vec<u8> {
    codec::encode_versioned(COMMIT_FORMAT, commit)
}

/// Reads what [`encode_commit`] wrote, and checks what a peer could have made up.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_commit(bytes: &[u8]) -> Result<Commit, DecodeError> {
    let commit: Commit = codec::decode_versioned("a commit", COMMIT_FORMAT, bytes)?;
    let error = |detail: &str| Err(DecodeError::new("a commit", detail));
    if commit.changes.is_empty() {
        return error("it has no changes");
    }
    if commit.first_seq == 0
        || commit
            .first_seq
            .checked_add(commit.changes.len() as u64)
            .is_none()
    {
        return error("its sequence numbers are out of range");
    }
    if commit.hlc.0.checked_add(commit.changes.len() as u64).is_none() {
        return error("its timestamps are out of range");
    }
    if commit.deps.get(&commit.origin) != 0 {
        return error("it depends on its own origin");
    }
    if !commit.changes.iter().all(Change::fits) {
        return error("it has a change that does not match its record type");
    }
    Ok(commit)
}

impl From<Commit> for EncodedCommit {
    fn from(commit: Commit) -> Self {
        Self {
            bytes: encode_commit(&commit).into(),
            commit,
        }
    }
}

impl TryFrom<Bytes> for EncodedCommit {
    type Error = DecodeError;

    fn try_from(bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(Self {
            commit: decode_commit(&bytes)?,
            bytes,
        })
    }
}

/// What a commit's bytes say about it before its changes are decoded: the front of [`Commit`], field by field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitHeader {
    /// The replica whose changes these are.
    pub origin: ReplicaId,
    /// The seq of the first.
    pub first_seq: Seq,
    /// The stamp of the first.
    pub hlc: Hlc,
    /// What its origin had seen.
    pub deps: VersionVector,
    /// How many changes follow: the length that stands before a list.
    pub changes: u64,
}

impl CommitHeader {
    /// The last change.
    #[must_use]
    pub fn last(&self) -> Dot {
        Dot {
            replica: self.origin,
            seq: self.first_seq + self.changes - 1,
        }
    }
}

/// The header of an encoded commit.
///
/// # Errors
/// [`DecodeError`].
pub fn peek_commit(bytes: &[u8]) -> Result<CommitHeader, DecodeError> {
    match bytes.split_first() {
        Some((&COMMIT_FORMAT, rest)) => {
            let (header, _) = codec::decode_prefix::<CommitHeader>("a commit", rest)?;
            // As in `decode_commit`; `CommitHeader::last` relies on it, also where the disk has changed the bytes.
            if header.changes == 0 || header.first_seq.checked_add(header.changes).is_none() {
                return Err(DecodeError::new(
                    "a commit",
                    "its sequence numbers are out of range",
                ));
            }
            Ok(header)
        }
        _ => Err(DecodeError::new("a commit", "its format is unknown")),
    }
}

/// The bytes of a partition's state.
#[must_use]
pub fn encode_partition_state(state: &PartitionState) -> Vec<u8> {
    codec::encode_versioned(PARTITION_STATE_FORMAT, state)
}

/// Reads what [`encode_partition_state`] wrote, and checks what the partition counts on from then on.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_partition_state(bytes: &[u8]) -> Result<PartitionState, DecodeError> {
    const WHAT: &str = "a partition state";
    let state: PartitionState = codec::decode_versioned(WHAT, PARTITION_STATE_FORMAT, bytes)?;
    // Indexes count from 1, and an empty log begins right after what was applied.
    let end = state.applied_index.0.checked_add(1);
    if end.is_none_or(|end| !(1..=end).contains(&state.first_index.0)) {
        return Err(DecodeError::new(WHAT, "its first log index is out of range"));
    }
    // No commit has the last seq that there is (see `decode_commit`), and the one after what was applied must exist.
    if state.vector.iter().any(|dot| dot.seq == Seq::MAX) {
        return Err(DecodeError::new(WHAT, "its sequence numbers are out of range"));
    }
    Ok(state)
}

/// An entry of the conflict ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// The record.
    pub record: crate::model::record::RecordId,
    /// The map field, if it was one.
    pub field: Option<crate::model::ids::SubKey>,
    /// What is visible instead.
    pub winner: Version,
    /// What is not.
    pub loser: Version,
    /// The bytes that lost, of an object those of [`encode_lost_object`]; none if a delete lost.
    pub value: Option<Bytes>,
    /// Why.
    pub reason: LossReason,
}

impl From<RecordedLoser> for LedgerEntry {
    fn from(recorded: RecordedLoser) -> Self {
        let RecordedLoser {
            row: RowId { record, sub_key },
            loser,
        } = recorded;
        Self {
            record,
            field: sub_key,
            winner: loser.winner,
            loser: loser.loser,
            value: loser.value.map(|value| match value {
                LostValue::Bytes(bytes) => bytes,
                LostValue::Object(value) => encode_lost_object(&value).into(),
            }),
            reason: loser.reason,
        }
    }
}

/// The bytes of what an object has lost: it names the chunks, which stay for a while.
#[must_use]
pub fn encode_lost_object(value: &ObjectValue) -> Vec<u8> {
    codec::encode_versioned(LOST_OBJECT_FORMAT, value)
}

/// Reads what [`encode_lost_object`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_lost_object(bytes: &[u8]) -> Result<ObjectValue, DecodeError> {
    codec::decode_versioned("a losing object version", LOST_OBJECT_FORMAT, bytes)
}

/// The bytes of a ledger entry.
#[must_use]
pub fn encode_ledger_entry(entry: &LedgerEntry) -> Vec<u8> {
    codec::encode_versioned(LEDGER_FORMAT, entry)
}

/// Reads what [`encode_ledger_entry`] wrote.
///
/// # Errors
/// [`DecodeError`].
pub fn decode_ledger_entry(bytes: &[u8]) -> Result<LedgerEntry, DecodeError> {
    codec::decode_versioned("a conflict log entry", LEDGER_FORMAT, bytes)
}

#[cfg(test)]
#[path = "values_test.rs"]
mod tests;
