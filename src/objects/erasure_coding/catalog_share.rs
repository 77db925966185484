//! Maintains this node's slots of the pack catalog, and reads the slots of other nodes
//! (decision 0147).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::calls;
use atoll_core::format::keys::packs as keys;
use atoll_core::format::packs::encode;
use atoll_core::model::durability::{Check, Intent};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{CatalogTotals, ShardingState, SlotCopy, SlotPage, SlotQuery, SlotSet};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::store::{Durability, Family, WriteSet, commit};
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use atoll_storage::partition::ReadError;
use atoll_storage::{CatalogSlots, SlotOwners};
use futures_util::future::{BoxFuture, join_all};
use futures_util::{StreamExt as _, stream};
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout};

use crate::erasure_coding::region::{PackRegion, TIMEOUT};

/// Time after which a read first tries the other owners of a slot.
const FAILOVER_DELAY: Duration = Duration::from_millis(250);
/// Number of slots that a node copies concurrently.
const COPIES_MAX: usize = 8;
/// Free space without which a node gives up its slots. Exceeds the size of any batch.
const ROOM_BYTES: u64 = 1024 * 1024;
/// Limits counting the buffer, which is the whole catalog in a small region, to 1% of the time.
const COUNT_THROTTLE: Throttle = Throttle::new(99);

/// Coordinates the writers of this node's slots.
#[derive(Default)]
pub(crate) struct ShareState {
    writing: Mutex<()>,
    /// Notified when the owners of slots may have changed.
    changed: Notify,
    /// The result of [`assignment`], and the state for which it was decoded.
    assignment: parking_lot::Mutex<Option<(Option<ShardingState>, Arc<Assignment>)>>,
}

/// The owners of all slots.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Assignment {
    /// Empty if every node stores the whole catalog.
    pub(super) owners: Vec<Vec<NodeId>>,
    /// The slots of this node.
    pub(super) owned: SlotSet,
}

/// Returns the cached owners, for scheduling. Decisions that drop rows must read the store.
pub(super) fn assignment(region: &PackRegion) -> Result<Arc<Assignment>, ReadError> {
    let state = region.slots().state()?;
    let mut cached = region.share.assignment.lock();
    if let Some((_, assignment)) = cached.as_ref().filter(|(cached_for, _)| *cached_for == state) {
        return Ok(Arc::clone(assignment));
    }
    let owners = region.slots().all_owners()?;
    let mut owned = SlotSet::ALL;
    for (slot, nodes) in (0..=u8::MAX).zip(&owners) {
        if !nodes.contains(&region.identity.node) {
            owned.remove(slot);
        }
    }
    let assignment = Arc::new(Assignment { owners, owned });
    // A snapshot may have replaced the state during the read.
    if region.slots().state()? == state {
        *cached = Some((state, Arc::clone(&assignment)));
    }
    Ok(assignment)
}

/// The progress of a set of queries.
#[derive(Default)]
struct Fetch {
    done: Vec<(SlotQuery, SlotPage)>,
    remaining: Vec<SlotQuery>,
}

impl SlotOwners for PackRegion {
    fn fetch(
        &self,
        version: u64,
        queries: Vec<SlotQuery>,
    ) -> BoxFuture<'_, Result<Vec<(SlotQuery, SlotPage)>, RequestError>> {
        Box::pin(async move {
            let mut fetch = Fetch {
                done: Vec::new(),
                remaining: queries,
            };
            query_owners(self, version, &mut fetch, FAILOVER_DELAY).await?;
            if !fetch.remaining.is_empty() {
                // The slots may have moved. Reading them does not require a leader.
                let _ = timeout(FAILOVER_DELAY, self.catch_up()).await;
                query_owners(self, version, &mut fetch, TIMEOUT).await?;
            }
            match fetch.remaining.first() {
                None => Ok(fetch.done),
                Some(query) => Err(RequestError::unavailable(format!(
                    "no reachable node has catalog slot {}: start the region's nodes",
                    query.slot
                ))),
            }
        })
    }
}

