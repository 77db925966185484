//! Finds the live chunks of sealed segments from their record headers, so that the cost of a
//! compaction does not depend on the size of the index. All functions block on disk I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use atoll_core::format::{SegmentHeader, SegmentNumber};
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::store::StoreError;

use super::index::Index;
use super::{Located, segment};

/// Returns the live chunks of each segment that has any, in disk order. Scans the index only for
/// segments with unreadable or erased headers.
pub(super) fn find(
    index: &Index,
    segments: &[SegmentNumber],
) -> Result<BTreeMap<SegmentNumber, Vec<Located>>, StoreError> {
    let mut live = BTreeMap::<_, Vec<Located>>::new();
    let mut unreadable = BTreeSet::new();
    for &number in segments {
        if let Some(chunks) = from_headers(index, number)? {
            live.extend((!chunks.is_empty()).then_some((number, chunks)));
        } else {
            unreadable.insert(number);
        }
    }
    let mut cursor = (!unreadable.is_empty()).then_some(None::<ChunkId>);
    while let Some(after) = cursor {
        let page = index.page(after.as_ref())?;
        cursor = page.last().map(|(last, _)| Some(*last));
        for (id, location) in page {
            if unreadable.contains(&location.segment) {
                live.entry(location.segment).or_default().push((id, location));
            }
        }
    }
    for chunks in live.values_mut() {
        chunks.sort_by_key(|(_, location)| location.offset);
    }
    Ok(live)
}

/// Returns the live chunks of a segment, or `None` if its headers do not account for all of them.
fn from_headers(index: &Index, number: SegmentNumber) -> Result<Option<Vec<Located>>, StoreError> {
    if index.usage_of(number).chunks == 0 {
        return Ok(Some(Vec::new()));
    }
    let ids = recorded_ids(index, number);
    loop {
        // A sealed segment only loses chunks, so this count is an upper bound from now on.
        let expected = index.usage_of(number).chunks;
        let mut chunks = Vec::new();
        for id in &ids {
            let location = index.location(id)?.filter(|location| location.segment == number);
            chunks.extend(location.map(|location| (*id, location)));
        }
        if chunks.len() as u64 == expected {
            return Ok(Some(chunks));
        }
        if index.usage_of(number).chunks >= expected {
            return Ok(None);
        }
    }
}

/// Returns the chunks of a segment's records, up to the first header that cannot be read.
fn recorded_ids(index: &Index, number: SegmentNumber) -> BTreeSet<ChunkId> {
    let mut ids = BTreeSet::new();
    let Some(file) = index.path(number).and_then(|path| File::open(path).ok()) else {
        return ids;
    };
    let cipher = index.cipher_of(number);
    let end = index.usage_of(number).end;
    let mut offset = SegmentHeader::BYTES as u64;
    while offset < end
        && let Ok(Some(header)) = segment::read_header(&file, offset, cipher)
    {
        ids.extend(header.size.map(|_| header.id));
        offset += header.record_bytes(cipher.is_some());
    }
    ids
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::sync::Arc;

    use atoll_runtime::env::ChunkStore as _;
    use bytes::Bytes;

    use super::*;
    use crate::chunks::conformance::ManualClock;
    use crate::{Disks, FileChunks, MemoryStore};

    #[tokio::test]
    async fn index_is_scanned_only_for_a_corrupt_header() {
        let data = tempfile::tempdir().unwrap();
        let store = Arc::new(MemoryStore::new());
        let clock = Arc::new(ManualClock::default());
        let chunks = FileChunks::open(Disks::new(data.path(), 0), store, None, clock).unwrap();
        for bytes in ["a", "b", "a", "c"] {
            chunks.put(Bytes::from(bytes).into()).await.unwrap();
        }
        let index = &chunks.index;
        let (number, _) = index.segments().pop_last().unwrap();
        assert_eq!(from_headers(index, number).unwrap().unwrap().len(), 3);

        let file = File::options()
            .write(true)
            .open(index.path(number).unwrap())
            .unwrap();
        file.write_all_at(&[0xff; 8], SegmentHeader::BYTES as u64)
            .unwrap();
        assert!(from_headers(index, number).unwrap().is_none());
        assert_eq!(find(index, &[number]).unwrap()[&number].len(), 3);
    }
}
