//! Rebuilds lost shards, moves shards between nodes, and retires the stripes that are beyond
//! repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    Pack, PackChange, PackId, PackState, Shard, ShardHealth, ShardId, ShardState, Stripe,
};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::region::{PackRegion, RetirementCause};

/// Maximum number of scans per pack interval while repairs make progress.
const BUSY_SCANS_PER_INTERVAL: u32 = 10;
/// Number of stripes that a node repairs concurrently. Each 6+3 stripe takes up to 60 MiB.
const REPAIRS_MAX: usize = 2;
/// Limits scans to a fifth of the time. They are more urgent than other scans, because they detect
/// lost shards.
const SCAN_THROTTLE: Throttle = Throttle::new(4);

/// The next change to a stripe.
enum Action {
    /// Writes the shards at these indexes to these nodes. If empty, ends an interrupted repair.
    Rebuild(Vec<(usize, NodeId)>),
    Retire,
    /// Activates a pack whose shards have returned.
    Revive,
}

/// The condition of a stripe.
struct Diagnosis {
    health: Vec<ShardHealth>,
    /// Number of further shards that the stripe can lose, or `None` if it is unreadable.
    redundancy: Option<u8>,
    action: Option<Action>,
}

fn diagnose(
    pack: &Pack,
    stripe: &Stripe,
    states: &BTreeMap<ShardId, ShardState>,
    layout: &RegionLayout,
) -> Diagnosis {
    let shards = stripe.shards.iter();
    let health: Vec<_> = shards
        .map(|shard| layout.health(shard.node, states.get(&shard.id).copied()))
        .collect();
    let count = |wanted| health.iter().filter(|health| **health == wanted).count() as u8;
    let redundancy = count(ShardHealth::Healthy).checked_sub(stripe.scheme.data);
    let action = match redundancy {
        Some(_) if pack.is_lost() => Some(Action::Revive),
        Some(_) => {
            let plan = layout.plan(pack.tier, pack.id, stripe, &health);
            (pack.is_moving || !plan.is_empty()).then_some(Action::Rebuild(plan))
        }
        None => {
            (pack.is_active() && count(ShardHealth::Lost) > stripe.scheme.parity).then_some(Action::Retire)
        }
    };
    Diagnosis {
        health,
        redundancy,
        action,
    }
}

/// Repairs the stripes of which this node is the custodian.
#[derive(Clone)]
pub(crate) struct Repairer {
    pub(crate) region: Arc<PackRegion>,
    pub(crate) reader: Arc<PackReader>,
}

impl Repairer {
    /// Probes all stripes. Returns the packs that need a change, most endangered first.
    async fn scan(&self) -> Result<Vec<PackId>, RequestError> {
        let region = &self.region;
        let layout = RegionLayout::load(&self.region).await;
        let mut queue = BTreeSet::new();
        let mut by_redundancy = BTreeMap::new();
        let mut degraded = 0;
        let mut has_missing = false;
        let mut after = None;
        while let Some(mut packs) = region.next_page(&mut after).await? {
            packs.retain(|pack| (pack.is_active() || pack.is_lost()) && region.is_custodian(pack.id));
            let states = self
                .reader
                .probe(packs.iter().flat_map(Pack::shards).copied().collect())
                .await;
            has_missing |= states.values().any(|state| *state == ShardState::Missing);
            for pack in &packs {
                let Some(stripe) = &pack.stripe else {
                    queue.extend(pack.is_lost().then_some((Some(u8::MAX), pack.id)));
                    continue;
                };
                let diagnosis = diagnose(pack, stripe, &states, &layout);
                if pack.is_active() {
                    *by_redundancy
                        .entry(diagnosis.redundancy.unwrap_or(0))
                        .or_default() += 1;
                    degraded += u64::from(diagnosis.redundancy != Some(stripe.scheme.parity));
                }
                queue.extend(diagnosis.action.map(|_| (diagnosis.redundancy, pack.id)));
            }
            while queue.len() > limits::PACK_QUEUE_MAX {
                queue.pop_last();
            }
        }
        let health = &mut region.stats.tally.lock().health;
        // No store counts a file that has disappeared.
        if has_missing && degraded > health.degraded {
            region.conditions.losses.record();
        }
        health.by_redundancy = by_redundancy;
        health.degraded = degraded;
        health.queued = queue.len() as u64;
        Ok(queue.into_iter().map(|(_, id)| id).collect())
    }

