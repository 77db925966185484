//! Defines the keys that make up a partition and their order in a snapshot, and validates received
//! records.
//!
//! Two families have keys without a partition prefix. Listing entries are located through the rows:
//! every listed record has rows, and its listing entry follows its first row. This avoids reading
//! other partitions' entries and ensures that every listing entry is reachable from a row. The
//! conflict log is scanned in full and filtered by partition.

use atoll_core::format::codec::DecodeError;
use atoll_core::format::keys::digest::{DigestKey, decode_sum};
use atoll_core::format::keys::log::{LogKey, LogSeqKey};
use atoll_core::format::keys::staging::{ChunkKey, Staged};
use atoll_core::format::keys::{
    ConflictLogKey, KeyRange, NameKey, RowKey, UsageKey, idempotency, meta, packs, raft,
};
use atoll_core::format::raft::decode_applied;
use atoll_core::format::snapshot::{Section, SnapshotEnd, SnapshotRecord};
use atoll_core::format::values::{self, decode_partition_state};
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::partitions::partition::PartitionState;
use atoll_core::model::partitions::{DigestSum, DigestTree, RowHasher, SYSTEM_PARTITION, partition_of};
use atoll_core::model::records::RecordId;
use atoll_runtime::env::store::Family;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionSlot {
    pub partition: PartitionId,
    pub count: PartitionCount,
}

pub(super) fn family_of(section: Section) -> Family {
    match section {
        Section::State
        | Section::Lineage
        | Section::Releases
        | Section::Digest
        | Section::Synced
        | Section::Usage => Family::Meta,
        Section::Applied => Family::Raft,
        Section::Outcome => Family::Idempotency,
        Section::Log => Family::Log,
        Section::LogSeq => Family::LogSeqs,
        Section::ConflictLog => Family::ConflictLog,
        Section::Row => Family::Rows,
        Section::Name => Family::Names,
        Section::Staged => Family::Staging,
        Section::Packs => Family::Packs,
    }
}

