//! Maintains this node's slots of the pack catalog, and reads the slots of other nodes
//! (decision 0147).

use std::collections::{BTreeMap, BTreeSet};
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

use crate::erasure_coding::catalog_sharder::owner_count;
use crate::erasure_coding::region::{PackRegion, TIMEOUT};

/// Time after which a read first tries the other owners of a slot.
const FAILOVER_DELAY: Duration = Duration::from_millis(250);
/// Extends [`FAILOVER_DELAY`], so that a busy region does not send each large batch to every owner.
const DELAY_PER_QUERY: Duration = Duration::from_millis(10);
/// Number of slots that a node copies concurrently.
const COPIES_MAX: usize = 8;
/// Free space without which a node gives up its slots. Exceeds the size of any batch.
const ROOM_BYTES: u64 = 1024 * 1024;
/// Limits counting the buffer, which is the whole catalog in a small region, to 1% of the time.
const COUNT_THROTTLE: Throttle = Throttle::new(99);
/// Maximum pause between counts of a sharded catalog, whose buffer shrinks after a slow count.
const SHARDED_COUNT_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Number of buffered rows at which packing and compaction pause. They take about 70 MB.
const BUFFERED_ROWS_MAX: u64 = 500_000;
/// Limits the counting in [`is_buffer_full`] to 5% of the time.
const BUFFER_THROTTLE: Throttle = Throttle::new(19).at_most(Duration::from_secs(10));
/// Maximum wait for the proof that a slot is unreachable, rather than this node partitioned.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// Coordinates the writers of this node's slots.
#[derive(Default)]
pub(crate) struct ShareState {
    writing: Mutex<()>,
    /// Notified when the owners of slots may have changed.
    changed: Notify,
    /// The result of [`assignment`], and the state for which it was decoded.
    assignment: parking_lot::Mutex<Option<(Option<ShardingState>, Arc<Assignment>)>>,
    /// The result of [`is_buffer_full`], and the time at which it expires. Locked during a count.
    is_full: Mutex<Option<(bool, Instant)>>,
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

/// Returns whether changes that can wait must wait until rows have moved from the buffer to the slots.
pub(super) async fn is_buffer_full(region: &PackRegion) -> Result<bool, RequestError> {
    if !region.slots().is_sharded()? {
        return Ok(false);
    }
    let mut cached = region.share.is_full.lock().await;
    let started = Instant::now();
    if let Some((is_full, _)) = cached.filter(|(_, expiry)| started < *expiry) {
        return Ok(is_full);
    }
    let is_full = count_buffer(region, BUFFERED_ROWS_MAX).await? >= BUFFERED_ROWS_MAX;
    *cached = Some((is_full, Instant::now() + BUFFER_THROTTLE.delay(started)));
    Ok(is_full)
}

/// Counts the buffered rows in short steps, and stops once the count has reached `limit`.
pub(super) async fn count_buffer(region: &PackRegion, limit: u64) -> Result<u64, RequestError> {
    let mut count = 0;
    let mut next = Some(keys::sharded_range().from);
    while let Some(from) = next.filter(|_| count < limit) {
        let step = region.database.run(move |store| {
            let mut total = count;
            let rest = CatalogSlots(store).visit_buffer(from, |_, _| total += 1);
            rest.map(|rest| (total, rest))
        });
        (count, next) = step.await??;
    }
    Ok(count)
}

fn unreachable_slot(slot: u8) -> RequestError {
    RequestError::unavailable(format!(
        "no reachable node has catalog slot {slot}: start the region's nodes"
    ))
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
            // A partitioned node must not conclude that it needs replicas of all packed chunks.
            if let Some(query) = fetch.remaining.first()
                && !matches!(timeout(QUORUM_TIMEOUT, self.catch_up()).await, Ok(Ok(())))
            {
                return Err(unreachable_slot(query.slot));
            }
            Ok(fetch.done)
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
        let limit = limit + DELAY_PER_QUERY * count as u32;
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

/// The owners of one slot, each with whether it has confirmed a current copy.
type SlotHolders = BTreeMap<NodeId, bool>;

/// The confirmed copies of all used slots. Empty unless the catalog is sharded.
#[derive(Default)]
pub struct SlotSurvey {
    slots: BTreeMap<u8, SlotHolders>,
    owner_count: usize,
    is_rebuilding: bool,
}

impl SlotSurvey {
    /// Queries the owners among the `responding` nodes.
    pub async fn run(region: &PackRegion, responding: &BTreeSet<NodeId>) -> Result<Self, RequestError> {
        let Some(state) = region.slots().state()? else {
            return Ok(Self::default());
        };
        let mut slots = BTreeMap::<u8, SlotHolders>::new();
        let mut by_node = BTreeMap::<NodeId, Vec<SlotQuery>>::new();
        for (slot, owners) in (0..=u8::MAX).zip(region.slots().all_owners()?) {
            for node in owners.into_iter().filter(|_| state.used.contains(slot)) {
                slots.entry(slot).or_default().insert(node, false);
                // Only a complete and current copy returns a result, even for an absent key.
                let from = keys::sharded_range().from;
                by_node.entry(node).or_default().push(SlotQuery {
                    slot,
                    from,
                    until: None,
                });
            }
        }
        by_node.retain(|node, _| responding.contains(node));
        let nodes: Vec<NodeId> = by_node.keys().copied().collect();
        let mut requests = Vec::new();
        for (node, queries) in by_node {
            requests.push(query_node(region, node, state.version.number, queries, TIMEOUT));
        }
        for (response, node) in join_all(requests).await.into_iter().zip(nodes) {
            for (query, _) in response.done {
                slots.entry(query.slot).or_default().insert(node, true);
            }
        }
        Ok(Self {
            slots,
            owner_count: owner_count(region, state.parity),
            is_rebuilding: state.is_rebuilding,
        })
    }

    /// Returns whether the region has slots to copy or rebuild, and needs no intervention to do so.
    #[must_use]
    pub fn has_pending(&self, responding: &BTreeSet<NodeId>, staying: &BTreeSet<NodeId>) -> bool {
        let is_down = |node: &NodeId| staying.contains(node) && !responding.contains(node);
        let owners_min = self.owner_count.min(staying.intersection(responding).count());
        let is_pending = |holders: &SlotHolders| {
            let is_blocked = holders.keys().any(is_down) && !holders.values().any(|has_copy| *has_copy);
            let is_copying = holders
                .iter()
                .any(|(node, has_copy)| !*has_copy && !is_down(node));
            // A new node becomes an owner only in the sharder's next run.
            let needs_owner = holders.len() < owners_min;
            !is_blocked && (is_copying || needs_owner)
        };
        self.is_rebuilding || self.slots.values().any(is_pending)
    }

    /// Returns the reason against an operation that would leave too few copies of a slot.
    #[must_use]
    pub fn reason_against(&self, check: &Check) -> Option<String> {
        // A running node that is retired hands over its slots first.
        let remains = |node: NodeId| matches!(check.intent_for(node), None | Some(Intent::Retire));
        let mut count = 0;
        for holders in self.slots.values() {
            let needed = match holders.keys().find_map(|node| check.intent_for(*node)) {
                Some(Intent::Destroy) => 2,
                Some(Intent::Stop | Intent::Retire) => 1,
                None => 0,
            };
            let copies = holders
                .iter()
                .filter(|(node, has_copy)| **has_copy && remains(**node));
            count += usize::from(copies.count() < needed);
        }
        (count > 0).then(|| format!("{count} slots of the pack catalog would have too few reachable copies"))
    }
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

/// Stores the sealed batch, and returns this node's slots that are up to date at `revision`. Also
/// returns whether this node has yet to restore rows of lost slots.
pub(super) async fn sync(region: &PackRegion, revision: u64) -> Result<(SlotSet, bool), RequestError> {
    if region
        .slots()
        .state()?
        .is_none_or(|state| state.revision < revision)
    {
        region.catch_up().await?;
    }
    let rebuilding = region.slots().state()?.filter(|state| state.is_rebuilding);
    let loss = rebuilding.and_then(|state| state.resets.into_values().max());
    let is_rebuilding = loss.is_some_and(|loss| !region.stats.sweeps.poll_rebuild(loss));
    region.share.changed.notify_one();
    let node = region.identity.node;
    let stored = write(region, move |slots, set| {
        slots.0.check_writable(ROOM_BYTES)?;
        slots.store_batch(node, revision, set)
    });
    let current = stored.await?.map(|slots| (slots, is_rebuilding));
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
        let (_, page) = fetched.ok_or_else(|| unreachable_slot(slot))?;
        let is_first = copy.rows == 0;
        copy.rows += page.rows.len() as u64;
        next = page.next_key();
        let written = write(region, move |slots, set| {
            let state = slots.state()?.unwrap_or_default();
            let is_current = state.version == copy.version && state.resets.get(&slot).copied() == copy.reset;
            // After a rollback of the region, the source can have a copy from the discarded history.
            if !is_current || !state.is_current(page.version) || slots.copy(&state, slot)?.is_some() {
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
    /// The state in which this node last dropped obsolete copies. A rollback reuses revisions.
    pruned: Option<ShardingState>,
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
        let prune = || {
            write(region, move |slots, set| {
                Ok(slots.drop_obsolete(node, set)?.then_some(()))
            })
        };
        let Some(state) = region.slots().state()? else {
            if region.slots().has_copies()? {
                // The region was rolled back, unless only this replica is behind.
                region.catch_up().await?;
                prune().await?;
            }
            return Ok(());
        };
        let owned = assignment(region)?.owned;
        if self.pruned.as_ref() != Some(&state) {
            self.pruned = prune().await?.map(|()| state.clone());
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
        let is_sharded = region.slots().is_sharded()?;
        if is_sharded {
            self.next_count = self.next_count.min(started + SHARDED_COUNT_PAUSE_MAX);
        }
        if started >= self.next_count && (totals != self.counted || is_sharded) {
            let copied = region.catalog(|catalog| catalog.slots().copied_rows()).await?;
            let rows = copied + count_buffer(region, u64::MAX).await?;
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
