//! Locates and reads chunks. Each read opens the segment file, so a segment can be deleted at any
//! time without affecting reads in progress.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use atoll_core::format::{ChunkLocation, SegmentNumber};
use atoll_core::model::limits;
use atoll_core::model::objects::object::ChunkId;
use atoll_runtime::env::store::StoreError;
use atoll_runtime::env::{ChunkError, ChunkPage};
use bytes::Bytes;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::index::Index;
use super::segment;
use super::stalls::DiskOperations;
use crate::disks::store_error;

pub(super) struct SegmentReader {
    index: Arc<Index>,
    /// Segment and offset of each record found to be corrupt.
    corrupt: Mutex<BTreeSet<(SegmentNumber, u64)>>,
    corruptions_detected: AtomicU64,
    /// The chunks that were found corrupt since the last call of [`Self::take_corrupt`].
    unreported: Mutex<BTreeSet<ChunkId>>,
}

impl SegmentReader {
    pub(super) fn new(index: Arc<Index>) -> Self {
        Self {
            index,
            corrupt: Mutex::default(),
            corruptions_detected: AtomicU64::new(0),
            unreported: Mutex::default(),
        }
    }

    pub(super) fn index(&self) -> &Index {
        &self.index
    }

    pub(super) fn corruptions_detected(&self) -> u64 {
        self.corruptions_detected.load(Ordering::Relaxed)
    }

    pub(super) fn take_corrupt(&self) -> Vec<ChunkId> {
        std::mem::take(&mut *self.unreported.lock()).into_iter().collect()
    }

    /// Returns whether the record at `location` is known to be corrupt or lost.
    pub(super) fn is_corrupt(&self, location: &ChunkLocation) -> bool {
        self.index.disk_of(location.segment).is_none()
            || self.corrupt.lock().contains(&(location.segment, location.offset))
    }

    /// Returns the segments that are lost or have known corruption.
    pub(super) fn corrupt_segments(&self) -> BTreeSet<SegmentNumber> {
        let mut segments = self.index.lost_segments();
        segments.extend(self.corrupt.lock().iter().map(|(segment, _)| *segment));
        segments
    }

    /// Clears the corruption records of a deleted segment.
    pub(super) fn on_segment_removed(&self, number: SegmentNumber) {
        self.corrupt.lock().retain(|(segment, _)| *segment != number);
    }

    /// Returns whether a chunk is indexed and not known to be corrupt.
    pub(super) fn has(&self, id: &ChunkId) -> Result<bool, StoreError> {
        let location = self.index.location(id)?;
        Ok(location.is_some_and(|location| !self.is_corrupt(&location)))
    }

    /// Verifies the chunks whose IDs sort after `after`, and returns the IDs of corrupt chunks.
    /// Stops after reading about `bytes_max` bytes.
    pub(super) fn verify(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError> {
        let mut ids = Vec::new();
        let mut next = None;
        let mut bytes = 0;
        for (id, location) in self.index.page(after.as_ref())? {
            match self.read(&id) {
                Err(ChunkError::Corrupt { .. }) => ids.push(id),
                read => drop(read?),
            }
            next = Some(id);
            bytes += u64::from(location.size.stored_len);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(ChunkPage { ids, next })
    }

    /// Reads chunks as separate disk operations. Returns `None` for a missing or unreadable chunk.
    pub(super) fn read_many(&self, ids: &[ChunkId], operations: &Arc<DiskOperations>) -> Vec<Option<Bytes>> {
        let read = |id: &ChunkId| {
            let _in_flight = operations.start();
            self.read(id).ok().flatten()
        };
        ids.iter().map(read).collect()
    }

    /// Reads and verifies a chunk.
    pub(super) fn read(&self, id: &ChunkId) -> Result<Option<Bytes>, ChunkError> {
        let mut missing = None;
        while let Some(location) = self.index.location(id)? {
            let path = self.index.path(location.segment);
            match path.as_ref().map_or(Err(ErrorKind::NotFound.into()), File::open) {
                Ok(file) => match self.read_at(&file, id, &location) {
                    // Compaction has moved the chunk, and the index may no longer record whether
                    // the old segment is encrypted.
                    Err(_) if self.index.location(id)? != Some(location) => {}
                    read => return read.map(Some),
                },
                // These errors concern one file, and must not stop scrubbing or compaction.
                Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::IO | Errno::ACCESS)) => {
                    return Err(self.record_corruption(id, &location, &error.to_string()));
                }
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(store_error(&path.unwrap_or_default(), &error).into());
                }
                Err(_) if missing == Some(location.segment) => {
                    return Err(self.record_corruption(id, &location, "the file is missing"));
                }
                // Compaction may have moved the chunk since the index lookup, so retry.
                Err(_) => missing = Some(location.segment),
            }
        }
        Ok(None)
    }

    fn read_at(&self, file: &File, id: &ChunkId, location: &ChunkLocation) -> Result<Bytes, ChunkError> {
        let cipher = self.index.cipher_of(location.segment);
        let read = match segment::read_header(file, location.offset, cipher) {
            Ok(Some(header)) if header.id == *id => {
                segment::read_bytes(file, location.offset, &header, cipher)
            }
            Ok(_) => Ok(None),
            Err(error) => Err(error),
        };
        match read {
            Ok(Some(bytes)) => {
                // An earlier read failure may have been transient.
                self.corrupt.lock().remove(&(location.segment, location.offset));
                Ok(bytes)
            }
            Ok(None) if cipher.is_some() => {
                Err(self.record_corruption(id, location, "authentication failed"))
            }
            Ok(None) => Err(self.record_corruption(id, location, "checksum mismatch")),
            Err(error) => Err(self.record_corruption(id, location, &error.to_string())),
        }
    }

    fn record_corruption(&self, id: &ChunkId, location: &ChunkLocation, cause: &str) -> ChunkError {
        let path = self.index.path(location.segment);
        let mut corrupt = self.corrupt.lock();
        // The chunks of a lost segment are intact again if its disk returns.
        if path.is_some() && corrupt.len() < limits::CORRUPT_CHUNKS_MAX {
            let is_new = corrupt.insert((location.segment, location.offset));
            self.corruptions_detected
                .fetch_add(u64::from(is_new), Ordering::Relaxed);
            self.unreported.lock().extend(is_new.then_some(*id));
        }
        let file = path.unwrap_or_else(|| segment::path(&PathBuf::new(), location.segment));
        ChunkError::Corrupt {
            id: *id,
            detail: format!("{}, byte {}: {cause}", file.display(), location.offset),
        }
    }
}
