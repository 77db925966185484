//! The node-local index of references from rows to chunks, written atomically with the rows. Chunk
//! maintenance uses it to distinguish live chunks from garbage.

use crate::model::mutation::{self, Mutation};
use crate::model::object::ChunkId;
use crate::model::rows::{Row, chunks_of};
use crate::ports::store::{Family, WriteSet};
use crate::storage::chunk_references::reference_key;
use crate::wire::keys::references::{ReferenceKey, Referrer};
use crate::wire::keys::row::RowKey;
use crate::wire::values;

/// Updates the index for a row that changes from `before` to `after`, and returns the newly
/// referenced chunks. Applies only to types that [have
/// chunks](crate::model::record::RecordType::has_chunks).
pub(super) fn update_references(
    set: &mut WriteSet,
    row_key: &[u8],
    before: Option<&Row>,
    after: Option<&Row>,
) -> Vec<ChunkId> {
    let [before, after] = [before, after].map(|row| row.map(chunks_of).unwrap_or_default());
    for chunk in before.difference(&after) {
        set.delete(Family::References, &ReferenceKey::for_row(chunk, row_key));
        // Restart the grace period. A scan that raced with the creation of this reference may have
        // recorded an earlier unused-since time.
        set.delete(Family::References, &reference_key(*chunk, Referrer::Unreferenced));
    }
    let new: Vec<ChunkId> = after.difference(&before).copied().collect();
    if mutation::is_on(Mutation::ForgetReferences) {
        return new;
    }
    for chunk in &new {
        set.put(Family::References, &ReferenceKey::for_row(chunk, row_key), &[]);
    }
    new
}

/// Decodes a stored row if its type can reference chunks.
///
/// Returns `None` for a corrupt row. Its chunks are then retained until a later check finds that
/// the row no longer exists.
pub(super) fn decode_if_has_chunks(key: &RowKey, row: &[u8]) -> Option<Row> {
    let record_type = key.row.record.record_type;
    let decode = || values::decode_row(record_type, row).ok();
    record_type.has_chunks().then(decode).flatten()
}
