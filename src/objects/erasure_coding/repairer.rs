//! Rebuilds lost shards, moves shards between nodes, and retires the stripes that are beyond
//! repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{
    Pack, PackChange, PackId, PackState, ScanProgress, Shard, ShardHealth, ShardId, ShardState, Stripe,
};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use tokio::time::Instant;

use crate::erasure_coding::agenda::{Agenda, Pace, Step, Summary, Visit};
use crate::erasure_coding::custody::{Custody, PackBatch, RegionView};
use crate::erasure_coding::hints;
use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::region::{PackRegion, RetirementCause};
use crate::erasure_coding::scan_state::Scanner;

/// Maximum number of scans per pack interval while repairs make progress.
const BUSY_SCANS_PER_INTERVAL: u32 = 10;
/// Number of stripes that a node repairs concurrently. Each 6+3 stripe takes up to 60 MiB.
const REPAIRS_MAX: usize = 2;
/// Limits scans to a fifth of the time. They are more urgent than other scans, because they detect
/// lost shards.
const SCAN_THROTTLE: Throttle = Throttle::new(4);
/// Minimum number of stripes that a run probes. Files can disappear without any error, and this
/// sample detects the loss of many files within one run.
const SAMPLED_STRIPES: u32 = 64;
/// Number of degraded stripes that a run probes while they cannot be repaired.
const POLLED_STRIPES: u32 = 1024;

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

#[derive(Default)]
struct StripeSummary {
    by_redundancy: BTreeMap<u8, u64>,
    degraded: u64,
    missing_shards: u64,
}

impl Summary for StripeSummary {
    fn add(&mut self, other: &Self) {
        for (redundancy, count) in &other.by_redundancy {
            *self.by_redundancy.entry(*redundancy).or_default() += count;
        }
        self.degraded += other.degraded;
        self.missing_shards += other.missing_shards;
    }
}

/// The results of one run's probes.
#[derive(Default)]
struct Findings {
    /// The packs that need a change, by their redundancy.
    queue: BTreeSet<(Option<u8>, PackId)>,
    /// The nodes that are missing a shard.
    incomplete: BTreeSet<NodeId>,
}

impl Findings {
    fn add(
        &mut self,
        pack: &Pack,
        states: &BTreeMap<ShardId, ShardState>,
        layout: &RegionLayout,
    ) -> Visit<StripeSummary> {
        let mut visit = Visit::<StripeSummary>::default();
        let mut priority = pack.is_lost().then_some(Some(u8::MAX));
        if let Some(stripe) = &pack.stripe {
            let diagnosis = diagnose(pack, stripe, states, layout);
            let redundancy = diagnosis.redundancy;
            visit.is_waiting = redundancy != Some(stripe.scheme.parity);
            if pack.is_active() {
                visit.summary.by_redundancy.insert(redundancy.unwrap_or(0), 1);
                visit.summary.degraded = u64::from(visit.is_waiting);
            }
            priority = diagnosis.action.map(|_| redundancy);
            let missing = stripe
                .shards
                .iter()
                .filter(|shard| states.get(&shard.id) == Some(&ShardState::Missing));
            for shard in missing {
                self.incomplete.insert(shard.node);
                visit.summary.missing_shards += 1;
            }
        }
        if let Some(priority) = priority {
            visit.repeat();
            self.queue.insert((priority, pack.id));
            if self.queue.len() > limits::PACK_QUEUE_MAX {
                self.queue.pop_last();
            }
        }
        visit
    }
}

/// Returns whether a stripe would have to move if all its shards were healthy.
fn is_misplaced(pack: &Pack, layout: &RegionLayout) -> bool {
    pack.stripe.as_ref().is_some_and(|stripe| {
        let health = vec![ShardHealth::Healthy; stripe.shards.len()];
        !layout.plan(pack.tier, pack.id, stripe, &health).is_empty()
    })
}

/// Repairs the stripes of which this node is the custodian.
pub(crate) struct Repairer {
    region: Arc<PackRegion>,
    reader: Arc<PackReader>,
    agenda: Agenda<PackId, StripeSummary>,
    view: Option<RegionView>,
    /// The nodes whose shards the next run probes.
    suspects: BTreeSet<NodeId>,
    /// The nodes that were missing a shard in the last run.
    incomplete: BTreeSet<NodeId>,
    missing_shards: u64,
}

