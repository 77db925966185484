//! Reads object versions, multipart uploads and bucket listings from the applied state.

use std::ops::ControlFlow;
use std::sync::Arc;

use atoll_core::format::keys::{Listing, NameKey, RowKey};
use atoll_core::format::values;
use atoll_core::model::ids::{Key, PartitionCount, SubKey};
use atoll_core::model::objects::StorageClass;
use atoll_core::model::objects::bucket::{ObjectListing, ObjectListingKind, ObjectPosition, ObjectQuery};
use atoll_core::model::objects::object::{
    NULL_VERSION, ObjectBytes, null_version, parse_upload_part, upload_part, upload_upper_bound,
};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::records::rows::{ObjectSummary, Row, Summary};
use atoll_core::model::records::{RecordId, RecordType, RowSource as _};
use atoll_core::model::request::Order;
use atoll_core::model::results::{
    ListedObject, ObjectEntry, ObjectPage, QueryResult, UploadPartView, UploadView,
};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ObjectRowReader, ReadError, StoredRows, scan};

use crate::partition::listing::{PartitionFilter, scan_names};
use crate::partition::search::{CandidateSource, Searcher};

/// Executes a query on the objects of a bucket. A search scans the bucket: use [`Searcher::run`] to
/// benefit from its index.
pub fn read(
    store: &dyn Store,
    count: PartitionCount,
    filter: Option<PartitionFilter>,
    query: &ObjectQuery,
) -> Result<QueryResult, ReadError> {
    let rows_of = |record: &RecordId| StoredRows {
        store,
        partition: partition_of(&record.namespace, &record.key, count),
    };
    Ok(match query {
        ObjectQuery::Version { bucket, key, id } => {
            let record = RecordId::new(bucket.clone(), RecordType::Object, key.clone());
            QueryResult::Object(ObjectRowReader::new(&rows_of(&record), &record).version(id.as_ref())?)
        }
        ObjectQuery::Upload {
            bucket,
            key,
            id,
            after,
            limit,
            inline_part,
        } => {
            let record = RecordId::new(bucket.clone(), RecordType::Upload, key.clone());
            QueryResult::Upload(upload(
                &rows_of(&record),
                &record,
                id,
                *after,
                *limit,
                *inline_part,
            )?)
        }
        ObjectQuery::Search(search) => {
            let searcher = Searcher {
                store,
                count,
                filter,
                search,
            };
            QueryResult::Search(searcher.page(CandidateSource::Listing)?)
        }
        ObjectQuery::Listing(listing) => {
            let lister = Lister {
                store,
                count,
                filter,
                listing,
            };
            let mut page = lister.page()?;
            for entry in &mut page.entries {
                if let ListedObject::Version { summary, .. } = &mut entry.item
                    && let Ok(key) = Key::new(&entry.position.name)
                {
                    let record = RecordId::new(listing.bucket.clone(), RecordType::Object, key);
                    summary.storage = ObjectRowReader::new(&rows_of(&record), &record).storage(summary)?;
                }
            }
            QueryResult::Objects(page)
        }
    })
}

