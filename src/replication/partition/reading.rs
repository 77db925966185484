//! Reads from the applied state: single rows, several rows, and parts of collections.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use atoll_core::format::keys::{KeyRange, RowKey, ScoreKeys};
use atoll_core::format::values;
use atoll_core::model::ids::{PartitionCount, PartitionId};
use atoll_core::model::partitions::partition_of;
use atoll_core::model::records::rows::{Collection, DropMarker, Row, Summary};
use atoll_core::model::records::{RecordId, RecordType, RowId, RowSource as _};
use atoll_core::model::request::{NameRange, Order, ScoreCursor, ScoreRange, Selection};
use atoll_core::model::results::{CollectionEntry, CollectionPage};
use atoll_core::model::time::WallTime;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::{Family, Store};
use atoll_storage::partition::{ReadError, StoredRows, get_each, scan, scan_in_order};

/// Scans `range` into a page and returns the items and whether more remain. `decode` converts each
/// entry to an item and its size in bytes, or returns `None` to skip it.
pub(super) fn page<T>(
    store: &dyn Store,
    family: Family,
    (range, order): (&KeyRange, Order),
    limit: usize,
    mut decode: impl FnMut(&[u8], &[u8]) -> Result<Option<(T, usize)>, ReadError>,
) -> Result<(Vec<T>, bool), RequestError> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut is_truncated = false;
    scan_in_order(store, family, range, order, |key, value| {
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

/// Maximum attempts to read a collection whose drop marker keeps changing.
const READ_ATTEMPTS_MAX: usize = 16;

/// Reads the rows of one partition, without expired and dropped values.
pub struct LiveRowReader<'a> {
    pub store: &'a dyn Store,
    pub partition: PartitionId,
    pub now: WallTime,
}

impl LiveRowReader<'_> {
    fn stored(&self) -> StoredRows<'_> {
        StoredRows {
            store: self.store,
            partition: self.partition,
        }
    }

    /// Reads the drop marker and the TTL of a collection.
    pub(super) fn marker(&self, record: &RecordId) -> Result<Option<DropMarker>, ReadError> {
        Ok(DropMarker::from_row(self.stored().row(&record.clone().row())?))
    }

    /// Calls `read` with the drop marker of a collection. The marker and the other rows are not
    /// read atomically, so `read` is repeated if the marker hides other values afterward.
    fn with_marker<T>(
        &self,
        record: &RecordId,
        read: impl Fn(Option<&DropMarker>) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        if Collection::for_type(record.record_type).is_none() {
            return read(None);
        }
        let mut marker = self.marker(record)?;
        for _ in 0..READ_ATTEMPTS_MAX {
            let result = read(marker.as_ref())?;
            let before = std::mem::replace(&mut marker, self.marker(record)?);
            if DropMarker::hide_same_values([before.as_ref(), marker.as_ref()], self.now) {
                return Ok(result);
            }
        }
        Err(RequestError::unavailable(format!(
            "the {} was dropped or expired repeatedly during the read: try again",
            record.record_type.name()
        )))
    }

    /// Reads one row. A row that was never written is returned as empty.
    pub fn row(&self, id: &RowId) -> Result<Row, RequestError> {
        self.with_marker(&id.record, |marker| {
            let stored = self.stored().row(id)?;
            Ok(visible_row(id, stored, self.now, marker))
        })
    }

    /// Reads a member or field as [`Row::recoverable_at`] returns it.
    pub(super) fn recoverable_row(&self, id: &RowId) -> Result<Option<Row>, RequestError> {
        self.with_marker(&id.record, |marker| {
            let stored = self.stored().row(id)?.zip(marker);
            Ok(stored.map(|(row, marker)| row.recoverable_at(self.now, marker).into_owned()))
        })
    }

    /// Reads a page or the size of a set, map or sorted set.
    pub fn collection(
        &self,
        record: &RecordId,
        selection: &Selection,
    ) -> Result<CollectionPage, RequestError> {
        self.with_marker(record, |marker| {
            let mut page = match selection {
                Selection::Size => CollectionPage {
                    size: Some(self.size(record, marker, usize::MAX)?),
                    ..CollectionPage::default()
                },
                Selection::Names(names) => self.by_name(record, names, marker)?,
                Selection::Scores(scores) if marker.is_some_and(|marker| marker.hides_values(self.now)) => {
                    self.by_visible_score(record, scores, marker)?
                }
                Selection::Scores(scores) => self.by_score(record, scores, marker)?,
            };
            // The TTL ends with the last member.
            let has_members = !page.entries.is_empty() || page.size.is_some_and(|size| size > 0);
            page.expires_at = marker
                .filter(|_| has_members)
                .and_then(|marker| marker.expires_at(self.now));
            Ok(page)
        })
    }

    fn by_name(
        &self,
        record: &RecordId,
        names: &NameRange,
        marker: Option<&DropMarker>,
    ) -> Result<CollectionPage, RequestError> {
        let range = RowKey::parts_within(self.partition, record, names);
        let scanned = (&range, names.order);
        let (entries, is_truncated) = page(
            self.store,
            Family::Rows,
            scanned,
            names.page.limit,
            |key, value| {
                let row = values::decode_row(record.record_type, value)?;
                let row = row.visible_at(self.now, marker);
                if !row.has_value() {
                    return Ok(None);
                }
                let entry = entry_of(RowKey::part_of(self.partition, record, key)?, &row);
                let size = entry.json.len();
                Ok(Some((entry, size)))
            },
        )?;
        let last = entries.last().filter(|_| is_truncated);
        Ok(CollectionPage {
            next: last.map(|last| last.name.clone()),
            entries,
            ..CollectionPage::default()
        })
    }

    /// Reads a page of a sorted set with one seek in the score index.
    fn by_score(
        &self,
        record: &RecordId,
        scores: &ScoreRange,
        marker: Option<&DropMarker>,
    ) -> Result<CollectionPage, RequestError> {
        let keys = ScoreKeys::new(self.partition, record);
        let range = keys.range(scores);
        let scanned = (&range, scores.order);
        let (mut found, is_truncated) =
            page(self.store, Family::Search, scanned, scores.limit, |key, value| {
                let row = values::decode_row(RecordType::SortedSet, value)?;
                let row = row.visible_at(self.now, marker);
                let Some(score) = row.score().filter(|score| scores.contains(*score)) else {
                    return Ok(None);
                };
                let position = keys.decode(key)?;
                let entry = entry_of(position.member.clone(), &row);
                Ok(Some(((position, score, entry), 0)))
            })?;
        let last = found.last().filter(|_| is_truncated);
        let next = last.map(|(position, ..)| position.to_string());
        // After a race, part of a score can be expired. The index ranks such a member by
        // its stored score until that part is purged.
        found.sort_by(|(_, left, _), (_, right, _)| {
            let ascending = left.to_f64().total_cmp(&right.to_f64());
            scores.order.apply(ascending)
        });
        Ok(CollectionPage {
            entries: found.into_iter().map(|(.., entry)| entry).collect(),
            next,
            ..CollectionPage::default()
        })
    }

    /// Reads a page of a sorted set whose dropped members have not been purged. The index ranks
    /// members by scores that can include dropped parts, so this scans all rows.
    fn by_visible_score(
        &self,
        record: &RecordId,
        scores: &ScoreRange,
        marker: Option<&DropMarker>,
    ) -> Result<CollectionPage, RequestError> {
        let keys = ScoreKeys::new(self.partition, record);
        let wanted = keys.range(scores);
        // The page and one more member, by the index keys of their visible scores.
        let mut ranked = BTreeMap::new();
        let rows = RowKey::parts_range(self.partition, record, None);
        scan(self.store, Family::Rows, &rows, |key, value| {
            let row = values::decode_row(RecordType::SortedSet, value)?;
            let row = row.visible_at(self.now, marker);
            let Some(score) = row.score() else {
                return Ok(ControlFlow::Continue(()));
            };
            let member = RowKey::part_of(self.partition, record, key)?;
            let position = keys.encode(score, &member);
            if wanted.from <= position && position < wanted.to {
                ranked.insert(position, (score, entry_of(member, &row)));
            }
            if ranked.len() > scores.limit + 1 {
                match scores.order {
                    Order::Ascending => ranked.pop_last(),
                    Order::Descending => ranked.pop_first(),
                };
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let mut found = Vec::from_iter(ranked.into_values());
        if scores.order == Order::Descending {
            found.reverse();
        }
        let is_truncated = found.len() > scores.limit;
        found.truncate(scores.limit);
        let next = found
            .last()
            .filter(|_| is_truncated)
            .map(|(score, entry)| ScoreCursor {
                score: *score,
                member: entry.name.clone(),
            });
        Ok(CollectionPage {
            entries: found.into_iter().map(|(_, entry)| entry).collect(),
            next: next.map(|cursor| cursor.to_string()),
            ..CollectionPage::default()
        })
    }

    /// Returns the number of visible members or fields, which takes constant time unless some have
    /// a TTL or were dropped. After reading `bytes_max` bytes of rows, assumes that no further
    /// member has expired.
    fn size(
        &self,
        record: &RecordId,
        marker: Option<&DropMarker>,
        bytes_max: usize,
    ) -> Result<u64, ReadError> {
        let (stored, transient) = match self.stored().summary(record)? {
            Some(Summary::Parts { count }) => (count, 0),
            Some(Summary::Transient { count, transient }) => (count, transient),
            _ => (0, 0),
        };
        let hides_values = marker.is_some_and(|marker| marker.hides_values(self.now));
        let is_marker_transient = marker.is_some_and(|marker| !marker.is_tombstone());
        if !hides_values && transient == u64::from(is_marker_transient) {
            return Ok(stored);
        }
        let mut size = 0;
        let mut unread = stored;
        let mut bytes = 0;
        let range = RowKey::parts_range(self.partition, record, None);
        scan(self.store, Family::Rows, &range, |key, value| {
            if size > 0 && !hides_values && bytes >= bytes_max {
                size += unread;
                return Ok(ControlFlow::Break(()));
            }
            let row = values::decode_row(record.record_type, value)?;
            size += u64::from(row.visible_at(self.now, marker).has_value());
            unread = unread.saturating_sub(row.has_value().into());
            bytes += key.len() + value.len();
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(size)
    }

    /// Returns the size to list for a record with a [`Summary::Transient`], or `None` if nothing in
    /// the record is visible. `bytes_max` limits the counting, as in [`Self::size`].
    pub(super) fn listed_size(
        &self,
        record: &RecordId,
        bytes_max: usize,
    ) -> Result<Option<u64>, RequestError> {
        if !record.record_type.has_parts() {
            return Ok(self.row(&record.clone().row())?.has_value().then_some(0));
        }
        let size = self.with_marker(record, |marker| Ok(self.size(record, marker, bytes_max)?))?;
        Ok((size > 0).then_some(size))
    }
}

fn entry_of(name: String, visible: &Row) -> CollectionEntry {
    CollectionEntry {
        name,
        json: visible.json().unwrap_or_default(),
        expires_at: visible.expires_at(),
    }
}

fn visible_row(id: &RowId, stored: Option<Row>, now: WallTime, marker: Option<&DropMarker>) -> Row {
    let row = stored.unwrap_or_else(|| Row::empty(id.record.record_type));
    match row.visible_at(now, marker) {
        Cow::Owned(visible) => visible,
        Cow::Borrowed(_) => row,
    }
}

/// Reads rows of any partitions from one consistent view, without expired and dropped values. A row
/// that was never written is returned as empty.
///
/// Stops before the row at which the total size exceeds [`limits::LISTING_BYTES_MAX`], unless that
/// row is the first. The result is then shorter than `ids`.
pub fn rows(
    store: &dyn Store,
    ids: &[RowId],
    count: PartitionCount,
    now: WallTime,
) -> Result<Vec<Row>, ReadError> {
    // The key of each row, preceded by the key of its drop marker if it can have one.
    let mut keys = Vec::with_capacity(ids.len());
    for id in ids {
        let partition = partition_of(&id.record.namespace, &id.record.key, count);
        if id.sub_key.is_some() {
            keys.push(RowKey::encode(partition, &id.record.clone().row()));
        }
        keys.push(RowKey::encode(partition, id));
    }
    let mut stored = BTreeMap::new();
    let mut bytes = 0;
    let mut first_unread = None;
    get_each(store, Family::Rows, &keys, |key, value| {
        bytes += value.len();
        if bytes > limits::LISTING_BYTES_MAX && !stored.is_empty() {
            first_unread = Some(key.to_vec());
            return Ok(ControlFlow::Break(()));
        }
        stored.insert(key.to_vec(), value.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    let mut keys = keys.iter().take_while(|key| Some(*key) != first_unread.as_ref());
    let mut rows = Vec::with_capacity(ids.len());
    for id in ids {
        let marker_key = id.sub_key.as_ref().and_then(|_| keys.next());
        let Some(key) = keys.next() else { break };
        let decode = |key: &Vec<u8>| {
            let value = stored.get(key);
            value
                .map(|value| values::decode_row(id.record.record_type, value))
                .transpose()
        };
        let marker = DropMarker::from_row(marker_key.map(decode).transpose()?.flatten());
        rows.push(visible_row(id, decode(key)?, now, marker.as_ref()));
    }
    Ok(rows)
}