/// Sends each remaining query to one reachable owner after another, until it has a result.
async fn query_owners(
    region: &PackRegion,
    version: u64,
    fetch: &mut Fetch,
    limit: Duration,
) -> Result<(), RequestError> {
    let reachable = region.reachable();
    let mut owners = BTreeMap::<u8, Vec<NodeId>>::new();
    for query in &fetch.remaining {
        owners.entry(query.slot).or_default();
    }
    for (slot, nodes) in &mut owners {
        *nodes = region.slots().owners(*slot)?;
        nodes.retain(|node| reachable.contains(node));
        nodes.sort_by_key(|node| *node != region.identity.node);
    }
    let attempts = owners.values().map(Vec::len).max().unwrap_or(0);
    for attempt in 0..attempts {
        let mut by_node = BTreeMap::<NodeId, Vec<SlotQuery>>::new();
        for query in std::mem::take(&mut fetch.remaining) {
            match owners[&query.slot].get(attempt) {
                Some(node) => by_node.entry(*node).or_default().push(query),
                None => fetch.remaining.push(query),
            }
        }
        let mut requests = Vec::new();
        for (node, queries) in by_node {
            requests.push(query_node(region, node, version, queries, limit));
        }
        for part in join_all(requests).await {
            fetch.done.extend(part.done);
            fetch.remaining.extend(part.remaining);
        }
    }
    Ok(())
}

async fn query_node(
    region: &PackRegion,
    node: NodeId,
    version: u64,
    mut queries: Vec<SlotQuery>,
    limit: Duration,
) -> Fetch {
    let mut fetch = Fetch::default();
    while !queries.is_empty() {
        let count = queries.len().min(limits::CHUNK_PAGE_MAX);
        let request = calls::ReadSlots(version, queries[..count].to_vec());
        let pages = match timeout(limit, region.call(node, request)).await {
            Ok(Ok(pages)) if (1..=count).contains(&pages.len()) => pages,
            _ => break,
        };
        for (query, page) in queries.drain(..pages.len()).zip(pages) {
            match page {
                Some(page) => fetch.done.push((query, page)),
                None => fetch.remaining.push(query),
            }
        }
    }
    fetch.remaining.extend(queries);
    fetch
}

/// Returns the reason against an operation that may remove the last readable copy of a slot.
pub async fn check_catalog_slots(region: &PackRegion, check: &Check) -> Result<Option<String>, RequestError> {
    let Some(state) = region.slots().state()? else {
        return Ok(None);
    };
    let reachable = region.reachable();
    // A running node that is retired hands over its slots first.
    let remains = |node: &NodeId| {
        reachable.contains(node) && matches!(check.intent_for(*node), None | Some(Intent::Retire))
    };
    let mut unconfirmed = SlotSet::default();
    let mut by_node = BTreeMap::<NodeId, Vec<SlotQuery>>::new();
    for (slot, owners) in (0..=u8::MAX).zip(region.slots().all_owners()?) {
        if state.used.contains(slot) && owners.iter().any(|node| check.intent_for(*node).is_some()) {
            unconfirmed.insert(slot);
            for node in owners.into_iter().filter(remains) {
                // Only a complete and current copy returns a result, even for an absent key.
                let from = keys::sharded_range().from;
                by_node.entry(node).or_default().push(SlotQuery {
                    slot,
                    from,
                    until: None,
                });
            }
        }
    }
    let mut requests = Vec::new();
    for (node, queries) in by_node {
        requests.push(query_node(region, node, state.version.number, queries, TIMEOUT));
    }
    for response in join_all(requests).await {
        for (query, _) in response.done {
            unconfirmed.remove(query.slot);
        }
    }
    let count = unconfirmed.slots().count();
    Ok((count > 0).then(|| format!("{count} slots of the pack catalog would have no reachable copy")))
}

/// Changes this node's slots durably. `prepare` observes all earlier changes, even canceled ones.
async fn write<T: Send + 'static>(
    region: &PackRegion,
    prepare: impl FnOnce(CatalogSlots<'_>, &mut WriteSet) -> Result<Option<T>, ReadError> + Send + 'static,
) -> Result<Option<T>, RequestError> {
    let _writing = region.share.writing.lock().await;
    region.database.flush().await?;
    let prepared = region.database.run(move |store| {
        let mut set = WriteSet::new();
        prepare(CatalogSlots(store), &mut set).map(|value| (value, set))
    });
    let (value, set) = prepared.await??;
    if value.is_some() && !set.is_empty() {
        commit(region.database.committer.as_ref(), set, Durability::Synced).await?;
    }
    Ok(value)
}

/// Stores the sealed batch, and returns this node's slots that are up to date at `revision`.
pub(super) async fn sync(region: &PackRegion, revision: u64) -> Result<SlotSet, RequestError> {
    if region
        .slots()
        .state()?
        .is_none_or(|state| state.revision < revision)
    {
        region.catch_up().await?;
    }
    region.share.changed.notify_one();
    let node = region.identity.node;
    let stored = write(region, move |slots, set| {
        slots.0.check_writable(ROOM_BYTES)?;
        slots.store_batch(node, revision, set)
    });
    let current = stored.await?;
    current.ok_or_else(|| RequestError::unavailable("the slots of the pack catalog have changed"))
}

