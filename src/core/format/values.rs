//! Encodings of stored values: rows, summaries, usage, log entries, partition states and conflict
//! log entries. Each has its own format number.

use std::sync::Arc;

use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::model::causality::{Dot, Frontier, Lineage, Releases, VersionVector};
use crate::model::cluster::FeatureLevel;
use crate::model::ids::{ReplicaId, Seq};
use crate::model::namespaces::usage::Usage;
use crate::model::objects::HeldChunk;
use crate::model::objects::object::ObjectValue;
use crate::model::partitions::partition::PartitionState;
use crate::model::records::change::{Change, Commit, CommitTrailer, EncodedCommit};
use crate::model::records::overlay::RowConflict;
use crate::model::records::rows::{LossReason, LostValue, Row, Summary};
use crate::model::records::{RecordType, RowId, Version};
use crate::model::time::{Hlc, WallTime};

const ROW_FORMAT: u8 = 1;
const SUMMARY_FORMAT: u8 = 1;
const USAGE_FORMAT: u8 = 1;
const COMMIT_FORMAT: u8 = 1;
/// A commit followed by the CRC-32C of all preceding bytes.
const CHECKED_COMMIT_FORMAT: u8 = 2;
/// Like [`CHECKED_COMMIT_FORMAT`], with a [`CommitTrailer`] before the checksum.
const EXTENDED_COMMIT_FORMAT: u8 = 3;
/// Like [`CHECKED_COMMIT_FORMAT`], for a log entry with redacted changes.
const REDACTED_COMMIT_FORMAT: u8 = 4;
const PARTITION_STATE_FORMAT: u8 = 3;
const LINEAGE_FORMAT: u8 = 1;
const RELEASES_FORMAT: u8 = 1;
const FRONTIER_FORMAT: u8 = 1;
const CONFLICT_LOG_FORMAT: u8 = 1;
/// A conflict log entry followed by its content type.
const TYPED_CONFLICT_LOG_FORMAT: u8 = 2;
const LOST_OBJECT_FORMAT: u8 = 1;
const UNUSED_FORMAT: u8 = 1;
/// Shares its keys with [`UNUSED_FORMAT`]. Earlier releases replace a marker in this format.
const HELD_FORMAT: u8 = 2;

/// Encodes a row in its canonical form, which digests hash.
///
/// The bytes must depend only on the row, never on the release or the feature level. A later format
/// may therefore be used only for rows that earlier formats cannot represent (decision 0094).
#[must_use]
pub fn encode_row(row: &Row) -> Vec<u8> {
    codec::encode_versioned(ROW_FORMAT, row)
}

/// Decodes the output of [`encode_row`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed or the row's type is not `record_type`.
pub fn decode_row(record_type: RecordType, bytes: &[u8]) -> Result<Row, DecodeError> {
    let row: Row = codec::decode_versioned("a row", ROW_FORMAT, bytes)?;
    if row.record_type() != record_type {
        return Err(DecodeError::new("a row", "its type does not match its record"));
    }
    Ok(row)
}

#[must_use]
pub fn encode_summary(summary: &Summary) -> Vec<u8> {
    codec::encode_versioned(SUMMARY_FORMAT, summary)
}

/// Decodes the output of [`encode_summary`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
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

#[must_use]
pub fn encode_usage(usage: &Usage) -> Vec<u8> {
    codec::encode_versioned(USAGE_FORMAT, usage)
}

/// Decodes the output of [`encode_usage`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_usage(bytes: &[u8]) -> Result<Usage, DecodeError> {
    codec::decode_versioned("namespace usage", USAGE_FORMAT, bytes)
}

/// Encodes the time at which a chunk was found to be unreferenced.
#[must_use]
pub fn encode_unused_since(since: WallTime) -> Vec<u8> {
    codec::encode_versioned(UNUSED_FORMAT, &since)
}

/// Decodes the output of [`encode_unused_since`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_unused_since(bytes: &[u8]) -> Result<WallTime, DecodeError> {
    codec::decode_versioned("a chunk's unused-since time", UNUSED_FORMAT, bytes)
}

/// Encodes the marker of an unreferenced chunk that no deletion has released.
#[must_use]
pub fn encode_held_chunk(held: HeldChunk) -> Vec<u8> {
    codec::encode_versioned(HELD_FORMAT, &held)
}

