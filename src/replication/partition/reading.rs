//! Reads from the applied state: point reads, set members, map fields and listings.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, Listing, NameKey, RowKey};
use atoll_core::format::values;
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::partitions::{PartitionSet, after_hash_tag, partition_of};
use atoll_core::model::records::rows::{Collection, DropMarker, Row, Summary};
use atoll_core::model::records::{RecordId, RowId, RowSource as _};
use atoll_core::model::request::PageRequest;
use atoll_core::model::results::{FieldPage, ListedKey, ListingPage, MemberPage};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, StoredRows, scan};

/// Scans `range` into a page and returns the items and whether more remain. `decode` converts each
/// entry to an item and its size in bytes, or returns `None` to skip it.
pub(super) fn page<T>(
    store: &dyn Store,
    family: Family,
    range: &KeyRange,
    limit: usize,
    mut decode: impl FnMut(&[u8], &[u8]) -> Result<Option<(T, usize)>, ReadError>,
) -> Result<(Vec<T>, bool), RequestError> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut is_truncated = false;
    scan(store, family, range, |key, value| {
        let Some((next, size)) = decode(key, value)? else {
            return Ok(ControlFlow::Continue(()));
        };
        // The last item may take the page over the byte limit.
        if found.len() == limit || bytes >= limits::LISTING_BYTES_MAX {
            is_truncated = true;
            return Ok(ControlFlow::Break(()));
        }
        bytes += size;
        found.push(next);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((found, is_truncated))
}

/// Number of bytes after which a listing stops counting the visible parts of a set or map with
/// TTLs, and assumes that the remaining parts have not expired. Covers about 1,000 members.
const COUNTED_BYTES_MAX: usize = 64 * 1024;

/// Maximum attempts to read a set or map whose drop marker keeps changing.
const READ_ATTEMPTS_MAX: usize = 16;

/// Reads the rows of one partition, without expired and dropped values.
pub struct LiveRowReader<'a> {
    pub store: &'a dyn Store,
    pub partition: PartitionId,
    pub now: WallTime,
}

/// Member or field names with their values, their expiration times, and the next page's cursor.
type Parts<T> = (Vec<(String, T)>, BTreeMap<String, WallTime>, Option<String>);

impl LiveRowReader<'_> {
    fn stored(&self, id: &RowId) -> Result<Option<Row>, ReadError> {
        let rows = StoredRows {
            store: self.store,
            partition: self.partition,
        };
        rows.row(id)
    }

    /// Calls `read` with the drop marker of a set or map. The marker and the other rows are not
    /// read atomically, so `read` is repeated if the marker has changed in the meantime.
    fn with_marker<T>(
        &self,
        record: &RecordId,
        read: impl Fn(Option<&DropMarker>) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        if Collection::for_type(record.record_type).is_none() {
            return read(None);
        }
        let id = record.clone().row();
        let mut marker = DropMarker::from_row(self.stored(&id)?);
        for _ in 0..READ_ATTEMPTS_MAX {
            let result = read(marker.as_ref())?;
            let before = std::mem::replace(&mut marker, DropMarker::from_row(self.stored(&id)?));
            if before == marker {
                return Ok(result);
            }
        }
        Err(RequestError::unavailable(format!(
            "the {} was dropped repeatedly during the read: try again",
            record.record_type.name()
        )))
    }

    /// Reads one row. A row that was never written is returned as empty.
    pub fn row(&self, id: &RowId) -> Result<Row, RequestError> {
        self.with_marker(&id.record, |marker| {
            let row = self
                .stored(id)?
                .unwrap_or_else(|| Row::empty(id.record.record_type));
            if let Cow::Owned(visible) = row.visible_at(self.now, marker) {
                return Ok(visible);
            }
            Ok(row)
        })
    }

    /// Reads a page of a set or map. `value_of` returns a visible row's value and its size.
    fn parts<T>(
        &self,
        record: &RecordId,
        request: &PageRequest,
        value_of: impl Fn(&Row) -> Option<(T, usize)>,
    ) -> Result<Parts<T>, RequestError> {
        let range = RowKey::parts_range(self.partition, record, request.after.as_deref());
        let (parts, is_truncated) = self.with_marker(record, |marker| {
            page(self.store, Family::Rows, &range, request.limit, |key, value| {
                let row = values::decode_row(record.record_type, value)?;
                let row = row.visible_at(self.now, marker);
                let Some((value, size)) = value_of(&row) else {
                    return Ok(None);
                };
                let name = RowKey::part_of(self.partition, record, key)?;
                Ok(Some(((name, value, row.expires_at()), size)))
            })
        })?;
        let next = parts
            .last()
            .filter(|_| is_truncated)
            .map(|(name, ..)| name.clone());
        let expirations = parts
            .iter()
            .filter_map(|(name, _, at)| at.map(|at| (name.clone(), at)))
            .collect();
        let parts = parts.into_iter().map(|(name, value, _)| (name, value));
        Ok((parts.collect(), expirations, next))
    }

    pub fn members(&self, record: &RecordId, request: &PageRequest) -> Result<MemberPage, RequestError> {
        let (members, expirations, next) =
            self.parts(record, request, |row| row.has_value().then_some(((), 0)))?;
        let members = members.into_iter().map(|(member, ())| member).collect();
        Ok(MemberPage {
            members,
            expirations,
            next,
        })
    }

    pub fn fields(&self, record: &RecordId, request: &PageRequest) -> Result<FieldPage, RequestError> {
        let (fields, expirations, next) = self.parts(record, request, |row| match row {
            Row::Field(row) => row
                .visible()
                .map(|visible| (visible.value.clone(), visible.value.len())),
            _ => None,
        })?;
        Ok(FieldPage {
            fields,
            expirations,
            next,
        })
    }

    /// Returns the size to list for a record with a [`Summary::Transient`] of `stored` parts, or
    /// `None` if nothing in the record is visible.
    fn visible_size(&self, record: &RecordId, stored: u64) -> Result<Option<u64>, RequestError> {
        if !record.record_type.has_parts() {
            return Ok(self.row(&record.clone().row())?.has_value().then_some(0));
        }
        let range = RowKey::parts_range(self.partition, record, None);
        self.with_marker(record, |marker| {
            let mut size = 0;
            let mut unread = stored;
            let mut bytes = 0;
            scan(self.store, Family::Rows, &range, |key, value| {
                if size > 0 && marker.is_none() && bytes >= COUNTED_BYTES_MAX {
                    size += unread;
                    return Ok(ControlFlow::Break(()));
                }
                let row = values::decode_row(record.record_type, value)?;
                size += u64::from(row.visible_at(self.now, marker).has_value());
                unread = unread.saturating_sub(1);
                bytes += key.len() + value.len();
                Ok(ControlFlow::Continue(()))
            })?;
            Ok((size > 0).then_some(size))
        })
    }
}

