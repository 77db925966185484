//! The transfer and staging format of partition snapshots. A stream of records is split into chunks
//! that are linked by a hash chain. Chunks have their own format number.
//!
//! A chunk boundary may fall inside a record, because a row with siblings can exceed the frame
//! size. [`SnapshotRecordReader`] reassembles the records.

use bytes::{Buf, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::format::codec::{self, DecodeError};
use crate::model::ids::{PartitionId, RegionId};
use crate::model::limits;
use crate::model::partitions::DigestSum;
use crate::model::time::WallTime;

const CHUNK_FORMAT: u8 = 1;
const PROGRESS_FORMAT: u8 = 1;
const JOIN_FORMAT: u8 = 1;
const CHAIN_CONTEXT: &str = "atoll 2026 chain of a partition's snapshot v1";
const RECORD: &str = "a snapshot record";

/// A randomly chosen snapshot ID. Snapshots with the same ID have identical bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SnapshotId(pub u64);

/// The kind of a snapshot record. The numbers are transmitted and persisted, so never change them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum Section {
    /// The partition's state.
    State = 1,
    /// A digest leaf.
    Digest = 2,
    /// The Raft group's applied state.
    Applied = 3,
    /// An idempotency record, its time index entry, or the count and total size of such records.
    Outcome = 4,
    /// A log entry.
    Log = 5,
    /// An entry in the log's sequence index.
    LogSeq = 6,
    /// A conflict log entry.
    ConflictLog = 7,
    Row = 8,
    /// A record's entry in the listing index. It directly follows the record's first row in the
    /// stream.
    Name = 9,
    /// The flag that records whether the initial resync is complete.
    Synced = 10,
    /// A staged chunk of another region's rows, waiting to be joined.
    Staged = 11,
    /// A namespace's usage in the partition.
    Usage = 12,
    /// The partition's lineage. It directly follows the state in the stream.
    Lineage = 13,
    /// An entry of the pack catalog. Only the system partition has any.
    Packs = 14,
    /// The summary of the partition's releases, which exists only from feature level 3.
    Releases = 15,
}

impl Section {
    /// All sections, in stream order.
    pub const ALL: [Self; 15] = [
        Self::State,
        Self::Lineage,
        Self::Releases,
        Self::Digest,
        Self::Applied,
        Self::Outcome,
        Self::Log,
        Self::LogSeq,
        Self::ConflictLog,
        Self::Row,
        Self::Name,
        Self::Synced,
        Self::Staged,
        Self::Usage,
        Self::Packs,
    ];

    fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|section| *section as u8 == tag)
    }
}

/// A key-value pair of a partition, in its stored encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotRecord {
    pub section: Section,
    /// The full storage key.
    pub key: Bytes,
    pub value: Bytes,
}

/// Size of a record header: section tag, key length and value length.
const RECORD_HEADER_BYTES: usize = 1 + 4 + 4;

/// Appends a record to the stream.
pub fn push_record(stream: &mut BytesMut, section: Section, key: &[u8], value: &[u8]) {
    let length = |bytes: &[u8]| u32::try_from(bytes.len()).expect("keys and values are far under 4 GiB");
    stream.reserve(RECORD_HEADER_BYTES + key.len() + value.len());
    stream.extend_from_slice(&[section as u8]);
    stream.extend_from_slice(&length(key).to_be_bytes());
    stream.extend_from_slice(&length(value).to_be_bytes());
    stream.extend_from_slice(key);
    stream.extend_from_slice(value);
}

/// Reassembles records from a stream that is split at arbitrary points.
#[derive(Debug, Default)]
pub struct SnapshotRecordReader {
    rest: BytesMut,
}

impl SnapshotRecordReader {
    /// Buffers the next piece of the stream.
    pub fn feed(&mut self, piece: &[u8]) {
        self.rest.extend_from_slice(piece);
    }

    /// Returns the next record, or `None` if it is not complete yet.
    ///
    /// # Errors
    /// [`DecodeError`] if the record header is invalid. The rest of the stream is then unreadable.
    pub fn next_record(&mut self) -> Result<Option<SnapshotRecord>, DecodeError> {
        let Some((header, _)) = self.rest.split_first_chunk::<RECORD_HEADER_BYTES>() else {
            return Ok(None);
        };
        let [tag, k0, k1, k2, k3, v0, v1, v2, v3] = *header;
        let section =
            Section::from_tag(tag).ok_or_else(|| DecodeError::new(RECORD, "its kind is unknown"))?;
        let key_len = length(
            u32::from_be_bytes([k0, k1, k2, k3]),
            limits::SNAPSHOT_KEY_BYTES_MAX,
        )?;
        let value_len = length(
            u32::from_be_bytes([v0, v1, v2, v3]),
            limits::SNAPSHOT_VALUE_BYTES_MAX,
        )?;
        if self.rest.len() < RECORD_HEADER_BYTES + key_len + value_len {
            return Ok(None);
        }
        self.rest.advance(RECORD_HEADER_BYTES);
        Ok(Some(SnapshotRecord {
            section,
            key: self.rest.split_to(key_len).freeze(),
            value: self.rest.split_to(value_len).freeze(),
        }))
    }

    /// Returns whether all buffered bytes have been consumed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }
}

