//! The sending side of a snapshot transfer. Splits a point-in-time view of one partition into
//! chunks.
//!
//! All calls block on disk I/O. Run them one at a time through
//! [`BlockingWork`](atoll_runtime::env::blocking::BlockingWork).
//!
//! A source holds a store view. Views are limited in number and expire after a few minutes, so drop
//! the source as soon as the last chunk is delivered. Memory use is one page of keys and one chunk,
//! unless a single row is larger.

use std::collections::BTreeSet;

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::digest::{DigestKey, decode_sum};
use atoll_core::format::keys::{ConflictLogKey, NameKey, RowKey, raft, staging};
use atoll_core::format::raft::{StoredApplied, decode_applied};
use atoll_core::format::snapshot::{
    Chain, ChunkContent, Section, SnapshotChunk, SnapshotEnd, SnapshotId, decode_progress, encode_chunk,
    push_record,
};
use atoll_core::format::values::{decode_partition_state, encode_partition_state};
use atoll_core::inject_bug;
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::partitions::repair::RowSelection;
use atoll_core::model::partitions::{DigestSum, LeafId, RowHasher};
use atoll_core::model::records::RecordId;
use atoll_runtime::env::store::{Family, Store, StoreView};
use bytes::{Bytes, BytesMut};

use crate::partition::metadata::view_state;
use crate::partition::rows::{RangePager, ReadError};
use crate::partition::snapshot_stream::{family_of, range_of};

