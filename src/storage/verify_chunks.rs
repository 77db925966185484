//! `atoll verify`: holds the chunks of a stopped node against what refers to them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

use crate::model::hlc::WallTime;
use crate::ports::store::{Family, Store, StoreError};
use crate::storage::chunk_references::{Known, key_of, needed_by, referred_after};
use crate::storage::chunks::check_chunks;
use crate::wire::keys::chunks as keys;
use crate::wire::keys::references::Referrer;
use crate::wire::manifest;

/// The others mostly have the same cause.
const EXAMPLES_MAX: usize = 10;

/// How many chunks something is to be said of, and what, of the first of them.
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

/// The chunks of a stopped node.
#[derive(Debug, Default)]
pub struct VerifiedChunks {
    /// As many are here.
    pub stored: u64,
    /// They are here, and are not what was written.
    pub damaged: ChunkExamples,
    /// Rows need them, and they are not here. Rows come before bytes, and nothing notes whether these have ever come: so nobody can tell a chunk that
    /// is still to be got from one that was lost.
    pub missing: ChunkExamples,
    /// So many are here that no row needs, for however short a time.
    pub without_owner: u64,
    /// Those of them that should be gone: nobody has put or needed them for long.
    pub unused: ChunkExamples,
}

/// Reads all chunks of a data folder and all references to chunks. Tells `find` what else is wrong.
///
/// # Errors
/// When the folder cannot be read, or the index of its chunks cannot be completed after a crash.
pub fn verify_chunks(
    data: &Path,
    store: &Arc<dyn Store>,
    unused_for: Duration,
    now: WallTime,
    mut find: impl FnMut(String),
) -> Result<VerifiedChunks, StoreError> {
    let mut chunks = VerifiedChunks::default();
    let miscounted = check_chunks(data, Arc::clone(store), |id, put_at, read| {
        chunks.stored += 1;
        let known = Known::read(store.as_ref(), &id)?;
        chunks.without_owner += u64::from(!known.has_owner);
        // `<=`: as in `Known`. What a manifest names is due when that is.
        if put_at.plus(unused_for) <= now && !known.is_used && known.is_unused_for(unused_for, now) {
            chunks.unused.add(id.to_string());
        }
        let bytes = read.unwrap_or_else(|damaged| {
            chunks.damaged.add(damaged.to_string());
            None
        });
        // One that nobody needs may be what is left of a write that has failed.
        let named = bytes.filter(|_| known.is_used);
        let named = named.and_then(|bytes| manifest::decode(&bytes));
        for chunk in named.unwrap_or_default() {
            let reference = key_of(chunk.id, Referrer::Manifest(id));
            if store.get(Family::References, &reference)?.is_none() {
                find(format!(
                    "the index has no reference from manifest {id} to chunk {}",
                    chunk.id
                ));
            }
        }
        Ok(())
    })?;
    miscounted.into_iter().for_each(find);
    chunks.missing = missing_chunks(store.as_ref())?;
    Ok(chunks)
}

fn missing_chunks(store: &dyn Store) -> Result<ChunkExamples, StoreError> {
    let (mut missing, mut after) = (ChunkExamples::default(), None);
    loop {
        let (referred, has_more) = referred_after(store, after)?;
        for chunk in referred.keys() {
            let is_here = store.get(Family::Chunks, &keys::chunk(chunk))?.is_some();
            if !is_here && let Some(key) = needed_by(store, chunk)? {
                missing.add(format!("{} needs {chunk}", key.row.record));
            }
        }
        if !has_more {
            return Ok(missing);
        }
        after = referred.last_key_value().map(|(chunk, _)| *chunk);
    }
}