/// Restricts a scan to a subset of the partitions. Used for data that is not keyed by partition,
/// such as the listing index.
#[derive(Debug, Clone, Copy)]
pub struct PartitionFilter {
    pub partitions: PartitionSet,
    pub count: PartitionCount,
}

impl PartitionFilter {
    pub fn contains(&self, record: &RecordId) -> bool {
        let partition = partition_of(&record.namespace, &record.key, self.count);
        self.partitions.contains(partition)
    }
}

/// Number of consecutive excluded keys after which a scan seeks past their hash tag. A seek costs
/// about as much as reading this many keys.
const EXCLUDED_KEYS_PER_SEEK: usize = 16;

/// Visits the entries of the listing index in `range` that pass `filter`.
///
/// Keys that are equal through the end of their hash tag share a partition. The scan seeks past a
/// run of such keys in an excluded partition, because the run can be much longer than a page.
pub(super) fn scan_names(
    store: &dyn Store,
    mut range: KeyRange,
    filter: Option<PartitionFilter>,
    mut visit: impl FnMut(RecordId, &[u8]) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    loop {
        let mut excluded = 0;
        let mut resume_at = None;
        scan(store, Family::Names, &range, |key, value| {
            let NameKey(record) = NameKey::decode(key)?;
            if filter.as_ref().is_none_or(|filter| filter.contains(&record)) {
                excluded = 0;
                return visit(record, value);
            }
            excluded += 1;
            if excluded >= EXCLUDED_KEYS_PER_SEEK
                && let Some(suffix) = after_hash_tag(record.key.as_str())
            {
                let shared = &key[..key.len() - suffix.len()];
                resume_at = Some(KeyRange::from_prefix(shared.to_vec()).to);
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        match resume_at {
            Some(from) if from < range.to => range.from = from,
            _ => return Ok(()),
        }
    }
}

/// Lists the keys of the records of one type that have neither expired nor been dropped.
pub fn list(
    store: &dyn Store,
    listing: &Listing<'_>,
    limit: usize,
    now: WallTime,
    count: PartitionCount,
    filter: Option<PartitionFilter>,
) -> Result<ListingPage, RequestError> {
    let mut keys = Vec::new();
    let mut range = NameKey::range(listing);
    loop {
        let mut entries: Vec<(ListedKey, Option<RecordId>)> = Vec::new();
        let mut is_truncated = false;
        let wanted = limit - keys.len();
        scan_names(store, range, filter, |record, value| {
            let summary = values::decode_summary(value)?;
            let is_transient = matches!(summary, Summary::Transient { .. });
            let Some(listed) = listed_key(&record, summary, now) else {
                return Ok(ControlFlow::Continue(()));
            };
            if entries.len() == wanted {
                is_truncated = true;
                return Ok(ControlFlow::Break(()));
            }
            entries.push((listed, is_transient.then_some(record)));
            Ok(ControlFlow::Continue(()))
        })?;
        let last = entries.last().map(|(listed, _)| listed.key.clone());
        let next = last.filter(|_| is_truncated);
        // Rows are read after the scan, because a visitor must not access the store.
        for (mut listed, transient) in entries {
            if let Some(record) = transient {
                let partition = partition_of(&record.namespace, &record.key, count);
                let reader = LiveRowReader {
                    store,
                    partition,
                    now,
                };
                match reader.visible_size(&record, listed.size)? {
                    Some(size) => listed.size = size,
                    None => continue,
                }
            }
            keys.push(listed);
        }
        if next.is_none() || keys.len() == limit {
            return Ok(ListingPage { keys, next });
        }
        let after = next.as_deref();
        range = NameKey::range(&Listing { after, ..*listing });
    }
}

/// Converts an entry of the listing index. Returns `None` for an expired register.
fn listed_key(record: &RecordId, summary: Summary, now: WallTime) -> Option<ListedKey> {
    let (size, content_type, version) = match summary {
        Summary::Register(versions) => {
            let visible = versions.into_iter().find(|version| !version.is_expired(now))?;
            (
                visible.size_bytes,
                Some(visible.content_type),
                Some(visible.version),
            )
        }
        Summary::Parts { count } | Summary::Transient { count, .. } => (count, None, None),
        Summary::Object(current) => (current.size, None, Some(current.version)),
    };
    Some(ListedKey {
        key: record.key.as_str().to_owned(),
        size,
        content_type,
        version,
    })
}