/// Returns the key range of a section. The conflict log range spans all partitions. Returns `None`
/// for listing entries, which are sent with the rows, and for the pack catalog in a partition
/// other than the system partition.
pub(super) fn range_of(section: Section, partition: PartitionId) -> Option<KeyRange> {
    match section {
        Section::State => Some(single(&meta::partition_state(partition))),
        Section::Lineage => Some(single(&meta::lineage(partition))),
        Section::Releases => Some(single(&meta::releases(partition))),
        Section::Digest => Some(DigestKey::partition_range(partition)),
        Section::Applied => Some(single(&raft::applied(partition))),
        Section::Outcome => Some(idempotency::partition_range(partition)),
        Section::Log => Some(LogKey::partition_range(partition)),
        Section::LogSeq => Some(LogSeqKey::partition_range(partition)),
        Section::ConflictLog => Some(ConflictLogKey::full_range()),
        Section::Row => Some(RowKey::partition_range(partition)),
        Section::Name => None,
        Section::Synced => Some(single(&meta::synced(partition))),
        Section::Staged => Some(ChunkKey::range(partition, Staged::Rows)),
        Section::Usage => Some(UsageKey::partition_range(partition)),
        Section::Packs => (partition == SYSTEM_PARTITION).then(packs::full_range),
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
pub enum SnapshotInconsistency {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("a key in section {section:?} belongs to another partition")]
    Misplaced { section: Section },
    /// A listing entry does not follow a row of its record.
    #[error("a listing entry has no preceding row")]
    OrphanedListingEntry,
    #[error("the rows have digest {found}, expected {expected}")]
    Digest { found: DigestSum, expected: DigestSum },
    #[error("found {found} records, but {expected} were sent")]
    Count { found: u64, expected: u64 },
}

/// Validates all records of a snapshot before any of them becomes visible.
#[derive(Debug)]
pub(super) struct SnapshotValidator {
    placement: PartitionSlot,
    hasher: RowHasher,
    /// The expected digest, built from the digest leaves that the sender included in the snapshot.
    declared: DigestTree,
    /// The digest computed from the rows.
    computed: DigestTree,
    /// The record that the previous row belongs to.
    record: Option<RecordId>,
    records: u64,
    /// The partition state from the snapshot, which precedes the rows in the stream.
    pub(super) state: PartitionState,
}

impl SnapshotValidator {
    pub(super) fn new(placement: PartitionSlot) -> Self {
        Self {
            placement,
            hasher: RowHasher::default(),
            declared: DigestTree::default(),
            computed: DigestTree::default(),
            record: None,
            records: 0,
            state: PartitionState::new(placement.partition),
        }
    }

    pub(super) fn validate(&mut self, record: &SnapshotRecord) -> Result<(), SnapshotInconsistency> {
        self.records += 1;
        let SnapshotRecord { section, key, value } = record;
        let partition = self.placement.partition;
        let is_in_partition = match section {
            Section::State => {
                self.state = decode_partition_state(value)?;
                *key == meta::partition_state(partition)[..] && self.state.partition == partition
            }
            Section::Lineage => {
                self.state.restore_lineage(values::decode_lineage(value)?);
                *key == meta::lineage(partition)[..]
            }
            Section::Releases => {
                values::decode_releases(value)?;
                *key == meta::releases(partition)[..]
            }
            Section::Digest => {
                let digest_key = DigestKey::decode(key)?;
                self.declared.restore_leaf(digest_key.leaf, decode_sum(value)?);
                digest_key.partition == partition
            }
            Section::Applied => {
                decode_applied(value)?;
                *key == raft::applied(partition)[..]
            }
            Section::Outcome => {
                let range = idempotency::partition_range(partition);
                range.from.as_slice() <= key && key < range.to.as_slice()
            }
            Section::Log => LogKey::decode(key)?.partition == partition,
            Section::LogSeq => LogSeqKey::decode(key)?.partition == partition,
            Section::ConflictLog => ConflictLogKey::decode(key)?.partition == partition,
            Section::Row => self.validate_row(key, value)?,
            Section::Name => {
                let NameKey(id) = NameKey::decode(key)?;
                if self.record.as_ref() != Some(&id) {
                    return Err(SnapshotInconsistency::OrphanedListingEntry);
                }
                true
            }
            Section::Synced => {
                meta::decode_synced(value)?;
                *key == meta::synced(partition)[..]
            }
            Section::Staged => {
                let key = ChunkKey::decode(key)?;
                (key.partition, key.staged) == (partition, Staged::Rows)
            }
            Section::Usage => {
                values::decode_usage(value)?;
                UsageKey::decode(key)?.partition == partition
            }
            Section::Packs => partition == SYSTEM_PARTITION,
        };
        let section = *section;
        is_in_partition
            .then_some(())
            .ok_or(SnapshotInconsistency::Misplaced { section })
    }

    fn validate_row(&mut self, key: &[u8], value: &[u8]) -> Result<bool, DecodeError> {
        let RowKey { partition, row } = RowKey::decode(key)?;
        // An undecodable row would make the partition permanently unavailable.
        values::decode_row(row.record.record_type, value)?;
        self.computed.insert(&self.hasher, key, value);
        let home = partition_of(&row.record.namespace, &row.record.key, self.placement.count);
        self.record = Some(row.record);
        Ok(partition == self.placement.partition && home == partition)
    }

    pub(super) fn finish(&self, end: &SnapshotEnd) -> Result<(), SnapshotInconsistency> {
        let found = self.records;
        let expected = end.records;
        if found != expected {
            return Err(SnapshotInconsistency::Count { found, expected });
        }
        let found = self.computed.root();
        let declared = self.declared.root();
        // Compare every leaf, because forged or miscomputed sums could still add up to the same
        // root.
        if self.computed == self.declared && found == end.root() {
            return Ok(());
        }
        let expected = if declared == found { end.root() } else { declared };
        Err(SnapshotInconsistency::Digest { found, expected })
    }
}
