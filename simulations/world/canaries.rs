//! Recognizable values, and the search for them on a disk.
//!
//! The in-memory stores discard a deleted value at once, whereas real files keep it until they are
//! rewritten. [`Remnants`] models those files for the values that contain a canary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use atoll_core::format::keys::KeyRange;
use atoll_core::model::objects::{Chunk, ChunkId};
use atoll_runtime::env::store::{Family, Store, Update, WriteSet};
use atoll_storage::ChunkMemory;
use bytes::Bytes;

use super::disk::SimDisk;
use crate::rng::Rng;

const PREFIX: &str = "Xcanary";
const DIGITS: usize = 12;
/// Distance between the repetitions of a canary in a value, so that every data shard has one.
const REPETITION_BYTES: usize = 1024;

/// A unique string that needs no escaping in URLs or JSON.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Canary(String);

impl Canary {
    pub fn new(rng: &Rng) -> Self {
        Self(format!("{PREFIX}{:0DIGITS$x}", rng.below(1 << (4 * DIGITS))))
    }

    /// Returns a value of `len` bytes that contains the canary. The other bytes are random, so that
    /// the value is never compressed.
    pub fn value(&self, len: usize) -> Bytes {
        let text = self.0.as_bytes();
        let mut value = vec![0; len];
        blake3::Hasher::new().update(text).finalize_xof().fill(&mut value);
        for block in value.chunks_mut(REPETITION_BYTES) {
            if let Some(start) = block.get_mut(..text.len()) {
                start.copy_from_slice(text);
            }
        }
        value.into()
    }

    pub fn all_in(bytes: &[u8]) -> impl Iterator<Item = Self> {
        bytes
            .windows(PREFIX.len() + DIGITS)
            .filter(|window| window[0] == PREFIX.as_bytes()[0] && window.starts_with(PREFIX.as_bytes()))
            .map(|window| Self(String::from_utf8_lossy(window).into_owned()))
    }
}

impl fmt::Display for Canary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An occurrence of a canary in the key or value of a database entry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    family: Family,
    key: Vec<u8>,
    canary: Canary,
}

impl Entry {
    fn is_live(&self, store: &dyn Store) -> bool {
        let Ok(Some(value)) = store.get(self.family, &self.key) else {
            return false;
        };
        let mut canaries = Canary::all_in(&self.key).chain(Canary::all_in(&value));
        canaries.any(|canary| canary == self.canary)
    }
}

/// The canaries in the files of a disk, whether or not they have been deleted.
#[derive(Default)]
pub struct Remnants {
    entries: BTreeSet<Entry>,
    segments: BTreeSet<Canary>,
    /// Every chunk with a canary that the disk has ever stored.
    pub chunks: BTreeMap<ChunkId, Canary>,
    /// Whether the disk was created from a snapshot.
    pub is_restored: bool,
}

impl Remnants {
    pub(super) fn on_written(&mut self, sets: &[WriteSet]) {
        for (family, update) in sets.iter().flat_map(WriteSet::iter) {
            if let Update::Put { key, value } = update {
                for canary in Canary::all_in(key).chain(Canary::all_in(value)) {
                    let key = key.to_vec();
                    self.entries.insert(Entry { family, key, canary });
                }
            }
        }
    }

    pub(super) fn on_restored(&mut self, image: &WriteSet) {
        self.is_restored = true;
        self.on_written(std::slice::from_ref(image));
    }

    pub(super) fn on_chunk_written(&mut self, chunk: &Chunk) {
        if let Some(canary) = canary_of(chunk.bytes()) {
            self.segments.insert(canary.clone());
            self.chunks.insert(chunk.id(), canary);
        }
    }

    /// Removes the deleted entries that [`Store::shred`] covers.
    pub(super) fn shred_entries(&mut self, store: &dyn Store, rows: &KeyRange) {
        self.entries.retain(|entry| {
            let is_covered = entry.family != Family::Rows || (rows.from <= entry.key && entry.key < rows.to);
            !is_covered || entry.is_live(store)
        });
    }

    /// Removes the deleted chunks.
    pub(super) fn shred_segments(&mut self, chunks: &ChunkMemory) {
        self.segments = chunks
            .contents()
            .iter()
            .filter_map(|chunk| canary_of(chunk))
            .collect();
    }
}

fn canary_of(chunk: &[u8]) -> Option<Canary> {
    Canary::all_in(&chunk[..chunk.len().min(REPETITION_BYTES)]).next()
}

/// Describes the places on `disk` that contain one of `canaries`.
pub fn find(disk: &SimDisk, canaries: &BTreeSet<Canary>) -> BTreeSet<String> {
    let mut places = BTreeSet::new();
    let mut report = |canary: &Canary, place: &str| {
        if canaries.contains(canary) {
            places.insert(format!("{canary} in {place} on {}", disk.site));
        }
    };
    let remnants = disk.remnants.lock();
    for entry in &remnants.entries {
        let state = if entry.is_live(disk) { "live" } else { "deleted" };
        report(&entry.canary, &format!("a {state} entry of {:?}", entry.family));
    }
    for canary in &remnants.segments {
        report(canary, "a segment file");
    }
    for (place, files) in [
        ("a chunk", disk.chunks().contents()),
        ("a shard", disk.shards.contents()),
    ] {
        for file in files {
            for canary in Canary::all_in(&file) {
                report(&canary, place);
            }
        }
    }
    places
}