/// Reads an upload and up to `limit` parts after part number `after`. Inline data is included only
/// for part number `inline_part`.
fn upload(
    rows: &StoredRows<'_>,
    record: &RecordId,
    id: &str,
    after: u32,
    limit: usize,
    inline_part: u32,
) -> Result<UploadView, ReadError> {
    let mut view = UploadView {
        initiated: None,
        parts: Vec::new(),
        next: None,
    };
    let (Some(head), Some(after)) = (upload_part(id, 0), upload_part(id, after)) else {
        return Ok(view);
    };
    if let Some(Row::Upload(row)) = rows.row(&record.clone().sub_row(head))? {
        let initiated = row.visible();
        view.initiated = initiated.map(|visible| (visible.version(), Arc::clone(&visible.value)));
    }
    let range = RowKey::parts_range(rows.partition, record, Some(after.as_str()));
    scan(rows.store, Family::Rows, &range, |key, value| {
        let part = RowKey::decode(key)?.row.sub_key;
        let number = match part.as_ref().and_then(parse_upload_part) {
            Some((upload, number)) if upload == id => number,
            _ => return Ok(ControlFlow::Break(())),
        };
        if view.parts.len() == limit {
            view.next = view.parts.last().map(|part| part.number);
            return Ok(ControlFlow::Break(()));
        }
        if let Row::Upload(row) = values::decode_row(RecordType::Upload, value)?
            && let Some(visible) = row.visible()
        {
            let mut part = Arc::clone(&visible.value);
            if number != inline_part && matches!(part.bytes, ObjectBytes::Inline(_)) {
                Arc::make_mut(&mut part).bytes = ObjectBytes::default();
            }
            view.parts.push(UploadPartView {
                number,
                written: visible.version(),
                part,
            });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(view)
}

/// Merges two pages of a listing into one page of at most `limit` entries.
pub fn merge_pages(left: ObjectPage, right: ObjectPage, limit: usize) -> ObjectPage {
    // The merged page is complete only up to the lower cursor. Later entries belong to the next
    // page.
    let mut next = left.next.into_iter().chain(right.next).min();
    let mut entries = left.entries;
    entries.extend(right.entries);
    entries.sort_by(|left, right| left.position.cmp(&right.position));
    // Both pages can contain the same common prefix.
    entries.dedup_by(|left, right| left.position == right.position);
    if let Some(next) = &next {
        entries.retain(|entry| entry.position <= *next);
    }
    if entries.len() > limit {
        entries.truncate(limit);
        next = entries.last().map(|last| last.position.clone());
    }
    ObjectPage { entries, next }
}

/// A section of the listing index.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyVisibility {
    Listed,
    /// Keys that appear only in listings of versions.
    Hidden,
}

/// Lists a bucket by scanning its keys and then expanding each key's versions or uploads.
struct Lister<'a> {
    store: &'a dyn Store,
    count: PartitionCount,
    filter: Option<PartitionFilter>,
    listing: &'a ObjectListing,
}

impl Lister<'_> {
    fn page(&self) -> Result<ObjectPage, ReadError> {
        let limit = self.listing.limit;
        let names = match self.listing.kind {
            ObjectListingKind::Objects => return self.names(RecordType::Object, KeyVisibility::Listed),
            ObjectListingKind::Uploads => self.names(RecordType::Upload, KeyVisibility::Listed)?,
            ObjectListingKind::Versions => {
                let hidden = self.names(RecordType::Object, KeyVisibility::Hidden)?;
                let both = merge_pages(
                    self.names(RecordType::Object, KeyVisibility::Listed)?,
                    hidden,
                    limit,
                );
                // Scan the hidden keys again, because a key deleted between the first two scans
                // appears in neither.
                merge_pages(
                    self.names(RecordType::Object, KeyVisibility::Hidden)?,
                    both,
                    limit,
                )
            }
        };
        let mut page = ObjectPage {
            entries: Vec::new(),
            next: names.next,
        };
        // The previous page ended partway through a key's entries.
        if let Some(ObjectPosition { name, id: Some(id) }) = &self.listing.after
            && self.listing.common_prefix(name).is_none()
            && name.starts_with(&self.listing.prefix)
        {
            self.push_key_entries(name, Some(id), &mut page.entries)?;
        }
        for entry in names.entries {
            // One extra entry indicates that another page follows.
            if page.entries.len() > limit {
                break;
            }
            match entry.item {
                ListedObject::CommonPrefix => page.entries.push(entry),
                _ => self.push_key_entries(&entry.position.name, None, &mut page.entries)?,
            }
        }
        if page.entries.len() > limit {
            page.entries.truncate(limit);
            page.next = page.entries.last().map(|last| last.position.clone());
        }
        Ok(page)
    }

    /// Scans the listing index for keys and common prefixes. Keys under a common prefix are skipped
    /// with a single seek.
    fn names(&self, record_type: RecordType, visibility: KeyVisibility) -> Result<ObjectPage, ReadError> {
        let listing = self.listing;
        let after = listing.after.as_ref().map(|position| position.name.as_str());
        let requested = Listing {
            namespace: &listing.bucket,
            record_type,
            is_hidden: visibility == KeyVisibility::Hidden,
            prefix: &listing.prefix,
            after,
        };
        let mut page = ObjectPage::default();
        // If the previous page ended with a common prefix, skip all keys under it.
        let listed_prefix = after.filter(|after| listing.common_prefix(after) == Some(*after));
        let mut skip_past = listed_prefix.map(str::to_owned);
        loop {
            let range = match skip_past.take() {
                Some(skip_past) => NameKey::range_after_prefix(&requested, &skip_past),
                None => NameKey::range(&requested),
            };
            scan_names(
                self.store,
                (range, Order::Ascending),
                self.filter,
                |record, value| {
                    if page.entries.len() == listing.limit {
                        page.next = page.entries.last().map(|last| last.position.clone());
                        return Ok(ControlFlow::Break(()));
                    }
                    let name = record.key.as_str();
                    if let Some(common) = listing.common_prefix(name) {
                        page.entries.push(ObjectEntry {
                            position: ObjectPosition::after(common),
                            item: ListedObject::CommonPrefix,
                        });
                        skip_past = Some(common.to_owned());
                        return Ok(ControlFlow::Break(()));
                    }
                    page.entries.push(ObjectEntry {
                        position: ObjectPosition::after(name),
                        item: match values::decode_summary(value)? {
                            Summary::Object(summary) => ListedObject::Version {
                                summary,
                                is_current: true,
                            },
                            _ => ListedObject::Upload {
                                initiated: None,
                                class: StorageClass::Standard,
                            },
                        },
                    });
                    Ok(ControlFlow::Continue(()))
                },
            )?;
            if skip_past.is_none() {
                return Ok(page);
            }
        }
    }

    fn includes(&self, record: &RecordId) -> bool {
        self.filter.is_none_or(|filter| filter.contains(record))
    }

    /// Appends the versions or uploads of a key, starting after `after` if given. Stops once the
    /// page limit is exceeded.
    fn push_key_entries(
        &self,
        name: &str,
        after: Option<&str>,
        entries: &mut Vec<ObjectEntry>,
    ) -> Result<(), ReadError> {
        // An invalid key has no entries.
        let Ok(key) = Key::new(name) else { return Ok(()) };
        let mut record = RecordId::new(self.listing.bucket.clone(), RecordType::Object, key);
        if !self.includes(&record) {
            return Ok(());
        }
        let rows = StoredRows {
            store: self.store,
            partition: partition_of(&record.namespace, &record.key, self.count),
        };
        if self.listing.kind == ObjectListingKind::Uploads {
            record.record_type = RecordType::Upload;
            self.push_uploads(&rows, &record, after, entries)
        } else {
            push_versions(&rows, &record, after, self.listing.limit, entries)
        }
    }

    fn push_uploads(
        &self,
        rows: &StoredRows<'_>,
        record: &RecordId,
        after: Option<&str>,
        entries: &mut Vec<ObjectEntry>,
    ) -> Result<(), ReadError> {
        let mut skip_past = after.and_then(upload_upper_bound);
        // One extra entry indicates that another page follows.
        while entries.len() <= self.listing.limit
            && let Some((part, row)) = rows.next_row(record, skip_past.as_ref())?
        {
            let (upload, number) = parse_upload_part(&part).unwrap_or((part.as_str(), 0));
            let initiated = match &row {
                Row::Upload(row) if number == 0 => row.visible(),
                _ => None,
            };
            let class = initiated
                .map(|head| head.value.storage().class)
                .unwrap_or_default();
            let initiated = initiated.map(|head| head.version());
            entries.push(ObjectEntry {
                position: ObjectPosition {
                    name: record.key.to_string(),
                    id: Some(upload.to_owned()),
                },
                item: ListedObject::Upload { initiated, class },
            });
            skip_past = upload_upper_bound(upload);
            if skip_past.is_none() {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the versions of an object that follow `after`, newest first and with their current
/// storage classes. Stops once `limit` is exceeded.
pub(super) fn versions_of(
    rows: &StoredRows<'_>,
    record: &RecordId,
    after: Option<&str>,
    limit: usize,
) -> Result<Vec<ObjectEntry>, ReadError> {
    let mut entries = Vec::new();
    push_versions(rows, record, after, limit, &mut entries)?;
    for entry in &mut entries {
        if let ListedObject::Version { summary, .. } = &mut entry.item {
            summary.storage = ObjectRowReader::new(rows, record).storage(summary)?;
        }
    }
    Ok(entries)
}

fn push_versions(
    rows: &StoredRows<'_>,
    record: &RecordId,
    after: Option<&str>,
    limit: usize,
    entries: &mut Vec<ObjectEntry>,
) -> Result<(), ReadError> {
    let null = null_version();
    let current = rows.summary(record)?;
    let row = rows.row(&record.clone().sub_row(null.clone()))?;
    // The `null` version is ordered among the other versions by its timestamp.
    let mut unversioned = row.and_then(|row| ObjectSummary::from_row(&null, &row));
    let after = match (after, &unversioned) {
        // Clients can pass `null` as the version marker.
        (Some(NULL_VERSION), Some(unversioned)) => Some(unversioned.sort_key()),
        (Some(after), _) => {
            let reader = ObjectRowReader::new(rows, record);
            SubKey::new(after)
                .ok()
                .map(|id| reader.resolve(&id))
                .transpose()?
        }
        (None, _) => None,
    };
    unversioned = unversioned.filter(|version| Some(version.sort_key()) > after);
    let mut push = |summary: ObjectSummary| {
        let is_current = matches!(&current, Some(Summary::Object(current)) if current.id == summary.id);
        entries.push(ObjectEntry {
            position: ObjectPosition {
                name: record.key.to_string(),
                id: Some(summary.sort_key().to_string()),
            },
            item: ListedObject::Version { summary, is_current },
        });
        // One extra entry indicates that another page follows.
        entries.len() > limit
    };
    let range = RowKey::parts_range(rows.partition, record, after.as_ref().map(SubKey::as_str));
    let mut is_full = false;
    scan(rows.store, Family::Rows, &range, |key, value| {
        let part = RowKey::decode(key)?.row.sub_key;
        let Some(id) = part.filter(|id| *id < null) else {
            return Ok(ControlFlow::Break(()));
        };
        let row = values::decode_row(RecordType::Object, value)?;
        if let Some(summary) = ObjectSummary::from_row(&id, &row) {
            let is_next = |version: &mut ObjectSummary| version.sort_key() < summary.sort_key();
            if let Some(version) = unversioned.take_if(is_next) {
                is_full = push(version);
            }
            if !is_full {
                is_full = push(summary);
            }
        }
        Ok(if is_full {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        })
    })?;
    if let Some(unversioned) = unversioned.filter(|_| !is_full) {
        push(unversioned);
    }
    Ok(())
}

#[cfg(test)]
#[path = "objects_test.rs"]
pub(super) mod tests;
