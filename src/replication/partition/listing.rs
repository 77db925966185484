//! Listings of the records of one type, from the listing index.

use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, NameKey};
use atoll_core::format::values;
use atoll_core::model::RequestError;
use atoll_core::model::ids::PartitionCount;
use atoll_core::model::partitions::{PartitionSet, after_hash_tag, partition_of};
use atoll_core::model::records::rows::{Row, Summary};
use atoll_core::model::records::{RecordId, RowId};
use atoll_core::model::request::{Order, RecordListing};
use atoll_core::model::results::{ListedKey, RecordPage};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, scan_in_order};

use crate::partition::reading::{self, LiveRowReader};

/// Number of bytes after which a listing stops counting the visible parts of a collection with
/// TTLs, and assumes that the remaining parts have not expired. Covers about 1,000 members.
const COUNTED_BYTES_MAX: usize = 64 * 1024;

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
    (mut range, order): (KeyRange, Order),
    filter: Option<PartitionFilter>,
    mut visit: impl FnMut(RecordId, &[u8]) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    loop {
        let mut excluded = 0;
        let mut skipped = None;
        scan_in_order(store, Family::Names, &range, order, |key, value| {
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
                skipped = Some(KeyRange::from_prefix(shared.to_vec()));
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        match (skipped, order) {
            (Some(skipped), Order::Ascending) => range.from = skipped.to,
            (Some(skipped), Order::Descending) => range.to = skipped.from,
            (None, _) => return Ok(()),
        }
    }
}

/// Lists the records that have neither expired nor been dropped.
pub struct RecordLister<'a> {
    pub store: &'a dyn Store,
    pub count: PartitionCount,
    pub filter: Option<PartitionFilter>,
    pub now: WallTime,
}

/// An entry of the listing index.
struct Candidate {
    record: RecordId,
    listed: ListedKey,
    /// Whether only the rows show if the record still exists.
    is_transient: bool,
}

impl RecordLister<'_> {
    pub fn list(&self, listing: &RecordListing) -> Result<RecordPage, RequestError> {
        let order = listing.range.order;
        let limit = listing.range.page.limit;
        let mut range = NameKey::records_within(listing);
        let mut records = Vec::new();
        loop {
            let (mut candidates, mut is_truncated) =
                self.candidates((range.clone(), order), limit - records.len())?;
            let mut rows = Vec::new();
            if listing.includes_rows {
                let ids: Vec<RowId> = candidates
                    .iter()
                    .map(|candidate| candidate.record.clone().row())
                    .collect();
                rows = reading::rows(self.store, &ids, self.count, self.now)?;
                is_truncated |= rows.len() < candidates.len();
                candidates.truncate(rows.len());
            }
            let last = candidates
                .last()
                .filter(|_| is_truncated)
                .map(|last| last.record.clone());
            let mut rows = rows.into_iter();
            for candidate in candidates {
                let row = rows.next();
                let listed = self.confirm(candidate, row.as_ref())?;
                records.extend(listed.map(|listed| (listed, row)));
            }
            // Rows from a second round would not come from the same view.
            let is_full = records.len() == limit || (listing.includes_rows && !records.is_empty());
            match last {
                Some(last) if !is_full => range.continue_after(NameKey::encode(&last), order),
                _ => {
                    let next = last.map(|last| last.key.as_str().to_owned());
                    return Ok(RecordPage { records, order, next });
                }
            }
        }
    }

    /// Returns up to `limit` entries of the listing index, and whether more remain.
    fn candidates(
        &self,
        range: (KeyRange, Order),
        limit: usize,
    ) -> Result<(Vec<Candidate>, bool), ReadError> {
        let mut candidates = Vec::new();
        let mut is_truncated = false;
        scan_names(self.store, range, self.filter, |record, value| {
            let summary = values::decode_summary(value)?;
            let is_transient = matches!(summary, Summary::Transient { .. });
            let Some(listed) = listed_key(&record, summary, self.now) else {
                return Ok(ControlFlow::Continue(()));
            };
            if candidates.len() == limit {
                is_truncated = true;
                return Ok(ControlFlow::Break(()));
            }
            candidates.push(Candidate {
                record,
                listed,
                is_transient,
            });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((candidates, is_truncated))
    }

    /// Returns the entry to list, or `None` if the rows show that the record no longer exists.
    fn confirm(&self, candidate: Candidate, row: Option<&Row>) -> Result<Option<ListedKey>, RequestError> {
        let Candidate {
            record,
            listed,
            is_transient,
        } = candidate;
        if let Some(row) = row {
            return Ok(row
                .summary()
                .and_then(|summary| listed_key(&record, summary, self.now)));
        }
        if !is_transient {
            return Ok(Some(listed));
        }
        let reader = LiveRowReader {
            store: self.store,
            partition: partition_of(&record.namespace, &record.key, self.count),
            now: self.now,
        };
        let size = reader.listed_size(&record, COUNTED_BYTES_MAX)?;
        Ok(size.map(|size| ListedKey { size, ..listed }))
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
