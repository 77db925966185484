//! Offline check of a node's segments against their index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_core::format::SegmentNumber;
use atoll_core::model::objects::object::ChunkId;
use atoll_core::model::time::WallTime;
use atoll_crypto::Cipher;
use atoll_runtime::env::ChunkError;
use atoll_runtime::env::store::{Store, StoreError};
use bytes::Bytes;

use super::reader::SegmentReader;
use super::recovery;
use crate::disks::Disks;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct SegmentTally {
    chunks: u64,
    bytes: u64,
}

/// The result of reading an indexed chunk.
pub(crate) struct CheckedChunk {
    pub(crate) id: ChunkId,
    /// Time of the last `put`.
    pub(crate) put_at: WallTime,
    /// Whether the segment file is missing, or is on a failed disk.
    pub(crate) is_lost: bool,
    pub(crate) read: Result<Option<Bytes>, ChunkError>,
}

/// Reads every chunk in a data directory and calls `visit` with the result. Returns a description
/// of each segment whose usage counters are wrong.
///
/// # Errors
/// Fails if the directory cannot be read, index recovery fails or `visit` fails.
pub(crate) fn check_chunks(
    disks: Disks,
    store: Arc<dyn Store>,
    cipher: Option<Arc<Cipher>>,
    mut visit: impl FnMut(CheckedChunk) -> Result<(), StoreError>,
) -> Result<Vec<String>, StoreError> {
    let index = Arc::new(recovery::open(disks, store, cipher)?.index);
    let reader = SegmentReader::new(Arc::clone(&index));
    let mut found: BTreeMap<SegmentNumber, SegmentTally> = BTreeMap::new();
    let mut after = None;
    loop {
        let page = index.page(after.as_ref())?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (id, location) in page {
            match reader.read(&id) {
                Err(ChunkError::Store(error)) => return Err(error),
                read => visit(CheckedChunk {
                    id,
                    put_at: location.put_at,
                    is_lost: index.disk_of(location.segment).is_none(),
                    read,
                })?,
            }
            let tally = found.entry(location.segment).or_default();
            tally.chunks += 1;
            tally.bytes += u64::from(location.size.stored_len);
        }
    }
    let recorded: BTreeMap<_, _> = index
        .segments()
        .into_iter()
        .map(|(number, used)| {
            (
                number,
                SegmentTally {
                    chunks: used.chunks,
                    bytes: used.bytes,
                },
            )
        })
        .collect();
    let numbers: BTreeSet<_> = found.keys().chain(recorded.keys()).collect();
    let mut findings = Vec::new();
    for number in numbers {
        let counts_in =
            |counts: &BTreeMap<SegmentNumber, SegmentTally>| counts.get(number).copied().unwrap_or_default();
        let found = counts_in(&found);
        let recorded = counts_in(&recorded);
        if found != recorded {
            findings.push(format!(
                "segment {}: found {} chunks of {} bytes, but {} chunks of {} bytes are recorded",
                number.0, found.chunks, found.bytes, recorded.chunks, recorded.bytes
            ));
        }
    }
    Ok(findings)
}
