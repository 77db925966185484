//! The node-local index of references from rows to chunks, written atomically with the rows. Chunk
//! maintenance uses it to distinguish live chunks from garbage.

use atoll_core::format::keys::{ChunkQueue, ReferenceKey, Referrer, RowKey, Unconfirmed, chunks};
use atoll_core::format::values;
use atoll_core::inject_bug;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::objects::object::{ChunkId, is_storage_sub_key, owning_version};
use atoll_core::model::records::rows::{Row, chunked_versions, chunks_of, manifests_of};
use atoll_core::model::records::{Overlay, RecordType, RowId, RowSource as _};
use atoll_runtime::env::store::{Family, WriteSet};

use crate::chunk_queues::record_change;
use crate::chunk_references::{PART_MARKER, reference_key};
use crate::partition::rows::{ReadError, StoredRows};

/// Updates the index for a row that changes from `before` to `after`, and returns the newly
/// referenced chunks. Applies only to types that [have
/// chunks](atoll_core::model::records::RecordType::has_chunks). The changed chunks are added to
/// `inbox`, which is [`ChunkQueue::Inbox`] or [`ChunkQueue::Moved`].
pub(super) fn update_references(
    set: &mut WriteSet,
    partition: PartitionId,
    row_key: &[u8],
    before: Option<&Row>,
    after: Option<&Row>,
    inbox: ChunkQueue,
) -> Vec<ChunkId> {
    let [old_versions, versions] = [before, after].map(|row| row.map(chunked_versions).unwrap_or_default());
    for &(hlc, dot) in old_versions.keys() {
        if !versions.contains_key(&(hlc, dot)) {
            set.delete(Family::Chunks, &Unconfirmed::key_of(partition, hlc, dot));
        }
    }
    for ((hlc, dot), data) in versions {
        if !old_versions.contains_key(&(hlc, dot)) {
            let key = Unconfirmed::key_of(partition, hlc, dot);
            set.put(Family::Chunks, &key, &Unconfirmed::value_of(dot, data));
        }
    }
    let [old_manifests, manifests] = [before, after].map(|row| row.map(manifests_of).unwrap_or_default());
    for manifest in old_manifests.difference(&manifests) {
        set.delete(Family::Chunks, &chunks::unexpanded(manifest, row_key));
    }
    for manifest in manifests.difference(&old_manifests) {
        set.put(Family::Chunks, &chunks::unexpanded(manifest, row_key), &[]);
    }
    let [before, after] = [before, after].map(|row| row.map(chunks_of).unwrap_or_default());
    for chunk in before.symmetric_difference(&after) {
        if old_manifests.contains(chunk) || manifests.contains(chunk) {
            // This node may store the listed chunks even if the manifest is missing.
            record_change(set, chunk);
        } else {
            set.put(Family::Chunks, &inbox.key(chunk), &[]);
        }
    }
    for chunk in before.difference(&after) {
        set.delete(Family::References, &ReferenceKey::for_row(chunk, row_key));
        // Restart the grace period. A scan that raced with the creation of this reference may have
        // recorded an earlier unused-since time.
        set.delete(Family::References, &reference_key(*chunk, Referrer::Unreferenced));
    }
    let new: Vec<ChunkId> = after.difference(&before).copied().collect();
    inject_bug!(ForgetReferences, return new);
    for chunk in &new {
        set.put(Family::References, &ReferenceKey::for_row(chunk, row_key), &[]);
    }
    new
}

/// Records the chunks that an entry releases. Must follow [`update_references`]. Chunks without such
/// a record are quarantined (decision 0096). A repair is not a deletion, and releases nothing.
pub(super) fn record_releases(set: &mut WriteSet, overlay: &Overlay) {
    let mut release_dropped = |id: &RowId, mut chunks: Vec<ChunkId>| {
        if chunks.is_empty() || overlay.repaired.contains(id) {
            return;
        }
        let after = overlay.rows.get(id).and_then(|row| row.after.as_ref());
        let kept = after.map(chunks_of).unwrap_or_default();
        chunks.retain(|chunk| !kept.contains(chunk));
        release(set, id, chunks);
    };
    for (id, row) in &overlay.rows {
        if id.record.record_type.has_chunks() {
            release_dropped(id, row.before.iter().flat_map(chunks_of).collect());
        }
    }
    // A version never reaches the store if the same entry overwrites it.
    for (id, version) in &overlay.written_versions {
        release_dropped(id, version.chunks());
    }
}

/// Records that the row `id` has released `chunks`.
pub(super) fn release(set: &mut WriteSet, id: &RowId, chunks: impl IntoIterator<Item = ChunkId>) {
    let marker = if id.record.record_type == RecordType::Object {
        &[][..]
    } else {
        PART_MARKER
    };
    for chunk in chunks {
        record_change(set, &chunk);
        set.put(
            Family::References,
            &reference_key(chunk, Referrer::Unreferenced),
            marker,
        );
    }
}

/// Returns the chunks of the versions whose storage class or restore an entry changes.
pub(super) fn chunks_with_changed_class(
    rows: &StoredRows<'_>,
    overlay: &Overlay,
) -> Result<Vec<ChunkId>, ReadError> {
    let mut chunks = Vec::new();
    for (id, _) in overlay.rows.iter().filter(|(_, row)| row.after.is_some()) {
        let is_object = id.record.record_type == RecordType::Object;
        if let Some(part) = id
            .sub_key
            .as_ref()
            .filter(|part| is_object && is_storage_sub_key(part))
        {
            let version = rows.row(&id.record.clone().sub_row(owning_version(part)))?;
            chunks.extend(version.iter().flat_map(chunks_of));
        }
    }
    Ok(chunks)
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