/// Copies a slot from its other owners. No batch leaves the buffer while an owner has no copy.
async fn copy_slot(region: &PackRegion, state: &ShardingState, slot: u8) -> Result<(), RequestError> {
    let range = keys::sharded_range();
    let mut copy = SlotCopy {
        version: state.version,
        reset: state.resets.get(&slot).copied(),
        rows: 0,
    };
    let mut next = Some(range.from);
    while let Some(from) = next {
        let started = Instant::now();
        let until = Some((range.to.clone(), u32::MAX));
        let queries = vec![SlotQuery { slot, from, until }];
        let fetched = region.fetch(copy.version.number, queries).await?.pop();
        let (_, page) = fetched.ok_or_else(|| RequestError::internal("a catalog query has no result"))?;
        let is_first = copy.rows == 0;
        copy.rows += page.rows.len() as u64;
        next = page.next_key();
        let written = write(region, move |slots, set| {
            let state = slots.state()?.unwrap_or_default();
            let is_current = state.version == copy.version && state.resets.get(&slot).copied() == copy.reset;
            if !is_current || slots.copy(&state, slot)?.is_some() {
                return Ok(None);
            }
            if is_first {
                slots.drop_copy(slot, set)?;
            }
            for (key, value) in &page.rows {
                set.put(Family::Packs, &keys::in_slot(slot, key), value);
            }
            if !page.has_more {
                set.put(Family::Packs, &keys::in_slot(slot, &[]), &encode(&copy));
            }
            Ok(Some(()))
        });
        if written.await?.is_none() {
            break;
        }
        region.throttle(started).await;
    }
    Ok(())
}

/// Copies the slots that this node has gained, and drops the slots that it has handed over.
#[derive(Clone)]
pub(super) struct ShareKeeper {
    region: Arc<PackRegion>,
    /// The revision at which this node last dropped the slots of other nodes.
    pruned: Option<u64>,
    /// The totals when the rows of an unsharded catalog were last counted.
    counted: Option<CatalogTotals>,
    next_count: Instant,
}

impl ShareKeeper {
    pub(super) fn new(region: Arc<PackRegion>) -> Self {
        Self {
            region,
            pruned: None,
            counted: None,
            next_count: Instant::now(),
        }
    }

    async fn reconcile(&mut self) -> Result<(), RequestError> {
        let region = &*self.region;
        let node = region.identity.node;
        let Some(state) = region.slots().state()? else {
            return Ok(());
        };
        let owned = assignment(region)?.owned;
        if self.pruned != Some(state.revision) {
            let dropped = write(region, move |slots, set| {
                let owned = slots.owned_by(node)?;
                for slot in (0..=u8::MAX).filter(|slot| !owned.contains(*slot)) {
                    slots.drop_copy(slot, set)?;
                }
                set.mark_essential();
                Ok(Some(()))
            });
            dropped.await?;
            self.pruned = Some(state.revision);
        }
        let mut copies = Vec::new();
        for slot in owned.slots() {
            if state.used.contains(slot) && region.slots().copy(&state, slot)?.is_none() {
                copies.push(Box::pin(copy_slot(region, &state, slot)));
            }
        }
        let results: Vec<_> = stream::iter(copies).buffer_unordered(COPIES_MAX).collect().await;
        results.into_iter().collect()
    }

    async fn count(&mut self) -> Result<(), RequestError> {
        let region = &self.region;
        let totals = region.catalog(|catalog| catalog.totals()).await?;
        let started = Instant::now();
        if started >= self.next_count && (totals != self.counted || region.slots().is_sharded()?) {
            let rows = region.catalog(|catalog| catalog.slots().stored_rows()).await?;
            *region.stats.catalog_rows.lock() = rows;
            self.counted = totals;
            self.next_count = started + COUNT_THROTTLE.delay(started);
        }
        Ok(())
    }
}

impl Worker for ShareKeeper {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        if self.region.should_scan_catalog() {
            Box::pin(self.reconcile()).await.map_err(external)?;
            self.count().await.map_err(external)?;
        }
        Ok(Next::Scheduled)
    }

    async fn notified(&mut self) {
        self.region.share.changed.notified().await;
    }
}