    /// Checks a pack again, and applies the change that it needs. Returns whether it changed.
    async fn repair(&self, id: PackId) -> Result<bool, RequestError> {
        let region = &self.region;
        let started = Instant::now();
        let pack = region.catalog(move |catalog| catalog.pack(id)).await?;
        let Some(pack) = pack.filter(|pack| pack.is_active() || pack.is_lost()) else {
            return Ok(false);
        };
        let reset_to_active = PackChange::Put(pack.with_state(PackState::Active), Vec::new());
        let Some(stripe) = &pack.stripe else {
            return Ok(pack.is_lost()
                && self.reader.is_intact(&pack).await?
                && region.commit(reset_to_active).await?);
        };
        let layout = RegionLayout::load(region).await;
        let diagnosis = diagnose(
            &pack,
            stripe,
            &self.reader.probe(stripe.shards.clone()).await,
            &layout,
        );
        match diagnosis.action {
            None => Ok(false),
            Some(Action::Revive) => region.commit(reset_to_active).await,
            Some(Action::Retire) => {
                let is_retired = region.retire(&pack, RetirementCause::Lost).await?.is_some();
                if is_retired {
                    tracing::error!(pack = %id, "a stripe has lost too many shards; fetching its chunks from other regions");
                }
                Ok(is_retired)
            }
            Some(Action::Rebuild(plan)) if plan.is_empty() => region.commit(reset_to_active).await,
            Some(Action::Rebuild(plan)) => {
                let rebuilt = Box::pin(self.rebuild(&pack, stripe, &plan, &diagnosis.health)).await;
                region.throttle(started).await;
                rebuilt
            }
        }
    }

    /// Returns the shards at `indexes`, by copying them if they are healthy.
    async fn read_shards(
        &self,
        stripe: &Stripe,
        indexes: &[usize],
        health: &[ShardHealth],
    ) -> Result<Vec<Bytes>, RequestError> {
        if indexes.iter().all(|index| health[*index] == ShardHealth::Healthy) {
            let copies = indexes.iter().map(|index| {
                self.region
                    .read_shard(&stripe.shards[*index], 0..stripe.shard_bytes)
            });
            if let Ok(copies) = try_join_all(copies).await {
                return Ok(copies);
            }
        }
        self.reader
            .reconstruct(stripe, indexes, 0..stripe.shard_bytes)
            .await
    }

    /// Writes shards to their new holders, which verify them against the original checksums.
    async fn rebuild(
        &self,
        pack: &Pack,
        stripe: &Stripe,
        plan: &[(usize, NodeId)],
        health: &[ShardHealth],
    ) -> Result<bool, RequestError> {
        let region = &self.region;
        let indexes: Vec<usize> = plan.iter().map(|(index, _)| *index).collect();
        let data = self.read_shards(stripe, &indexes, health).await?;
        let claim = Pack {
            is_moving: true,
            ..pack.with_state(PackState::Active)
        };
        if !region.commit(PackChange::Put(claim.clone(), Vec::new())).await? {
            return Ok(false);
        }
        let mut repaired = stripe.clone();
        let mut old = Vec::new();
        let mut new = Vec::<Shard>::new();
        for &(index, node) in plan {
            let shard = &mut repaired.shards[index];
            old.push(*shard);
            shard.id.revision = claim.revision;
            shard.node = node;
            new.push(*shard);
        }
        let description = region.description_of(pack, &repaired).await?;
        region.put_shards(&description, &new, data).await?;
        let repaired = Pack {
            stripe: Some(repaired),
            ..claim.with_state(PackState::Active)
        };
        let is_committed = region.commit(PackChange::Put(repaired, Vec::new())).await?;
        if is_committed {
            region.stats.tally.lock().repaired_bytes += u64::from(stripe.shard_bytes) * new.len() as u64;
            region.discard(&old).await;
        }
        Ok(is_committed)
    }
}

impl Worker for Repairer {
    async fn notified(&mut self) {
        self.region.stats.repair_needed.notified().await;
    }

    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let region = &self.region;
        let started = Instant::now();
        if !region.should_scan_catalog() {
            return Ok(Next::Scheduled);
        }
        let queue = Box::pin(self.scan()).await.map_err(external)?;
        let scan_pause = SCAN_THROTTLE.delay(started);
        let total = queue.len() as u64;
        let this = &*self;
        let mut repairs = stream::iter(queue)
            .map(|id| Box::pin(this.repair(id)))
            .buffer_unordered(REPAIRS_MAX);
        let mut done = 0;
        let mut has_changed = false;
        let mut result = Ok(());
        while let Some(repaired) = repairs.next().await {
            done += 1;
            activity.set_progress(done, Some(total));
            region.stats.tally.lock().health.queued = total - done;
            result = result.and(repaired.map(|changed| has_changed |= changed));
        }
        result.map_err(external)?;
        // After changes, the next scan updates the statistics and finds any remaining work.
        Ok(Next::Throttled(if has_changed {
            scan_pause.max(region.options.pack_interval / BUSY_SCANS_PER_INTERVAL)
        } else {
            scan_pause.max(region.options.pack_interval)
        }))
    }
}
