//! Derives from this node's rows where a chunk must be stored. All functions block on disk I/O.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, Referrer, RowKey, Unconfirmed, chunks as keys};
use atoll_core::format::packs::decode;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::objects::{ChunkId, Demand, Tier};
use atoll_core::model::partitions::PartitionSet;
use atoll_core::model::records::RowSource as _;
use atoll_core::model::records::rows::{ObjectSummary, Row, chunked_versions, manifests_of};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, Store, StoreError, WriteSet};

use crate::chunk_references::{all_needed_by, only_rows, reference_key};
use crate::database::continue_if;
use crate::pack_catalog::{PackCatalog, PackLookup};
use crate::partition::{ObjectRowReader, ReadError, StoredRows, read_value, scan};

/// Maximum number of rows that are read for one chunk. A chunk with more references stays hot.
const ROWS_MAX: usize = 10_000;

/// Reads the demand for chunks at the time `now`.
#[derive(Clone, Copy)]
pub struct DemandReader<'a> {
    pub store: &'a dyn Store,
    pub now: WallTime,
}

impl DemandReader<'_> {
    /// Returns the demand of this node's rows. Only the rows of `led` count toward
    /// [`Demand::rows`].
    pub fn demand(self, chunk: &ChunkId, led: &PartitionSet) -> Result<Demand, ReadError> {
        self.demand_of(all_needed_by(self.store, chunk, ROWS_MAX)?, chunk, led)
    }

    /// Like [`Self::demand`], but returns `None` if the chunk may have a release record or a manifest.
    pub fn direct_demand(self, chunk: &ChunkId, led: &PartitionSet) -> Result<Option<Demand>, ReadError> {
        let rows = only_rows(self.store, chunk, ROWS_MAX)?;
        rows.map(|rows| self.demand_of(rows, chunk, led)).transpose()
    }

    fn demand_of(self, rows: Vec<RowKey>, chunk: &ChunkId, led: &PartitionSet) -> Result<Demand, ReadError> {
        let mut demand = Demand {
            tier: (rows.len() == ROWS_MAX).then_some(Tier::Hot),
            accessed_at: self.accessed_at(chunk)?,
            ..Demand::default()
        };
        for key in rows {
            demand.rows += u32::from(led.contains(key.partition));
            self.add_row(&key, chunk, &mut demand)?;
        }
        Ok(demand)
    }

    fn add_row(self, key: &RowKey, chunk: &ChunkId, demand: &mut Demand) -> Result<(), ReadError> {
        let rows = StoredRows {
            store: self.store,
            partition: key.partition,
        };
        let row = match rows.row(&key.row) {
            Err(ReadError::Decode(_)) => None,
            row => row?,
        };
        demand.is_manifest |= row.iter().any(|row| manifests_of(row).contains(chunk));
        let summary = row.as_ref().zip(key.row.sub_key.as_ref());
        match (
            &row,
            summary.and_then(|(row, id)| ObjectSummary::from_row(id, row)),
        ) {
            (_, Some(summary)) => {
                let storage = ObjectRowReader::new(&rows, &key.row.record).storage(&summary)?;
                demand.add_version(storage, summary.version.hlc.wall(), self.now);
            }
            (Some(Row::Upload(_)), None) => demand.is_part = true,
            // The row is corrupt, or was removed after the reference was read.
            _ => demand.tier = Some(Tier::Hot),
        }
        Ok(())
    }

    /// Returns when a client last read the chunk from an `INTELLIGENT_TIERING` object on this node.
    pub(crate) fn accessed_at(self, chunk: &ChunkId) -> Result<WallTime, ReadError> {
        Ok(read_value(self.store, Family::Chunks, &keys::access(chunk), decode)?.unwrap_or_default())
    }

    /// Returns whether an active pack makes this node's replica of a chunk unnecessary. A pack
    /// does not count while its catalog rows are unreachable.
    pub(crate) fn is_covered(self, catalog: PackCatalog<'_>, chunk: &ChunkId) -> Result<bool, ReadError> {
        match catalog.find(chunk)? {
            PackLookup::Packed(pack) if pack.is_active() => {
                // A hot pack meets every demand except that for a manifest, so the rows do not matter.
                if pack.tier == Tier::Hot && !may_be_manifest(self.store, chunk)? {
                    return Ok(true);
                }
                Ok(self.demand(chunk, &PartitionSet::default())?.is_met_by(pack.tier))
            }
            _ => Ok(false),
        }
    }
}

/// Looks up a chunk in this node's part of the catalog.
pub(super) fn find_locally(store: &dyn Store, chunk: &ChunkId) -> Result<PackLookup, StoreError> {
    match PackCatalog::local(store).find(chunk) {
        Ok(lookup) => Ok(lookup),
        Err(ReadError::Store(StoreError::Remote(_)) | ReadError::Decode(_)) => Ok(PackLookup::Unknown),
        Err(ReadError::Store(error)) => Err(error),
    }
}

