//! Offline check of a node's segments against their index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_core::format::chunks::SegmentNumber;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::hlc::WallTime;
use atoll_crypto::Cipher;
use atoll_runtime::env::chunks::ChunkError;
use atoll_runtime::env::store::{Store, StoreError};
use bytes::Bytes;

use super::reader::SegmentReader;
use super::recovery;
use crate::disks::Disks;

/// Reads every chunk in a data directory and calls `visit` with the chunk's ID, the time of its
/// last `put`, and its data. Returns a description of each segment whose usage counters are wrong.
///
/// # Errors
/// Fails if the directory cannot be read, index recovery fails or `visit` fails.
pub fn check_chunks(
    disks: Disks,
    store: Arc<dyn Store>,
    cipher: Option<Arc<Cipher>>,
    mut visit: impl FnMut(ChunkId, WallTime, Result<Option<Bytes>, ChunkError>) -> Result<(), StoreError>,
) -> Result<Vec<String>, StoreError> {
    let reader = SegmentReader::new(recovery::open(disks, store, cipher)?.index);
    // Chunk count and total bytes per segment.
    let mut found: BTreeMap<SegmentNumber, (u64, u64)> = BTreeMap::new();
    let mut after = None;
    loop {
        let page = reader.index.page(after.as_ref())?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (id, location) in page {
            match reader.read(&id) {
                Err(ChunkError::Store(error)) => return Err(error),
                read => visit(id, location.put_at, read)?,
            }
            let (chunks, bytes) = found.entry(location.segment).or_default();
            *chunks += 1;
            *bytes += u64::from(location.size.stored_len);
        }
    }
    let recorded: BTreeMap<_, _> = reader
        .index
        .segments()
        .into_iter()
        .map(|(number, used)| (number, (used.chunks, used.bytes)))
        .collect();
    let numbers: BTreeSet<_> = found.keys().chain(recorded.keys()).collect();
    let mut findings = Vec::new();
    for number in numbers {
        let counts_in =
            |counts: &BTreeMap<SegmentNumber, (u64, u64)>| counts.get(number).copied().unwrap_or_default();
        let found = counts_in(&found);
        let recorded = counts_in(&recorded);
        if found != recorded {
            findings.push(format!(
                "segment {}: found {} chunks of {} bytes, but {} chunks of {} bytes are recorded",
                number.0, found.0, found.1, recorded.0, recorded.1
            ));
        }
    }
    Ok(findings)
}