impl Repairer {
    pub(crate) fn new(reader: Arc<PackReader>) -> Self {
        let pace = Pace {
            polling: f64::from(POLLED_STRIPES),
            patrol_min: SAMPLED_STRIPES,
            period: reader.region.options.scrub_interval,
        };
        Self {
            region: Arc::clone(&reader.region),
            reader,
            agenda: Agenda::new(pace),
            view: None,
            suspects: BTreeSet::new(),
            incomplete: BTreeSet::new(),
            missing_shards: 0,
        }
    }

    /// Adds the changes since the last run to the agenda.
    async fn plan(&mut self, view: RegionView, layout: &RegionLayout) -> Result<(), RequestError> {
        let region = &self.region;
        let agenda = &mut self.agenda;
        self.suspects.extend(region.stats.hints.suspects.take().keys);
        let suspects = &self.suspects;
        if let Some(previous) = &self.view
            && (*previous != view || !suspects.is_empty())
        {
            let is_suspect =
                |shard: &Shard| suspects.contains(&shard.node) || view.has_node_changed(previous, shard.node);
            let is_affected =
                |pack: &Pack| pack.shards().iter().any(is_suspect) || is_misplaced(pack, layout);
            view.recount_affected(previous, region, agenda, is_affected)
                .await?;
            agenda.recount_if(|summary| summary.degraded > 0);
        }
        self.suspects.clear();
        self.view = Some(view);
        let changed = region.stats.hints.to_probe.take();
        for id in changed.keys {
            agenda.push(id);
        }
        if changed.has_overflowed || !hints::are_complete(region) {
            agenda.recount_all();
        } else if changed.is_uncertain {
            agenda.poll_all();
        }
        agenda.start_run();
        Ok(())
    }

    /// Probes the stripes on the agenda. Returns the packs that need a change, most endangered first.
    async fn scan(&mut self) -> Result<Vec<PackId>, RequestError> {
        let region = Arc::clone(&self.region);
        let reports = region.recent_reports().await;
        let layout = region.layout(&reports);
        let view = RegionView::new(Custody::of(&region), &reports, &layout);
        let custody = view.custody.clone();
        Box::pin(self.plan(view, &layout)).await?;
        let mut findings = Findings::default();
        while let Some(mut batch) = PackBatch::load(&region, &self.agenda).await? {
            batch
                .packs
                .retain(|pack| (pack.is_active() || pack.is_lost()) && custody.is_local(pack.id));
            let shards = batch.packs.iter().flat_map(Pack::shards).copied().collect();
            let states = self.reader.probe(shards).await;
            let mut visits = BTreeMap::new();
            for pack in &batch.packs {
                let visit = findings.add(pack, &states, &layout);
                // The totals of this run must include every degraded stripe that it has found.
                if visit.summary.degraded > 0 && matches!(batch.step, Step::Keys(_)) {
                    self.agenda.recount(pack.id);
                }
                visits.insert(pack.id, visit);
            }
            region
                .stats
                .hints
                .repairer_visits
                .fetch_add(visits.len() as u64, Ordering::Relaxed);
            self.agenda.record(&batch.step, batch.next, visits);
        }
        // A file rarely disappears alone.
        self.suspects = &findings.incomplete - &self.incomplete;
        self.incomplete = findings.incomplete;
        let total = self.agenda.finish_run();
        let mut tally = region.stats.tally.lock();
        // No store counts a file that has disappeared.
        if total.missing_shards > self.missing_shards || !self.suspects.is_empty() {
            region.conditions.losses.record();
        }
        self.missing_shards = total.missing_shards;
        tally.health.by_redundancy = total.by_redundancy;
        tally.health.degraded = total.degraded;
        tally.health.queued = findings.queue.len() as u64;
        Ok(findings.queue.into_iter().map(|(_, id)| id).collect())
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
            return Ok(pack.is_lost() && self.reader.is_intact(&pack).await? && self.revive(&pack).await?);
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
            Some(Action::Revive) => self.revive(&pack).await,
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

    /// Activates a lost pack, and notifies the compactor, which counts the lost packs.
    async fn revive(&self, pack: &Pack) -> Result<bool, RequestError> {
        let activation = PackChange::Put(pack.with_state(PackState::Active), Vec::new());
        let committed = self.region.commit(activation).await;
        self.region.stats.hints.rewritten.extend([pack.id]);
        committed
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
        self.region.stats.scan_needed(Scanner::Repairer).await;
    }

    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let region = Arc::clone(&self.region);
        let started = Instant::now();
        let Some(epoch) = region.start_catalog_scan(Scanner::Repairer) else {
            return Ok(Next::Scheduled);
        };
        let queue = Box::pin(self.scan()).await.map_err(external)?;
        region
            .stats
            .scans
            .finish(Scanner::Repairer, epoch, ScanProgress::Complete);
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