/// Returns the partitions that need a missing chunk, unless the chunk has yet to arrive or is in a
/// pack. It had arrived if the chunk store has indexed it, or if its version is confirmed.
pub(super) fn partitions_that_had(
    catalog: PackCatalog<'_>,
    chunk: &ChunkId,
    is_indexed: bool,
) -> Result<BTreeSet<PartitionId>, ReadError> {
    let store = catalog.store;
    let mut had_arrived = is_indexed;
    if let PackLookup::Packed(pack) = catalog.find(chunk)? {
        if pack.is_active() {
            return Ok(BTreeSet::new());
        }
        had_arrived |= pack.is_lost();
    }
    let mut partitions = BTreeSet::new();
    for key in all_needed_by(store, chunk, ROWS_MAX)? {
        had_arrived = had_arrived || is_confirmed(store, &key, chunk)?;
        partitions.insert(key.partition);
    }
    Ok(if had_arrived { partitions } else { BTreeSet::new() })
}

/// Returns whether a row has a version that contains `chunk` and has no [`Unconfirmed`] marker.
fn is_confirmed(store: &dyn Store, key: &RowKey, chunk: &ChunkId) -> Result<bool, ReadError> {
    let rows = StoredRows {
        store,
        partition: key.partition,
    };
    let row = match rows.row(&key.row) {
        Ok(Some(row)) => row,
        Ok(None) | Err(ReadError::Decode(_)) => return Ok(false),
        Err(error) => return Err(error),
    };
    for ((hlc, dot), data) in chunked_versions(&row) {
        if store
            .get(Family::Chunks, &Unconfirmed::key_of(key.partition, hlc, dot))?
            .is_some()
        {
            continue;
        }
        for direct in data.chunks() {
            let listing = reference_key(*chunk, Referrer::Manifest(direct));
            if direct == *chunk || store.get(Family::References, &listing)?.is_some() {
                // An overwrite also deletes the marker, so the row must still be unchanged.
                return Ok(rows.row(&key.row)?.as_ref() == Some(&row));
            }
        }
    }
    Ok(false)
}

/// Returns whether the reference index has the chunks that a manifest lists.
pub(super) fn is_expanded(store: &dyn Store, manifest: ChunkId) -> Result<bool, ReadError> {
    let key = reference_key(manifest, Referrer::Manifest(manifest));
    Ok(store.get(Family::References, &key)?.is_some())
}

/// Returns `false` only if no row on this node references `chunk` as a manifest. Such a row has a
/// marker until the manifest is expanded, so the marker must be read first.
fn may_be_manifest(store: &dyn Store, chunk: &ChunkId) -> Result<bool, ReadError> {
    let markers = KeyRange::from_prefix(keys::unexpanded(chunk, &[]));
    let mut has_marker = false;
    scan(store, Family::Chunks, &markers, |_, _| {
        has_marker = true;
        Ok(ControlFlow::Break(()))
    })?;
    Ok(has_marker || is_expanded(store, *chunk)?)
}

/// Manifests that have not arrived, each with the partition of a row that references it.
pub(super) type Unexpanded = BTreeSet<(ChunkId, PartitionId)>;

/// Returns the referenced manifests that have not arrived yet, so that the references to their
/// chunks are unknown. Also returns the keys of the markers that have become obsolete.
pub(super) fn unexpanded_manifests(store: &dyn Store) -> Result<(Unexpanded, Vec<Vec<u8>>), ReadError> {
    let mut manifests = Unexpanded::new();
    let mut obsolete = Vec::new();
    scan(store, Family::Chunks, &keys::unexpanded_manifests(), |key, _| {
        let (manifest, partition): (ChunkId, PartitionId) = keys::decode_unexpanded(key)?;
        if !is_expanded(store, manifest)? {
            manifests.insert((manifest, partition));
        } else if obsolete.len() < limits::MISSING_CHUNKS_MAX {
            obsolete.push(key.to_vec());
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((manifests, obsolete))
}

/// Scans one page of access times, and returns the deletions of those before `limit` and the rest
/// of the range.
pub fn expired_accesses(
    store: &dyn Store,
    range: &KeyRange,
    limit: WallTime,
) -> Result<(WriteSet, Option<KeyRange>), ReadError> {
    let mut set = WriteSet::new();
    let mut count = 0;
    let mut rest = None;
    scan(store, Family::Chunks, range, |key, value| {
        count += 1;
        if count > limits::CHUNK_PAGE_MAX {
            rest = Some(KeyRange {
                from: key.to_vec(),
                to: range.to.clone(),
            });
        } else if decode::<WallTime>(value)? < limit {
            set.delete(Family::Chunks, key);
        }
        Ok(continue_if(rest.is_none()))
    })?;
    Ok((set, rest))
}