fn length(declared: u32, bytes_max: usize) -> Result<usize, DecodeError> {
    let declared = usize::try_from(declared).unwrap_or(usize::MAX);
    // `<=`: the limit is inclusive.
    if declared <= bytes_max {
        Ok(declared)
    } else {
        let detail = format!("its declared length of {declared} bytes exceeds the limit of {bytes_max}");
        Err(DecodeError::new(RECORD, detail))
    }
}

/// The trailer of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotEnd {
    /// Total number of records.
    pub records: u64,
    /// The root of the partition's digest.
    root: u128,
}

impl SnapshotEnd {
    /// Creates a trailer from the record count and the digest root of the rows.
    #[must_use]
    pub fn new(records: u64, root: DigestSum) -> Self {
        Self {
            records,
            root: root.0,
        }
    }

    /// The root of the partition's digest.
    #[must_use]
    pub fn root(&self) -> DigestSum {
        DigestSum(self.root)
    }
}

/// The payload of a chunk. Variant order is part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChunkContent {
    /// The next piece of the stream of records.
    Records(Bytes),
    /// The final chunk.
    End(SnapshotEnd),
}

/// A running hash over the chunks so far. The final value covers the whole snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain([u8; 32]);

impl std::fmt::Debug for Chain {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Chain({})", blake3::Hash::from_bytes(self.0).to_hex())
    }
}

impl Chain {
    /// Returns the initial hash chain value for a snapshot, before any chunk is added.
    #[must_use]
    pub fn start(partition: PartitionId, snapshot: SnapshotId) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(CHAIN_CONTEXT);
        hasher.update(&partition.0.to_be_bytes());
        hasher.update(&snapshot.0.to_be_bytes());
        Self(*hasher.finalize().as_bytes())
    }

    /// Returns the chain extended by one chunk.
    #[must_use]
    pub fn after(&self, number: u32, content: &ChunkContent) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(&number.to_be_bytes());
        match content {
            ChunkContent::Records(bytes) => hasher.update(&[0]).update(bytes),
            ChunkContent::End(end) => hasher
                .update(&[1])
                .update(&end.records.to_be_bytes())
                .update(&end.root.to_be_bytes()),
        };
        Self(*hasher.finalize().as_bytes())
    }
}

/// A piece of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChunk {
    pub snapshot: SnapshotId,
    pub partition: PartitionId,
    /// Zero-based position in the snapshot.
    pub number: u32,
    pub content: ChunkContent,
    /// The hash chain up to and including this chunk.
    pub chain: Chain,
}

#[must_use]
pub fn encode_chunk(chunk: &SnapshotChunk) -> Vec<u8> {
    codec::encode_versioned(CHUNK_FORMAT, chunk)
}

/// Decodes the output of [`encode_chunk`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_chunk(bytes: &[u8]) -> Result<SnapshotChunk, DecodeError> {
    const SUBJECT: &str = "a snapshot chunk";
    let chunk: SnapshotChunk = codec::decode_versioned(SUBJECT, CHUNK_FORMAT, bytes)?;
    if chunk.number == u32::MAX {
        // Receivers increment the number, which must not overflow.
        return Err(DecodeError::new(SUBJECT, "its number is out of range"));
    }
    match &chunk.content {
        ChunkContent::Records(records) if records.is_empty() => Err(DecodeError::new(SUBJECT, "it is empty")),
        // `>`: a chunk of exactly the maximum size is valid.
        ChunkContent::Records(records) if records.len() > limits::SNAPSHOT_CHUNK_BYTES => {
            Err(DecodeError::new(SUBJECT, "it is too large"))
        }
        _ => Ok(chunk),
    }
}

/// The persisted progress of an incoming snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredProgress {
    pub snapshot: SnapshotId,
    /// Whether installation has started. Set once the snapshot has been fully received and
    /// validated.
    pub is_installing: bool,
}

#[must_use]
pub fn encode_progress(progress: &StoredProgress) -> Vec<u8> {
    codec::encode_versioned(PROGRESS_FORMAT, progress)
}

/// Decodes the output of [`encode_progress`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_progress(bytes: &[u8]) -> Result<StoredProgress, DecodeError> {
    codec::decode_versioned("a snapshot progress marker", PROGRESS_FORMAT, bytes)
}

/// The parameters of an in-progress join, which merges another region's rows into a partition. They
/// are persisted so that the join can be restarted after a crash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRowMerge {
    /// The wall-clock time of the join, recorded in any conflict log entries that the join creates.
    pub at: WallTime,
    /// In a multi-node region, the encoded Raft applied state to store when the join completes.
    pub applied: Option<Bytes>,
    /// The local region. The source has more of its changes only if it has lost data.
    pub region: RegionId,
}

#[must_use]
pub fn encode_join(join: &PendingRowMerge) -> Vec<u8> {
    codec::encode_versioned(JOIN_FORMAT, join)
}

/// Decodes the output of [`encode_join`].
///
/// # Errors
/// [`DecodeError`] if the input is malformed.
pub fn decode_join(bytes: &[u8]) -> Result<PendingRowMerge, DecodeError> {
    codec::decode_versioned("a row join marker", JOIN_FORMAT, bytes)
}

#[cfg(test)]
#[path = "snapshot_test.rs"]
mod tests;
