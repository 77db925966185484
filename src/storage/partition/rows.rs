//! Reads and decodes a partition's rows and summaries.

use std::ops::ControlFlow;

use atoll_core::format::codec::{DecodeError, UNREADABLE_DATA};
use atoll_core::format::keys::{KeyRange, NameKey, RowKey};
use atoll_core::format::values;
use atoll_core::model::ids::{PartitionId, SubKey};
use atoll_core::model::records::rows::{Row, Summary};
use atoll_core::model::records::{RecordId, RowId, RowSource};
use atoll_core::model::request::Order;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::error_chain;
use atoll_runtime::env::store::{Family, Page, PageBuilder, Store, StoreError, StoreView, Visit};
use bytes::Bytes;

#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{}", UNREADABLE_DATA)]
    Decode(#[from] DecodeError),
}

impl From<ReadError> for RequestError {
    fn from(error: ReadError) -> Self {
        Self::Unreadable(error_chain(&error))
    }
}

/// Reads and decodes the value stored under `key`.
pub fn read_value<T>(
    store: &dyn Store,
    family: Family,
    key: &[u8],
    decode: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
) -> Result<Option<T>, ReadError> {
    let bytes = store.get(family, key)?;
    Ok(bytes.map(|bytes| decode(&bytes)).transpose()?)
}

/// Like [`Store::scan`], but with a fallible visitor. Stops at the first error.
pub fn scan(
    store: &dyn Store,
    family: Family,
    range: &KeyRange,
    visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    scan_in_order(store, family, range, Order::Ascending, visit)
}

/// Like [`scan`], in either direction.
pub fn scan_in_order(
    store: &dyn Store,
    family: Family,
    KeyRange { from, to }: &KeyRange,
    order: Order,
    visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    until_error(visit, |visit| match order {
        Order::Ascending => store.scan(family, from, to, visit),
        Order::Descending => store.scan_reverse(family, from, to, visit),
    })
}

/// Like [`Store::get_each`], but with a fallible visitor. Stops at the first error.
pub fn get_each(
    store: &dyn Store,
    family: Family,
    keys: &[Vec<u8>],
    visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, ReadError>,
) -> Result<(), ReadError> {
    until_error(visit, |visit| store.get_each(family, keys, visit))
}

fn until_error(
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, ReadError>,
    read: impl FnOnce(Visit<'_>) -> Result<(), StoreError>,
) -> Result<(), ReadError> {
    let mut failure = None;
    read(&mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failure = Some(error);
            ControlFlow::Break(())
        })
    })?;
    failure.map_or(Ok(()), Err)
}

type NextPage = Option<Vec<(Bytes, Bytes)>>;

/// A cursor for reading a key range page by page. Holds the unread part of the range.
#[derive(Debug)]
pub(super) struct RangePager(pub(super) Option<KeyRange>);

impl RangePager {
    pub(super) fn new(range: KeyRange) -> Self {
        Self(Some(range))
    }

    pub(super) fn has_more(&self) -> bool {
        self.0.is_some()
    }

    /// Reads the next page from `view`. Returns `None` once the range is exhausted.
    pub(super) fn next_from_view(
        &mut self,
        view: &dyn StoreView,
        family: Family,
    ) -> Result<NextPage, StoreError> {
        self.next(|range| view.page(family, &range.from, &range.to, limits::PAGE_BYTES))
    }

    /// Reads the next page from the live store. Returns `None` once the range is exhausted.
    pub(super) fn next_from_store(
        &mut self,
        store: &dyn Store,
        family: Family,
    ) -> Result<NextPage, StoreError> {
        self.next(|range| {
            let mut page = PageBuilder::new(limits::PAGE_BYTES);
            store.scan(family, &range.from, &range.to, &mut |key, value| {
                page.add(key, value)
            })?;
            Ok(page.finish())
        })
    }

    fn next(
        &mut self,
        read: impl FnOnce(&KeyRange) -> Result<Page, StoreError>,
    ) -> Result<NextPage, StoreError> {
        let Some(range) = &mut self.0 else { return Ok(None) };
        let page = read(range)?;
        match page.entries.last().filter(|_| !page.is_last) {
            // Continue at the smallest key after the last one read.
            Some((last, _)) => range.from = [&last[..], &[0]].concat(),
            None => self.0 = None,
        }
        Ok(Some(page.entries))
    }
}

pub struct StoredRows<'a> {
    pub store: &'a dyn Store,
    pub partition: PartitionId,
}

impl StoredRows<'_> {
    /// Reads a value without decoding it.
    pub(super) fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.store.get(family, key)?)
    }
}

impl RowSource for StoredRows<'_> {
    type Error = ReadError;

    fn row(&self, id: &RowId) -> Result<Option<Row>, ReadError> {
        let key = RowKey::encode(self.partition, id);
        let decode = |bytes: &[u8]| values::decode_row(id.record.record_type, bytes);
        read_value(self.store, Family::Rows, &key, decode)
    }

    fn summary(&self, id: &RecordId) -> Result<Option<Summary>, ReadError> {
        for key in NameKey::encode_all(id) {
            let found = read_value(self.store, Family::Names, &key, values::decode_summary)?;
            if found.is_some() {
                return Ok(found);
            }
        }
        Ok(None)
    }

    fn next_row(&self, id: &RecordId, after: Option<&SubKey>) -> Result<Option<(SubKey, Row)>, ReadError> {
        let range = RowKey::parts_range(self.partition, id, after.map(SubKey::as_str));
        let mut next = None;
        scan(self.store, Family::Rows, &range, |key, value| {
            if let Some(part) = RowKey::decode(key)?.row.sub_key {
                next = Some((part, values::decode_row(id.record_type, value)?));
            }
            Ok(ControlFlow::Break(()))
        })?;
        Ok(next)
    }
}
