//! Defines the keys that make up a partition and their order in a snapshot, and validates received
//! records.
//!
//! Two families have keys without a partition prefix. Listing entries are located through the rows:
//! every listed record has rows, and its listing entry follows its first row. This avoids reading
//! other partitions' entries and ensures that every listing entry is reachable from a row. The
//! conflict log is scanned in full and filtered by partition.

use crate::model::digest::{Digest, DigestSum, RowExchange, RowHasher};
use crate::model::ids::{PartitionCount, PartitionId};
use crate::model::partition::PartitionState;
use crate::model::placement::partition_of;
use crate::model::record::RecordId;
use crate::ports::store::Family;
use crate::wire::codec::DecodeError;
use crate::wire::keys::digest::{DigestKey, decode_sum};
use crate::wire::keys::ledger::LedgerKey;
use crate::wire::keys::log::{LogKey, LogSeqKey};
use crate::wire::keys::names::NameKey;
use crate::wire::keys::row::{KeyRange, RowKey};
use crate::wire::keys::staging::{ChunkKey, Staged};
use crate::wire::keys::usage::UsageKey;
use crate::wire::keys::{idempotency, meta, raft};
use crate::wire::raft::decode_applied;
use crate::wire::snapshot::{Record, Section, SnapshotEnd};
use crate::wire::values::{self, decode_partition_state};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub partition: PartitionId,
    pub count: PartitionCount,
}

pub(super) fn family_of(section: Section) -> Family {
    match section {
        Section::State | Section::Digest | Section::Filled | Section::Usage => Family::Meta,
        Section::Applied => Family::Raft,
        Section::Outcome => Family::Idempotency,
        Section::Log => Family::Log,
        Section::LogSeq => Family::LogSeqs,
        Section::Loser => Family::Losers,
        Section::Row => Family::Rows,
        Section::Name => Family::Names,
        Section::Staged => Family::Staging,
    }
}

/// Returns the key range of a section. The conflict log range spans all partitions. Returns `None`
/// for listing entries, which are sent with the rows.
pub(super) fn range_of(section: Section, partition: PartitionId) -> Option<KeyRange> {
    match section {
        Section::State => Some(single(&meta::partition_state(partition))),
        Section::Digest => Some(DigestKey::partition_range(partition)),
        Section::Applied => Some(single(&raft::applied(partition))),
        Section::Outcome => Some(idempotency::partition_range(partition)),
        Section::Log => Some(LogKey::partition_range(partition)),
        Section::LogSeq => Some(LogSeqKey::partition_range(partition)),
        Section::Loser => Some(LedgerKey::whole_range()),
        Section::Row => Some(RowKey::partition_range(partition)),
        Section::Name => None,
        Section::Filled => Some(single(&meta::filled(partition))),
        Section::Staged => Some(ChunkKey::range(partition, Staged::Rows)),
        Section::Usage => Some(UsageKey::partition_range(partition)),
    }
}

fn single(key: &[u8]) -> KeyRange {
    let mut to = key.to_vec();
    to.push(0);
    KeyRange {
        from: key.to_vec(),
        to,
    }
}

/// The reason a record stream is not a valid snapshot of the partition.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Contradiction {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("a key in section {section:?} belongs to another partition")]
    Misplaced { section: Section },
    /// A listing entry does not follow a row of its record.
    #[error("a listing entry has no preceding row")]
    Unlisted,
    #[error("the rows have digest {found}, expected {expected}")]
    Digest { found: DigestSum, expected: DigestSum },
    #[error("found {found} records, but {expected} were sent")]
    Count { found: u64, expected: u64 },
}

/// Validates all records of a snapshot before any of them becomes visible.
#[derive(Debug)]
pub(super) struct Inspection {
    place: Place,
    hasher: RowHasher,
    /// The digest built from the leaves in the snapshot.
    told: Digest,
    /// The digest computed from the rows.
    found: Digest,
    /// The record that the previous row belongs to.
    record: Option<RecordId>,
    records: u64,
    /// The partition state from the snapshot, which precedes the rows in the stream.
    pub(super) state: PartitionState,
}

impl Inspection {
    pub(super) fn new(place: Place) -> Self {
        Self {
            place,
            hasher: RowHasher::default(),
            told: Digest::default(),
            found: Digest::default(),
            record: None,
            records: 0,
            state: PartitionState::new(place.partition),
        }
    }

    pub(super) fn look_at(&mut self, record: &Record) -> Result<(), Contradiction> {
        self.records += 1;
        let Record { section, key, value } = record;
        let own = self.place.partition;
        let is_in_place = match section {
            Section::State => {
                self.state = decode_partition_state(value)?;
                *key == meta::partition_state(own)[..] && self.state.partition == own
            }
            Section::Digest => {
                let place = DigestKey::decode(key)?;
                self.told.restore_leaf(place.leaf, decode_sum(value)?);
                place.partition == own
            }
            Section::Applied => {
                decode_applied(value)?;
                *key == raft::applied(own)[..]
            }
            Section::Outcome => {
                let range = idempotency::partition_range(own);
                range.from.as_slice() <= key && key < range.to.as_slice()
            }
            Section::Log => LogKey::decode(key)?.partition == own,
            Section::LogSeq => LogSeqKey::decode(key)?.partition == own,
            Section::Loser => LedgerKey::decode(key)?.partition == own,
            Section::Row => self.look_at_row(key, value)?,
            Section::Name => {
                let NameKey(id) = NameKey::decode(key)?;
                if self.record.as_ref() != Some(&id) {
                    return Err(Contradiction::Unlisted);
                }
                true
            }
            Section::Filled => {
                meta::decode_filled(value)?;
                *key == meta::filled(own)[..]
            }
            Section::Staged => {
                let key = ChunkKey::decode(key)?;
                (key.partition, key.staged) == (own, Staged::Rows)
            }
            Section::Usage => {
                values::decode_usage(value)?;
                UsageKey::decode(key)?.partition == own
            }
        };
        let section = *section;
        is_in_place
            .then_some(())
            .ok_or(Contradiction::Misplaced { section })
    }

    fn look_at_row(&mut self, key: &[u8], value: &[u8]) -> Result<bool, DecodeError> {
        let RowKey { partition, row } = RowKey::decode(key)?;
        let exchange = RowExchange {
            key,
            before: None,
            after: Some(value),
        };
        // An undecodable row would make the partition permanently unavailable.
        values::decode_row(row.record.record_type, value)?;
        self.found.exchange(&self.hasher, &exchange);
        let home = partition_of(&row.record.namespace, &row.record.key, self.place.count);
        self.record = Some(row.record);
        Ok(partition == self.place.partition && home == partition)
    }

    pub(super) fn end(&self, end: &SnapshotEnd) -> Result<(), Contradiction> {
        let (found, expected) = (self.records, end.records);
        if found != expected {
            return Err(Contradiction::Count { found, expected });
        }
        let (found, told) = (self.found.root(), self.told.root());
        // Compare every leaf, because forged or miscomputed sums could still add up to the same
        // root.
        if self.found == self.told && found == end.root() {
            return Ok(());
        }
        let expected = if told == found { end.root() } else { told };
        Err(Contradiction::Digest { found, expected })
    }
}