/// Decodes the output of [`encode_held_chunk`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_held_chunk(bytes: &[u8]) -> Result<HeldChunk, DecodeError> {
    codec::decode_versioned("the marker of a quarantined chunk", HELD_FORMAT, bytes)
}

/// Encodes a commit without a checksum. Nodes use [`EncodedCommit::new`] to select the format.
#[must_use]
pub fn encode_commit(commit: &Commit) -> Vec<u8> {
    codec::encode_versioned(COMMIT_FORMAT, commit)
}

/// Encodes a commit that has redacted changes. It is never applied again, so it needs no trailer.
#[must_use]
pub fn encode_redacted_commit(commit: &Commit) -> Vec<u8> {
    let mut bytes = codec::encode_versioned(REDACTED_COMMIT_FORMAT, commit);
    bytes.extend(commit_checksum(&bytes));
    bytes
}

/// Returns whether a log entry is the output of [`encode_redacted_commit`].
#[must_use]
pub fn is_redacted_commit(bytes: &[u8]) -> bool {
    bytes.first() == Some(&REDACTED_COMMIT_FORMAT)
}

fn commit_checksum(bytes: &[u8]) -> [u8; 4] {
    (crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32).to_le_bytes()
}

/// Decodes and validates a commit of any supported format, which may come from an untrusted peer.
///
/// # Errors
/// [`DecodeError`] if the commit is malformed or inconsistent.
pub fn decode_commit(bytes: &[u8]) -> Result<Commit, DecodeError> {
    decode_with_trailer(bytes).map(|(commit, _)| commit)
}

fn decode_with_trailer(bytes: &[u8]) -> Result<(Commit, CommitTrailer), DecodeError> {
    let error = |detail: &str| Err(DecodeError::new("a commit", detail));
    let (commit, trailer): (Commit, CommitTrailer) = match bytes.split_last_chunk() {
        Some((
            checked @ [
                CHECKED_COMMIT_FORMAT | EXTENDED_COMMIT_FORMAT | REDACTED_COMMIT_FORMAT,
                body @ ..,
            ],
            checksum,
        )) => {
            if *checksum != commit_checksum(checked) {
                return error("its checksum does not match");
            }
            if checked[0] == EXTENDED_COMMIT_FORMAT {
                codec::decode("a commit", body)?
            } else {
                (codec::decode("a commit", body)?, CommitTrailer::default())
            }
        }
        _ => (
            codec::decode_versioned("a commit", COMMIT_FORMAT, bytes)?,
            CommitTrailer::default(),
        ),
    };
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
    if !commit.changes.iter().all(Change::matches_record_type) {
        return error("it has a change that does not match its record type");
    }
    if commit
        .notifications
        .iter()
        .any(|(index, _)| *index >= commit.changes.len())
    {
        return error("it has a notification without a change");
    }
    Ok((commit, trailer))
}

impl EncodedCommit {
    /// Encodes a commit in the format of `level`. Logs, peers and backups store these bytes
    /// unchanged, so the checksum protects a commit from its origin to every reader.
    #[must_use]
    pub fn new(commit: Commit, level: FeatureLevel) -> Self {
        Self::with_trailer(commit, CommitTrailer::default(), level)
    }

