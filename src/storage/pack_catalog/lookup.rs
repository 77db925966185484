//! Reads rows of the catalog from the buffer, from this node's slots and from other nodes.
//!
//! A read is a synchronous function. It records the queries that need another node, and
//! [`CatalogReader`] repeats it after fetching their results together.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use atoll_core::format::keys::{KeyRange, packs as keys};
use atoll_core::format::packs::encode;
use atoll_core::inject_bug;
use atoll_core::model::objects::{
    ChunkId, Pack, PackChange, PackId, ShardingState, SlotPage, SlotQuery, SlotSet,
};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::{Family, StoreError, WriteSet};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::slots::{CatalogSlots, is_unfinished, read_page};
use super::{IndexEntry, PackCatalog};
use crate::database::Database;
use crate::partition::ReadError;

/// Maximum number of fetches for one read. A scan of all slots needs nine, and repeats some of
/// them if a batch leaves the buffer meanwhile. The count restarts when a scan skips a page.
const ROUNDS_MAX: usize = 64;
/// Rows per slot in a scan of the chunk index. All slots together fill about one page.
const INTERLEAVED_ROWS: u32 = 16;

/// Access to the slots on the region's nodes.
pub trait SlotOwners: Send + Sync {
    /// Returns results from copies that include the batch number `version`. Omits the queries for
    /// slots without a reachable copy, and fails if this node may itself be partitioned.
    fn fetch(
        &self,
        version: u64,
        queries: Vec<SlotQuery>,
    ) -> BoxFuture<'_, Result<Vec<(SlotQuery, SlotPage)>, RequestError>>;
}

/// Identifies a scan by its first key and its slots.
type ScanId = (Vec<u8>, Vec<u8>);

/// The queries of one read.
#[derive(Default)]
pub(crate) struct Lookups {
    /// Each result has the batch number for which it was requested.
    pub(super) fetched: BTreeMap<SlotQuery, (u64, SlotPage)>,
    pub(super) pending: Mutex<BTreeSet<SlotQuery>>,
    /// The queries for which no owner has returned a result.
    failed: BTreeSet<SlotQuery>,
    /// The key at which each scan resumes, because it has found no rows before that key.
    cursors: BTreeMap<ScanId, Vec<u8>>,
    /// The cursor of a scan that the current attempt has interrupted after a page without rows.
    interrupted: Mutex<Option<(ScanId, Vec<u8>)>>,
    /// The index entries that [`PackCatalog::locate`] has read. Each round needs them again.
    pub(super) entries: Mutex<BTreeMap<ChunkId, IndexEntry>>,
    /// The active packs to which `entries` point.
    pub(super) active: Mutex<BTreeMap<PackId, Pack>>,
}

