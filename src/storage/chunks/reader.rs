//! Locates and reads chunks. Each read opens the segment file, so a segment can be deleted at any
//! time without affecting reads in progress.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use parking_lot::Mutex;

use super::index::Index;
use super::segment;
use crate::model::limits;
use crate::model::object::ChunkId;
use crate::ports::chunks::{ChunkError, ChunkPage};
use crate::ports::store::StoreError;
use crate::wire::chunks::{ChunkPlace, SegmentNumber};

pub(super) struct Reader {
    folder: PathBuf,
    pub(super) index: Index,
    /// Segment and offset of each record found to be corrupt.
    damaged: Mutex<BTreeSet<(SegmentNumber, u64)>>,
}

impl Reader {
    pub(super) fn new(folder: &Path, index: Index) -> Self {
        Self {
            folder: folder.to_owned(),
            index,
            damaged: Mutex::default(),
        }
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns whether the record at `place` is known to be corrupt.
    pub(super) fn is_damaged(&self, place: &ChunkPlace) -> bool {
        self.damaged.lock().contains(&(place.segment, place.offset))
    }

    /// Returns the segments with known corruption.
    pub(super) fn damaged_segments(&self) -> BTreeSet<SegmentNumber> {
        let damaged = self.damaged.lock();
        damaged.iter().map(|(segment, _)| *segment).collect()
    }

    /// Clears the corruption records of a deleted segment.
    pub(super) fn forget(&self, number: SegmentNumber) {
        self.damaged.lock().retain(|(segment, _)| *segment != number);
    }

    /// Returns whether a chunk is indexed and not known to be corrupt.
    pub(super) fn has(&self, id: &ChunkId) -> Result<bool, StoreError> {
        let place = self.index.place(id)?;
        Ok(place.is_some_and(|place| !self.is_damaged(&place)))
    }

    /// Verifies about `bytes_max` bytes of the chunks following `after`, and returns the IDs of
    /// corrupt chunks.
    pub(super) fn verify(&self, after: Option<ChunkId>, bytes_max: u64) -> Result<ChunkPage, ChunkError> {
        let (mut ids, mut next, mut bytes) = (Vec::new(), None, 0);
        for (id, place) in self.index.page(after.as_ref())? {
            match self.read(&id) {
                Err(ChunkError::Damaged { .. }) => ids.push(id),
                read => drop(read?),
            }
            next = Some(id);
            bytes += u64::from(place.len);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(ChunkPage { ids, next })
    }

    /// Reads and verifies a chunk.
    pub(super) fn read(&self, id: &ChunkId) -> Result<Option<Bytes>, ChunkError> {
        let mut missing = None;
        while let Some(place) = self.index.place(id)? {
            match File::open(segment::path(&self.folder, place.segment)) {
                Ok(file) => return self.read_at(&file, id, &place).map(Some),
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(segment::store_error(&self.folder, &error).into());
                }
                Err(_) if missing == Some(place.segment) => {
                    return Err(self.found_damage(id, &place, "the file is missing"));
                }
                // Compaction may have moved the chunk since the index lookup, so retry.
                Err(_) => missing = Some(place.segment),
            }
        }
        Ok(None)
    }

    fn read_at(&self, file: &File, id: &ChunkId, place: &ChunkPlace) -> Result<Bytes, ChunkError> {
        let read = match segment::read_header(file, place.offset) {
            Ok(Some(header)) if header.id == *id => segment::read_bytes(file, place.offset, &header),
            Ok(_) => Ok(None),
            Err(error) => Err(error),
        };
        match read {
            Ok(Some(bytes)) => {
                // An earlier read failure may have been transient.
                self.damaged.lock().remove(&(place.segment, place.offset));
                Ok(bytes)
            }
            Ok(None) => Err(self.found_damage(id, place, "checksum mismatch")),
            Err(error) => Err(self.found_damage(id, place, &error.to_string())),
        }
    }

    fn found_damage(&self, id: &ChunkId, place: &ChunkPlace, what: &str) -> ChunkError {
        let mut damaged = self.damaged.lock();
        if damaged.len() < limits::CHUNK_DAMAGES_MAX {
            damaged.insert((place.segment, place.offset));
        }
        let file = segment::path(&self.folder, place.segment);
        ChunkError::Damaged {
            id: *id,
            detail: format!("{}, byte {}: {what}", file.display(), place.offset),
        }
    }
}
