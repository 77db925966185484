//! Checks a stopped node's chunks against their references, for `atoll verify`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::{Referrer, chunks as keys};
use atoll_core::format::manifest;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::records::{RecordType, RowId};
use atoll_core::model::time::WallTime;
use atoll_crypto::Cipher;
use atoll_runtime::env::store::{Family, Store, StoreError};
use serde::Serialize;

use crate::chunk_demand::{DemandReader, find_locally};
use crate::chunk_references::{ReferenceStatus, all_needed_by, needed_by, reference_key, referenced_after};
use crate::chunks::check_chunks;
use crate::disks::Disks;
use crate::pack_catalog::{PackCatalog, PackLookup};

/// Maximum number of example chunks reported for each kind of problem. Further occurrences usually
/// have the same cause.
const EXAMPLES_MAX: usize = 10;
/// Maximum number of incomplete object versions reported, which bounds the report to about 20 MiB.
/// The check of a running cluster has no limit.
const INCOMPLETE_MAX: usize = 10_000;

/// The number of chunks affected by one kind of problem, with details for the first few chunks.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct ChunkExamples {
    pub count: u64,
    pub examples: Vec<String>,
}

impl ChunkExamples {
    fn add(&mut self, example: String) {
        self.count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example);
        }
    }
}

/// The result of verifying a stopped node's chunks.
#[derive(Debug, Default)]
pub struct VerifiedChunks {
    /// Number of chunks stored on the node.
    pub stored: u64,
    /// Stored chunks whose contents are corrupt, and needed chunks whose files are missing.
    pub corrupt: ChunkExamples,
    /// Number of chunks whose files are missing, and that no row needs or that a pack has replaced.
    /// The node does not fetch such a chunk again, and only removes its index entry (decision 0163).
    pub lost_unneeded: u64,
    /// Chunks that rows reference but that are neither on this node nor in a pack. They may be lost
    /// or may not have arrived yet, because rows replicate ahead of their chunks. Chunk arrivals
    /// are not recorded, so the two cases cannot be distinguished.
    pub missing: ChunkExamples,
    /// Number of referenced chunks of which this node has neither a replica nor the catalog rows.
    pub unverified: u64,
    /// Number of stored chunks that no row needs, including recently unreferenced chunks.
    pub without_owner: u64,
    /// Unreferenced chunks that are overdue for garbage collection.
    pub unused: ChunkExamples,
    /// Object versions that need a missing or corrupt chunk.
    pub incomplete: BTreeSet<RowId>,
    /// Whether `incomplete` was truncated.
    pub has_more_incomplete: bool,
}

impl VerifiedChunks {
    /// Records the object versions that need `chunk`, which may be shared through deduplication.
    fn add_incomplete(&mut self, store: &dyn Store, chunk: &ChunkId) -> Result<(), StoreError> {
        if self.has_more_incomplete {
            return Ok(());
        }
        let rows = all_needed_by(store, chunk, INCOMPLETE_MAX + 1)?
            .into_iter()
            .map(|key| key.row);
        self.incomplete
            .extend(rows.filter(|row| row.record.record_type == RecordType::Object));
        while self.incomplete.len() > INCOMPLETE_MAX {
            self.has_more_incomplete = self.incomplete.pop_last().is_some();
        }
        Ok(())
    }
}

/// Verifies all chunks and chunk references in a data directory. Returns a summary of the corrupt,
/// missing and unused chunks, and calls `report` for any other problem.
///
/// # Errors
/// Fails if the directory cannot be read or the chunk index cannot be recovered after a crash.
pub fn verify_chunks(
    disks: &Disks,
    store: &Arc<dyn Store>,
    cipher: Option<Arc<Cipher>>,
    unused_for: Duration,
    now: WallTime,
    mut report: impl FnMut(String),
) -> Result<VerifiedChunks, StoreError> {
    let mut chunks = VerifiedChunks::default();
    let miscounted = check_chunks(disks.clone(), Arc::clone(store), cipher, |checked| {
        let id = checked.id;
        chunks.stored += 1;
        let status = ReferenceStatus::read(store.as_ref(), &id)?;
        chunks.without_owner += u64::from(!status.has_owner);
        // `<=`: the same boundary as in `ReferenceStatus`. Chunks listed in a manifest become
        // collectable with the manifest.
        if checked.put_at.plus(unused_for) <= now
            && status.is_released
            && !status.is_used
            && status.is_unused_for(unused_for, now)
        {
            chunks.unused.add(id.to_string());
        }
        if checked.is_lost && (!status.has_owner || is_covered(store.as_ref(), &id, now)) {
            chunks.lost_unneeded += 1;
            return Ok(());
        }
        if checked.read.is_err() {
            chunks.add_incomplete(store.as_ref(), &id)?;
        }
        let bytes = checked.read.unwrap_or_else(|error| {
            chunks.corrupt.add(error.to_string());
            None
        });
        // Skip unused manifests, which may be left over from a failed write.
        let listed = bytes
            .filter(|_| status.is_used)
            .and_then(|bytes| manifest::decode(&bytes));
        for chunk in listed.unwrap_or_default() {
            let reference = reference_key(chunk.id, Referrer::Manifest(id));
            if store.get(Family::References, &reference)?.is_none() {
                report(format!(
                    "the index has no reference from manifest {id} to chunk {}",
                    chunk.id
                ));
            }
        }
        Ok(())
    })?;
    miscounted.into_iter().for_each(report);
    find_missing(store.as_ref(), &mut chunks)?;
    Ok(chunks)
}

/// Returns whether this node's part of the catalog proves that a pack replaces a replica.
fn is_covered(store: &dyn Store, chunk: &ChunkId, now: WallTime) -> bool {
    let demand = DemandReader { store, now };
    demand
        .is_covered(PackCatalog::local(store), chunk)
        .unwrap_or(false)
}

fn find_missing(store: &dyn Store, chunks: &mut VerifiedChunks) -> Result<(), StoreError> {
    let mut after = None;
    loop {
        let (referenced, has_more) = referenced_after(store, after)?;
        for chunk in referenced.keys() {
            if store.get(Family::Chunks, &keys::chunk(chunk))?.is_some() {
                continue;
            }
            let Some(key) = needed_by(store, chunk)? else {
                continue;
            };
            match find_locally(store, chunk)? {
                PackLookup::Packed(_) => {}
                PackLookup::Unknown => chunks.unverified += 1,
                PackLookup::Unlisted => {
                    chunks.missing.add(format!("{} needs {chunk}", key.row.record));
                    chunks.add_incomplete(store, chunk)?;
                }
            }
        }
        if !has_more {
            return Ok(());
        }
        after = referenced.last_key_value().map(|(chunk, _)| *chunk);
    }
}