/// The origin of the rows that are not in the buffer.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// This node's slots. Reading another slot fails.
    Local,
    /// This node's slots. Other slots appear empty.
    Partial,
    /// This node's slots, and results that were fetched since the read started.
    Recent(&'a Lookups),
    /// Only results that were fetched since the last batch left the buffer.
    Exact(&'a Lookups),
}

/// The distribution of a key range over the slots.
#[derive(Clone, Copy)]
pub(super) enum Spread {
    /// Pack records, which sort by slot. Only the given slots are read.
    Consecutive(SlotSet),
    /// Index entries, which sort by scope first.
    Interleaved,
}

pub(super) fn unavailable(reason: &str) -> ReadError {
    StoreError::Remote(format!("the pack catalog is unavailable: {reason}")).into()
}

impl PackCatalog<'_> {
    pub(super) fn value(self, key: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        self.or_from_slot(key, self.store.get(Family::Packs, key)?.as_deref())
    }

    /// Returns the value of a key, given its entry in the buffer.
    pub(super) fn or_from_slot(
        self,
        key: &[u8],
        buffered: Option<&[u8]>,
    ) -> Result<Option<Vec<u8>>, ReadError> {
        if let Some(value) = buffered {
            return Ok((value != keys::TOMBSTONE).then(|| value.to_vec()));
        }
        let Some(slot) = keys::slot_of(key) else {
            return Ok(None);
        };
        let Some(state) = self.slots().state()?.filter(|state| state.used.contains(slot)) else {
            return Ok(None);
        };
        let query = SlotQuery {
            slot,
            from: key.to_vec(),
            until: None,
        };
        let mut page = self.query(&state, query)?.unwrap_or_default();
        Ok(page.rows.pop().map(|(_, value)| value))
    }

    /// Returns `None` if the result has yet to be fetched. `state` must be read after the buffer.
    fn query(self, state: &ShardingState, query: SlotQuery) -> Result<Option<SlotPage>, ReadError> {
        let current = state.version.number;
        if !matches!(self.source, Source::Exact(_))
            && let Some(page) = self.slots().read(state, current, &query)?
        {
            return Ok(Some(page));
        }
        inject_bug!(IgnoreRemoteCatalogRows, return Ok(Some(SlotPage::default())));
        let (lookups, may_be_older) = match self.source {
            Source::Local => return Err(unavailable("other nodes store the requested rows")),
            Source::Partial => return Ok(Some(SlotPage::default())),
            // An older range would omit the rows that have left the buffer since.
            Source::Recent(lookups) => (lookups, query.until.is_none()),
            Source::Exact(lookups) => (lookups, false),
        };
        if let Some((version, page)) = lookups.fetched.get(&query)
            && (may_be_older || *version == current)
        {
            return Ok(Some(page.clone()));
        }
        if lookups.failed.contains(&query) {
            return Err(unavailable(&format!(
                "no reachable node has catalog slot {}: start the region's nodes",
                query.slot
            )));
        }
        lookups.pending.lock().insert(query);
        Ok(None)
    }

    /// Returns the first rows of a range. The result is empty only if the range is.
    pub(super) fn first_rows(
        self,
        mut range: KeyRange,
        spread: Spread,
    ) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, ReadError> {
        let (wanted, limit, slot_limit) = match spread {
            Spread::Consecutive(slots) => (slots, limits::PACK_PAGE_MAX, limits::PACK_PAGE_MAX as u32),
            Spread::Interleaved => (SlotSet::ALL, limits::CHUNK_PAGE_MAX, INTERLEAVED_ROWS),
        };
        let scan: ScanId = (range.from.clone(), wanted.slots().collect());
        if let Source::Recent(lookups) = self.source
            && let Some(cursor) = lookups.cursors.get(&scan)
        {
            range.from.clone_from(cursor);
        }
        loop {
            let buffered = read_page(self.store, &range, limit)?;
            let state = self.slots().state()?.unwrap_or_default();
            // All sources have been read up to this key.
            let mut end = buffered.next_key().unwrap_or_else(|| range.to.clone());
            let mut rows = BTreeMap::new();
            let mut completed = 0;
            let mut pending = 0;
            for slot in state.used.slots().filter(|slot| wanted.contains(*slot)) {
                if matches!(spread, Spread::Consecutive(_)) {
                    let records = keys::packs_in(slot);
                    if records.to <= range.from {
                        continue;
                    }
                    // Each round doubles the number of slots, until they fill a page.
                    if records.from >= end || rows.len() >= limit || pending > completed {
                        end = end.min(records.from);
                        break;
                    }
                }
                let query = SlotQuery {
                    slot,
                    from: range.from.clone(),
                    until: Some((range.to.clone(), slot_limit)),
                };
                let Some(page) = self.query(&state, query)? else {
                    pending += 1;
                    continue;
                };
                completed += 1;
                if let Some(next) = page.next_key() {
                    end = end.min(next);
                }
                rows.extend(page.rows);
            }
            rows.extend(buffered.rows);
            rows.retain(|key, value| {
                let is_wanted = keys::slot_of(key).is_none_or(|slot| wanted.contains(slot));
                (is_wanted || is_unfinished(key, value)) && *key < end && value.as_slice() != keys::TOMBSTONE
            });
            if !rows.is_empty() || pending > 0 || end == range.to {
                return Ok(rows.into_iter().take(limit).collect());
            }
            // Otherwise, each fetch would repeat the scan of all preceding tombstones.
            if let Source::Recent(lookups) = self.source {
                *lookups.interrupted.lock() = Some((scan, end));
                return Ok(rows);
            }
            range.from = end;
        }
    }
}

/// Reads the whole catalog, wherever its rows are stored.
pub struct CatalogReader {
    database: Database,
    owners: Mutex<Option<Weak<dyn SlotOwners>>>,
}

