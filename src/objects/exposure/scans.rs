//! Reads pages of markers, and of the rows from which markers are rebuilt.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, RowKey, Unconfirmed};
use atoll_core::format::values::decode_row;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::records::rows::chunked_versions;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, scan};

/// Row bytes that one pass verifies. Equals about 15,000 small objects with chunks.
const ROW_BYTES_PER_PASS: usize = 4 << 20;

/// The unread rows of each partition.
pub(super) type RowCursors = BTreeMap<PartitionId, KeyRange>;

/// Reads the first page of the markers in `range`.
pub(super) fn read_markers(store: &dyn Store, range: &KeyRange) -> Result<Vec<Unconfirmed>, ReadError> {
    let mut markers = Vec::new();
    scan(store, Family::Chunks, range, |key, value| {
        markers.push(Unconfirmed::decode(key, value)?);
        if markers.len() == limits::CHUNK_PAGE_MAX {
            return Ok(ControlFlow::Break(()));
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(markers)
}

/// Returns the next versions with chunks, and the cursors of the unfinished partitions.
pub(super) fn read_versions(
    store: &dyn Store,
    mut cursors: RowCursors,
) -> Result<(Vec<Unconfirmed>, RowCursors), ReadError> {
    let mut versions = Vec::new();
    let mut bytes = 0;
    while bytes < ROW_BYTES_PER_PASS
        && let Some((partition, range)) = cursors.pop_first()
    {
        let mut resume_at = None;
        scan(store, Family::Rows, &range, |key, value| {
            if bytes >= ROW_BYTES_PER_PASS {
                resume_at = Some(key.to_vec());
                return Ok(ControlFlow::Break(()));
            }
            bytes += key.len() + value.len();
            let record = RowKey::decode(key)?.row.record;
            if !record.record_type.has_chunks() {
                resume_at = Some(RowKey::type_range(partition, &record.namespace, record.record_type).to);
                return Ok(ControlFlow::Break(()));
            }
            // The repair of a corrupt row writes its markers.
            if let Ok(row) = decode_row(record.record_type, value) {
                for ((hlc, dot), data) in chunked_versions(&row) {
                    versions.push(Unconfirmed {
                        partition,
                        hlc,
                        dot,
                        data: data.clone(),
                    });
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        if let Some(from) = resume_at {
            cursors.insert(partition, KeyRange { from, to: range.to });
        }
    }
    Ok((versions, cursors))
}