#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The partition could not be read. After
    /// [`StoreError::ViewExpired`](atoll_runtime::env::store::StoreError), a new snapshot is required.
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error("chunk {number} was requested, but the snapshot has {chunks} chunks")]
    PastEnd { number: u32, chunks: u32 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SentChunk {
    pub bytes: Bytes,
    pub is_last: bool,
}

/// The snapshot sections sent to another region: the partition state (which includes the version
/// vector), the lineage, the digest and the rows.
const CROSS_REGION_SECTIONS: [Section; 4] = [Section::State, Section::Lineage, Section::Digest, Section::Row];

/// [`CROSS_REGION_SECTIONS`], the summary of releases and the idempotency records.
const RESYNC_SECTIONS: [Section; 6] = [
    Section::State,
    Section::Lineage,
    Section::Releases,
    Section::Digest,
    Section::Outcome,
    Section::Row,
];

/// A point-in-time snapshot of a partition, read in chunks.
pub struct SnapshotSource {
    view: Box<dyn StoreView>,
    partition: PartitionId,
    id: SnapshotId,
    applied: StoredApplied,
    vector: VersionVector,
    /// The sections to send, in order.
    sections: &'static [Section],
    wanted: RowSelection,
    hasher: RowHasher,
    /// Maximum number of record bytes per chunk.
    chunk_bytes: usize,
    progress: Progress,
    /// The most recent chunk, cached for retransmission.
    last: Option<SentChunk>,
}

/// The sender's read position in a snapshot. It depends only on the store view and the number of
/// chunks produced so far.
struct Progress {
    /// The remaining sections, in order.
    sections: &'static [Section],
    /// The unread part of the current section.
    pages: RangePager,
    /// The record that the previous row belongs to.
    record: Option<RecordId>,
    /// Hashes of the receiver's rows that were also found locally.
    matched: BTreeSet<u64>,
    /// Encoded records that have not been put into a chunk yet.
    stream: BytesMut,
    /// The number of the next chunk.
    number: u32,
    chain: Chain,
    records: u64,
    root: DigestSum,
}

impl Progress {
    fn start(partition: PartitionId, id: SnapshotId, sections: &'static [Section]) -> Self {
        Self {
            sections,
            pages: first_section_pages(sections, partition),
            record: None,
            matched: BTreeSet::new(),
            stream: BytesMut::new(),
            number: 0,
            chain: Chain::start(partition, id),
            records: 0,
            root: DigestSum::default(),
        }
    }
}

/// Returns a cursor over the keys of the first section in `sections`. The cursor is empty for the
/// listing section, because listing entries are sent with the rows.
fn first_section_pages(sections: &[Section], partition: PartitionId) -> RangePager {
    let first = sections.first();
    RangePager(first.and_then(|section| range_of(*section, partition)))
}

impl SnapshotSource {
    /// Opens a snapshot of the partition's current contents. `id` must be unique to this snapshot.
    pub fn open(store: &dyn Store, partition: PartitionId, id: SnapshotId) -> Result<Self, ReadError> {
        Self::open_with(store, partition, id, limits::SNAPSHOT_CHUNK_BYTES)
    }

    /// Like [`Self::open`], but returns `None` while a join or a snapshot installation is rewriting
    /// the partition, because the rows then correspond to no Raft entry.
    pub fn open_if_stable(
        store: &dyn Store,
        partition: PartitionId,
        id: SnapshotId,
    ) -> Result<Option<Self>, ReadError> {
        let source = Self::open(store, partition, id)?;
        let keys = [staging::join_marker(partition), staging::progress(partition)].map(Vec::from);
        let is_stable = match source.view.get_all(Family::Staging, keys.into())?.as_slice() {
            [None, None] => true,
            [None, Some(progress)] => !decode_progress(progress)?.is_installing,
            _ => false,
        };
        Ok(is_stable.then_some(source))
    }

    pub(super) fn open_with(
        store: &dyn Store,
        partition: PartitionId,
        id: SnapshotId,
        chunk_bytes: usize,
    ) -> Result<Self, ReadError> {
        let view = store.view()?;
        let vector = view_state(view.as_ref(), partition)?.vector;
        let applied = view.get_all(Family::Raft, vec![raft::applied(partition).to_vec()])?;
        let applied = applied
            .into_iter()
            .flatten()
            .next()
            .map(|bytes| decode_applied(&bytes))
            .transpose()?;
        Ok(Self {
            view,
            partition,
            id,
            applied: applied.unwrap_or_default(),
            vector,
            sections: &Section::ALL,
            wanted: RowSelection::default(),
            hasher: RowHasher::default(),
            chunk_bytes,
            progress: Progress::start(partition, id, &Section::ALL),
            last: None,
        })
    }

    /// Returns the version vector of the snapshot.
    pub fn vector(&self) -> &VersionVector {
        &self.vector
    }

    /// Restricts the snapshot to the data that another region needs. Must be called before the
    /// first chunk is read.
    pub fn for_remote_region(mut self, wanted: RowSelection) -> Self {
        self.sections = &CROSS_REGION_SECTIONS;
        self.wanted = wanted;
        self.progress = Progress::start(self.partition, self.id, self.sections);
        self
    }

    /// Like [`Self::for_remote_region`], but a snapshot of all rows includes the idempotency
    /// records if `level` replicates them.
    pub fn for_resync(mut self, wanted: RowSelection, level: FeatureLevel) -> Self {
        if level < FeatureLevel::V3 || wanted != RowSelection::default() {
            return self.for_remote_region(wanted);
        }
        self.sections = &RESYNC_SECTIONS;
        self.progress = Progress::start(self.partition, self.id, self.sections);
        self
    }

    /// Returns the last Raft entry included in the snapshot, and the membership at that entry.
    pub fn applied(&self) -> &StoredApplied {
        &self.applied
    }

    /// Returns the chunk with the given number. Reading the next chunk or repeating the most recent
    /// chunk is cheap. Any other chunk requires reading all chunks before it.
    pub fn chunk(&mut self, number: u32) -> Result<SentChunk, SourceError> {
        if let Some(last) = &self.last
            && number < self.progress.number
        {
            // `progress.number` is the next chunk, so the cached chunk is one less.
            if number == self.progress.number - 1 {
                return Ok(last.clone());
            }
            self.progress = Progress::start(self.partition, self.id, self.sections);
            self.last = None;
        }
        loop {
            let chunks = self.progress.number;
            if self.last.as_ref().is_some_and(|last| last.is_last) {
                return Err(SourceError::PastEnd { number, chunks });
            }
            let next = self.read_next()?;
            self.last = Some(next.clone());
            if chunks == number {
                return Ok(next);
            }
        }
    }

    /// Reads at most one page from the store. Returns the next chunk if it is ready, or `None` if
    /// another call is needed. The caller can yield between calls.
    pub fn advance(&mut self) -> Result<Option<SentChunk>, SourceError> {
        if self.read_ahead()? {
            Ok(None)
        } else {
            self.chunk(self.progress.number).map(Some)
        }
    }

    /// Reads a page from the store if the next chunk needs more data. Returns `true` if more data
    /// was needed.
    fn read_ahead(&mut self) -> Result<bool, ReadError> {
        let is_full = self.progress.stream.len() >= self.chunk_bytes;
        if is_full || self.progress.sections.is_empty() {
            return Ok(false);
        }
        self.read_page()?;
        Ok(true)
    }

    fn read_next(&mut self) -> Result<SentChunk, ReadError> {
        while self.read_ahead()? {}
        let progress = &mut self.progress;
        let length = progress.stream.len().min(self.chunk_bytes);
        let is_last = length == 0;
        let content = if is_last {
            ChunkContent::End(SnapshotEnd::new(progress.records, progress.root))
        } else {
            ChunkContent::Records(progress.stream.split_to(length).freeze())
        };
        let number = progress.number;
        progress.chain = progress.chain.after(number, &content);
        progress.number += 1;
        let chunk = SnapshotChunk {
            snapshot: self.id,
            partition: self.partition,
            number,
            content,
            chain: progress.chain,
        };
        Ok(SentChunk {
            bytes: encode_chunk(&chunk).into(),
            is_last,
        })
    }

    fn read_page(&mut self) -> Result<(), ReadError> {
        let progress = &mut self.progress;
        let Some((section, rest)) = progress.sections.split_first() else {
            return Ok(());
        };
        let page = progress
            .pages
            .next_from_view(self.view.as_ref(), family_of(*section));
        let Some(page) = page? else {
            if *section == Section::Row {
                for hash in self.wanted.known.difference(&progress.matched) {
                    push_record(&mut progress.stream, Section::Row, &hash.to_be_bytes(), &[]);
                }
            }
            progress.sections = rest;
            progress.pages = first_section_pages(rest, self.partition);
            return Ok(());
        };
        match section {
            Section::Row if self.sections.contains(&Section::Name) => self.push_rows(&page),
            _ => Ok(self.push_all(*section, &page)?),
        }
    }

    fn push_all(&mut self, section: Section, page: &[(Bytes, Bytes)]) -> Result<(), DecodeError> {
        for (key, value) in page {
            inject_bug!(
                SnapshotWithoutVector,
                if matches!(section, Section::State) {
                    let mut state = decode_partition_state(value)?;
                    state.vector = VersionVector::default();
                    self.push(section, key, &encode_partition_state(&state));
                    continue;
                }
            );
            match section {
                Section::ConflictLog if ConflictLogKey::decode(key)?.partition != self.partition => continue,
                Section::Digest => {
                    let leaf = DigestKey::decode(key)?.leaf;
                    if !self.is_wanted(|| leaf) {
                        continue;
                    }
                    let root = &mut self.progress.root.0;
                    *root = root.wrapping_add(decode_sum(value)?.0);
                }
                Section::Row if !self.is_wanted(|| self.hasher.leaf(key)) => continue,
                Section::Row if self.match_known_row(key, value) => {
                    // The receiver already has this row and includes it in its count.
                    self.progress.records += 1;
                    continue;
                }
                _ => {}
            }
            self.push(section, key, value);
        }
        Ok(())
    }

    fn is_wanted(&self, leaf: impl FnOnce() -> LeafId) -> bool {
        let leaves = &self.wanted.leaves;
        leaves.is_empty() || leaves.contains(&leaf())
    }

    /// Records a match and returns `true` if the receiver already has the row.
    fn match_known_row(&mut self, key: &[u8], row: &[u8]) -> bool {
        let known = &self.wanted.known;
        if known.is_empty() {
            return false;
        }
        let hash = self.hasher.row(key, row).short();
        known.contains(&hash) && self.progress.matched.insert(hash)
    }

    /// Appends a page of rows to the snapshot stream. The first row of each record is followed by
    /// the record's listing entry.
    fn push_rows(&mut self, page: &[(Bytes, Bytes)]) -> Result<(), ReadError> {
        // For each row, the number of candidate keys for its listing entry.
        let mut key_counts = Vec::with_capacity(page.len());
        let mut name_keys = Vec::new();
        for (key, _) in page {
            let RowKey { row, .. } = RowKey::decode(key)?;
            let before = name_keys.len();
            if self.progress.record.as_ref() != Some(&row.record) {
                name_keys.extend(NameKey::encode_all(&row.record));
                self.progress.record = Some(row.record);
            }
            key_counts.push(name_keys.len() - before);
        }
        let names = self.view.get_all(Family::Names, name_keys.clone())?;
        let mut names = name_keys.into_iter().zip(names);
        for ((key, value), key_counts) in page.iter().zip(key_counts) {
            self.push(Section::Row, key, value);
            for (name, summary) in names.by_ref().take(key_counts) {
                // A deleted register has a row but no listing entry.
                if let Some(summary) = summary {
                    self.push(Section::Name, &name, &summary);
                }
            }
        }
        Ok(())
    }

    fn push(&mut self, section: Section, key: &[u8], value: &[u8]) {
        push_record(&mut self.progress.stream, section, key, value);
        self.progress.records += 1;
    }
}