impl CatalogReader {
    pub(crate) fn new(database: Database) -> Self {
        Self {
            database,
            owners: Mutex::default(),
        }
    }

    /// Enables reads of the slots on other nodes.
    pub fn connect<T: SlotOwners + 'static>(&self, owners: &Arc<T>) {
        let owners: Weak<T> = Arc::downgrade(owners);
        *self.owners.lock() = Some(owners);
    }

    /// Runs `read`, possibly several times. Each row is at least as recent as this node's replica
    /// of the system partition was at the call.
    ///
    /// # Errors
    /// Fails if no owner of a required slot responds. Such rows never appear to be absent.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(PackCatalog<'_>) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> Result<T, ReadError> {
        let (value, _) = self.run(|lookups| Source::Recent(lookups), read).await?;
        Ok(value)
    }

    /// Fetches the rows with which [`PackCatalog::exact`] can repeat `read`.
    pub(crate) async fn prefetch(
        &self,
        read: impl FnOnce(PackCatalog<'_>) -> Result<(), ReadError> + Clone + Send + 'static,
    ) -> Result<Lookups, ReadError> {
        let ((), lookups) = self.run(|lookups| Source::Exact(lookups), read).await?;
        Ok(lookups)
    }

    /// Attaches the rows that a change reads from slots, so that every node can apply it.
    ///
    /// # Errors
    /// Same as [`Self::read`].
    pub async fn resolve(&self, change: PackChange) -> Result<PackChange, ReadError> {
        let slots = CatalogSlots(self.database.store.as_ref());
        let (Some(pack), true) = (change.pack(), slots.is_sharded()?) else {
            return Ok(change);
        };
        let trial = change.clone();
        let lookups = self
            .prefetch(move |catalog| catalog.apply_to_pack(&trial, &mut WriteSet::new()).map(drop))
            .await?;
        let Some(version) = lookups.fetched.values().map(|(version, _)| *version).max() else {
            return Ok(change);
        };
        let mut rows = Vec::new();
        for (query, (fetched_at, mut page)) in lookups.fetched {
            if fetched_at == version {
                rows.push((query.from, page.rows.pop().map(|(_, value)| value)));
            }
        }
        Ok(PackChange::Resolved {
            pack,
            version,
            rows,
            change: encode(&change),
        })
    }

    async fn run<T: Send + 'static>(
        &self,
        source: fn(&Lookups) -> Source<'_>,
        read: impl FnOnce(PackCatalog<'_>) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> Result<(T, Lookups), ReadError> {
        let mut lookups = Lookups::default();
        let mut rounds = 0;
        while rounds < ROUNDS_MAX {
            let read = read.clone();
            let attempt = self.database.run(move |store| {
                let source = source(&lookups);
                let result = read(PackCatalog { store, source });
                (result, lookups)
            });
            let (result, returned) = attempt.await.map_err(|_| StoreError::Closed)?;
            lookups = returned;
            if let Some((scan, cursor)) = lookups.interrupted.get_mut().take() {
                lookups.cursors.insert(scan, cursor);
                lookups.fetched.retain(|query, _| query.until.is_none());
                rounds = 0;
                continue;
            }
            rounds += 1;
            if lookups.pending.get_mut().is_empty() {
                return Ok((result?, lookups));
            }
            self.fetch_pending(&mut lookups).await?;
        }
        Err(unavailable("its rows are moving between nodes; try again"))
    }

    async fn fetch_pending(&self, lookups: &mut Lookups) -> Result<(), ReadError> {
        let owners = self.owners.lock().as_ref().and_then(Weak::upgrade);
        let state = CatalogSlots(self.database.store.as_ref()).state()?;
        let (Some(owners), Some(state)) = (owners, state) else {
            return Err(unavailable("this node is starting or stopping"));
        };
        let version = state.version.number;
        let queries = Vec::from_iter(std::mem::take(lookups.pending.get_mut()));
        lookups.failed.extend(queries.iter().cloned());
        let fetched = owners.fetch(version, queries).await;
        for (query, page) in fetched.map_err(|error| unavailable(&error.to_string()))? {
            lookups.failed.remove(&query);
            lookups.fetched.insert(query, (version, page));
        }
        Ok(())
    }
}
