//! Locates the user data that is embedded in storage keys, which encryption at rest must hide
//! (decision 0087).
//!
//! Each function returns the offset at which that data starts, or `None` if the key has none. The
//! functions accept any input, because the bounds of a range need not be valid keys.

use crate::format::keys::{KeyReader, chunk_queues, chunks, packs, purge, scores, search};
use crate::model::records::rows::Collection;

/// Size of the partition ID that starts a row key.
const PARTITION_BYTES: usize = size_of::<u16>();

/// Length of the part of a chunk address that precedes the content hash.
const CHUNK_SCOPE_BYTES: usize = 16;

/// Locates the set member or field name in a row key.
#[must_use]
pub fn in_row(key: &[u8]) -> Option<usize> {
    let namespace_len = usize::from(*key.get(PARTITION_BYTES)?);
    let mut reader = KeyReader::new("a row key", key.get(PARTITION_BYTES + 1 + namespace_len..)?);
    Collection::for_type(reader.record_type().ok()?)?;
    let key_len = reader.u16().ok()?;
    reader.bytes(key_len.into()).ok()?;
    Some(key.len() - reader.rest.len())
}

/// Locates the set member or field name in a `meta` key. Only purge index entries have one.
#[must_use]
pub fn in_meta(key: &[u8]) -> Option<usize> {
    let row_key = purge::row_key(key)?;
    Some(key.len() - row_key.len() + in_row(row_key)?)
}

/// Locates the attribute and its value in a search posting, or the score and the member in an entry
/// of the score index.
#[must_use]
pub fn in_search(key: &[u8]) -> Option<usize> {
    match key {
        [search::POSTING_TAG, namespace_len, ..] => Some(2 + usize::from(*namespace_len)),
        [scores::SCORE_TAG, row_key @ ..] => Some(1 + in_row(row_key)?),
        _ => None,
    }
}

/// Locates the content hash in a chunk index key. The hash would confirm a guess of the content.
#[must_use]
pub fn in_chunks(key: &[u8]) -> Option<usize> {
    let tags = [chunks::CHUNK_TAG, chunks::UNEXPANDED_TAG, chunks::ACCESS_TAG];
    let tag = key.first()?;
    (tags.contains(tag) || chunk_queues::TAGS.contains(tag)).then_some(1 + CHUNK_SCOPE_BYTES)
}

/// Locates the content hash in a key of the pack catalog.
#[must_use]
pub fn in_packs(key: &[u8]) -> Option<usize> {
    match key {
        [chunks::CHUNK_TAG, ..] => Some(1 + CHUNK_SCOPE_BYTES),
        // The slot is a byte of the hash.
        [packs::SLOT_TAG, _, chunks::CHUNK_TAG, ..] => Some(1),
        _ => None,
    }
}

/// Locates the content hash in a chunk reference.
#[must_use]
pub fn in_references(key: &[u8]) -> Option<usize> {
    (key.len() > CHUNK_SCOPE_BYTES).then_some(CHUNK_SCOPE_BYTES)
}