    /// Like [`Self::new`]. The trailer must be empty unless some node has activated feature level 3.
    #[must_use]
    pub fn with_trailer(commit: Commit, trailer: CommitTrailer, level: FeatureLevel) -> Self {
        let mut bytes = encode_commit(&commit);
        if !trailer.is_empty() {
            bytes[0] = EXTENDED_COMMIT_FORMAT;
            codec::encode_into(&trailer, &mut bytes);
            bytes.extend(commit_checksum(&bytes));
        } else if level >= FeatureLevel::COMMIT_CHECKSUMS {
            bytes[0] = CHECKED_COMMIT_FORMAT;
            bytes.extend(commit_checksum(&bytes));
        }
        let bytes = bytes.into();
        Self {
            commit,
            trailer,
            bytes,
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl From<Commit> for EncodedCommit {
    fn from(commit: Commit) -> Self {
        Self::new(commit, FeatureLevel::INITIAL)
    }
}

impl TryFrom<Bytes> for EncodedCommit {
    type Error = DecodeError;

    fn try_from(bytes: Bytes) -> Result<Self, DecodeError> {
        if is_redacted_commit(&bytes) {
            return Err(DecodeError::new(
                "a commit",
                "it is redacted and cannot be applied",
            ));
        }
        let (commit, trailer) = decode_with_trailer(&bytes)?;
        Ok(Self {
            commit,
            trailer,
            bytes,
        })
    }
}

/// The leading fields of an encoded [`Commit`], which can be read without decoding the changes. The
/// fields must be declared in the same order as in `Commit`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitHeader {
    /// The replica that created the commit.
    pub origin: ReplicaId,
    /// Sequence number of the first change.
    pub first_seq: Seq,
    /// Timestamp of the first change.
    pub hlc: Hlc,
    /// Causal dependencies: the changes that the origin had applied.
    pub deps: VersionVector,
    /// Number of changes, read from the list's length prefix.
    pub changes: u64,
}

impl CommitHeader {
    /// Returns the dot (replica ID and sequence number) of the commit's last change.
    #[must_use]
    pub fn last(&self) -> Dot {
        Dot {
            replica: self.origin,
            seq: self.first_seq + self.changes - 1,
        }
    }
}

/// Decodes only the header of a commit, without verifying the checksum.
///
/// # Errors
/// [`DecodeError`] if the header is malformed.
pub fn peek_commit(bytes: &[u8]) -> Result<CommitHeader, DecodeError> {
    match bytes.split_first() {
        Some((
            &(COMMIT_FORMAT | CHECKED_COMMIT_FORMAT | EXTENDED_COMMIT_FORMAT | REDACTED_COMMIT_FORMAT),
            rest,
        )) => {
            let (header, _) = codec::decode_prefix::<CommitHeader>("a commit", rest)?;
            // Repeat the check from `decode_commit`, because `CommitHeader::last` relies on it even
            // if the stored bytes are corrupt.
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

/// Encodes a partition state without its lineage and the version vector entries that the lineage
/// implies.
#[must_use]
pub fn encode_partition_state(state: &PartitionState) -> Vec<u8> {
    if state.lineage.is_empty() {
        return codec::encode_versioned(PARTITION_STATE_FORMAT, state);
    }
    let pruned = PartitionState {
        vector: state.lineage.prune(&state.vector),
        lineage: Lineage::default(),
        releases: Arc::clone(&state.releases),
        timestamps: state.timestamps.clone(),
        search_indexes: state.search_indexes.clone(),
        ..*state
    };
    codec::encode_versioned(PARTITION_STATE_FORMAT, &pruned)
}

/// Decodes the output of [`encode_partition_state`] and checks the invariants that the partition
/// relies on. The version vector is incomplete until [`PartitionState::restore_lineage`] is called.
///
/// # Errors
/// [`DecodeError`] if the state is malformed or inconsistent.
pub fn decode_partition_state(bytes: &[u8]) -> Result<PartitionState, DecodeError> {
    const SUBJECT: &str = "a partition state";
    let state: PartitionState = codec::decode_versioned(SUBJECT, PARTITION_STATE_FORMAT, bytes)?;
    // Indexes start at 1. An empty log starts directly after the applied index.
    let end = state.applied_index.0.checked_add(1);
    if end.is_none_or(|end| !(1..=end).contains(&state.first_index.0)) {
        return Err(DecodeError::new(SUBJECT, "its first log index is out of range"));
    }
    // No commit uses the maximum sequence number (see `decode_commit`), and every applied sequence
    // number needs a successor.
    if state.vector.iter().any(|dot| dot.seq == Seq::MAX) {
        return Err(DecodeError::new(SUBJECT, "its sequence numbers are out of range"));
    }
    Ok(state)
}

#[must_use]
pub fn encode_lineage(lineage: &Lineage) -> Vec<u8> {
    codec::encode_versioned(LINEAGE_FORMAT, lineage)
}

/// Decodes the output of [`encode_lineage`].
///
/// # Errors
/// [`DecodeError`] if the lineage is malformed.
pub fn decode_lineage(bytes: &[u8]) -> Result<Lineage, DecodeError> {
    const SUBJECT: &str = "a partition's lineage";
    let lineage: Lineage = codec::decode_versioned(SUBJECT, LINEAGE_FORMAT, bytes)?;
    if lineage.retired().any(|dot| dot.seq == Seq::MAX) {
        return Err(DecodeError::new(SUBJECT, "its sequence numbers are out of range"));
    }
    Ok(lineage)
}

#[must_use]
pub fn encode_releases(releases: &Releases) -> Vec<u8> {
    codec::encode_versioned(RELEASES_FORMAT, releases)
}

/// Decodes the output of [`encode_releases`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_releases(bytes: &[u8]) -> Result<Releases, DecodeError> {
    codec::decode_versioned("a partition's releases", RELEASES_FORMAT, bytes)
}

#[must_use]
pub fn encode_frontier(frontier: &Frontier) -> Vec<u8> {
    codec::encode_versioned(FRONTIER_FORMAT, frontier)
}

/// Decodes the output of [`encode_frontier`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_frontier(bytes: &[u8]) -> Result<Frontier, DecodeError> {
    codec::decode_versioned("a frontier", FRONTIER_FORMAT, bytes)
}

/// A conflict log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConflictLogEntry {
    pub record: crate::model::records::RecordId,
    /// Subkey of the conflicting row, such as a map field or object version. `None` for a register.
    pub field: Option<crate::model::ids::SubKey>,
    /// The version that remains visible.
    pub winner: Version,
    /// The version that lost the conflict.
    pub losing_version: Version,
    /// The value that lost the conflict, or `None` if the losing write was a delete. Objects are
    /// encoded with [`encode_lost_object`].
    pub value: Option<Bytes>,
    pub reason: LossReason,
    /// Content type of the losing value, if the record is a register.
    #[serde(skip)]
    pub content_type: Option<String>,
}

impl From<RowConflict> for ConflictLogEntry {
    fn from(recorded: RowConflict) -> Self {
        let RowConflict {
            row: RowId { record, sub_key },
            losing_version: losing,
        } = recorded;
        Self {
            record,
            field: sub_key,
            winner: losing.winner,
            losing_version: losing.version,
            content_type: match &losing.value {
                Some(LostValue::Register(content)) => Some(content.content_type.clone()),
                _ => None,
            },
            value: losing.value.map(|value| match value {
                LostValue::Bytes(bytes) => bytes,
                LostValue::Register(content) => content.payload,
                LostValue::Object(value) => encode_lost_object(&value).into(),
            }),
            reason: losing.reason,
        }
    }
}

/// Encodes an object version that lost a conflict. The encoded value refers to the object's chunks,
/// which are retained only for a limited time.
#[must_use]
pub fn encode_lost_object(value: &ObjectValue) -> Vec<u8> {
    codec::encode_versioned(LOST_OBJECT_FORMAT, value)
}

/// Decodes the output of [`encode_lost_object`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_lost_object(bytes: &[u8]) -> Result<ObjectValue, DecodeError> {
    codec::decode_versioned("a losing object version", LOST_OBJECT_FORMAT, bytes)
}

#[must_use]
pub fn encode_conflict_log_entry(entry: &ConflictLogEntry) -> Vec<u8> {
    match &entry.content_type {
        Some(content_type) => codec::encode_versioned(TYPED_CONFLICT_LOG_FORMAT, &(entry, content_type)),
        None => codec::encode_versioned(CONFLICT_LOG_FORMAT, entry),
    }
}

/// Decodes the output of [`encode_conflict_log_entry`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_conflict_log_entry(bytes: &[u8]) -> Result<ConflictLogEntry, DecodeError> {
    const SUBJECT: &str = "a conflict log entry";
    if bytes.first() != Some(&TYPED_CONFLICT_LOG_FORMAT) {
        return codec::decode_versioned(SUBJECT, CONFLICT_LOG_FORMAT, bytes);
    }
    let (entry, content_type) = codec::decode_versioned(SUBJECT, TYPED_CONFLICT_LOG_FORMAT, bytes)?;
    Ok(ConflictLogEntry {
        content_type: Some(content_type),
        ..entry
    })
}

#[cfg(test)]
#[path = "values_test.rs"]
mod tests;
