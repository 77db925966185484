//! Selects the packs that the compactor inspects (decision 0148).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_core::model::cluster::poll_spacing;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::NodeId;
use atoll_core::model::objects::{Pack, PackId, PackState, ScanProgress};
use atoll_core::model::{RequestError, limits};
use atoll_runtime::env::Clock as _;
use atoll_runtime::supervision::{Activity, Failure, Next, Throttle, Worker, external};
use tokio::time::Instant;

use crate::erasure_coding::agenda::{Agenda, Pace, Step, Visit};
use crate::erasure_coding::compactor::{Compactor, PackSummary, Scan, low_nodes};
use crate::erasure_coding::custody::{Custody, PackBatch, RegionView, load_packs};
use crate::erasure_coding::layout::RegionLayout;
use crate::erasure_coding::pack_usage::{self, Inspection};
use crate::erasure_coding::scan_state::{ScanEpoch, Scanner};
use crate::erasure_coding::{IDLE_THROTTLE, hints};

/// Interval between scans while a node is low on space.
const URGENT_INTERVAL: Duration = Duration::from_secs(2);
/// Limits those scans to a fifth of the time.
const URGENT_THROTTLE: Throttle = Throttle::new(4);
/// Number of chunks in waiting packs that a run surveys.
const POLLED_CHUNKS: u32 = 4096;
/// Number of pack intervals after which the index entries of a changed pack are checked. A pack that
/// another node wrote concurrently may have taken over its chunks, which causes no hint.
const FOLLOW_UP_INTERVALS: u32 = 5;

type Visits = BTreeMap<PackId, Visit<PackSummary>>;

fn has_obsolete_scheme(pack: &Pack, layout: &RegionLayout) -> bool {
    pack.stripe.as_ref().is_some_and(|stripe| {
        layout
            .scheme(pack.tier)
            .is_some_and(|scheme| scheme != stripe.scheme)
    })
}

pub(super) struct CompactionWorker {
    compactor: Compactor,
    agenda: Agenda<PackId, PackSummary>,
    /// The packs that changed in the last [`FOLLOW_UP_INTERVALS`], and when to check each of them.
    follow_ups: BTreeMap<PackId, Instant>,
    view: Option<RegionView>,
    /// Whether the first pass and changes of custody are limited to a budget (decision 0154).
    is_paced: bool,
    /// The nodes that were low on space in the last run.
    low_nodes: BTreeSet<NodeId>,
    /// The last failure for a single pack or tier, which does not end the run.
    error: Option<RequestError>,
}

impl CompactionWorker {
    pub(super) fn new(compactor: Compactor) -> Self {
        // Every node responds to the surveys of all custodians, so a large region has smaller budgets.
        let slowdown = poll_spacing(compactor.region.config.nodes().len())
            .as_secs_f64()
            .max(1.0);
        let pace = Pace {
            polling: f64::from(POLLED_CHUNKS) / slowdown,
            patrol_min: 0,
            period: compactor.region.options.scrub_interval.mul_f64(slowdown),
        };
        let is_paced = slowdown > 1.0;
        let agenda = if is_paced {
            // The origin varies, so that frequent restarts do not always skip the same packs.
            let origin = compactor.region.clock.now().as_millis().reverse_bits();
            Agenda::deferred(pace, PackId(origin))
        } else {
            Agenda::new(pace)
        };
        Self {
            compactor,
            agenda,
            is_paced,
            follow_ups: BTreeMap::new(),
            view: None,
            low_nodes: BTreeSet::new(),
            error: None,
        }
    }

    /// Adds the recently changed packs to the agenda if other packs have taken over any chunks.
    async fn follow_up(&mut self) {
        let now = Instant::now();
        let mut due = self.follow_ups.clone();
        due.retain(|_, at| *at <= now);
        for id in due.into_keys() {
            let listing = pack_usage::contents(&self.compactor.region, id).await;
            if !listing.is_ok_and(|listing| listing.is_fully_indexed()) {
                self.agenda.push(id);
            }
            self.follow_ups.remove(&id);
        }
    }

    /// Adds the changes since the last run to the agenda.
    async fn plan(&mut self, view: RegionView, scan: &Scan) -> Result<(), RequestError> {
        let region = &self.compactor.region;
        let agenda = &mut self.agenda;
        let is_paced = self.is_paced;
        if let Some(previous) = self.view.as_ref().filter(|previous| **previous != view) {
            let is_affected =
                |pack: &Pack| (!is_paced && !pack.is_active()) || has_obsolete_scheme(pack, &scan.layout);
            view.recount_affected(previous, region, agenda, is_affected)
                .await?;
            agenda.poll_all();
        }
        if is_paced && self.view.as_ref() != Some(&view) {
            agenda.defer_recounts();
            // Lost, retired and unfinished packs do not wait for the budget.
            let mut after = None;
            while let Some(packs) = region.next_owned_page(&mut after).await? {
                for pack in packs {
                    if !pack.is_active() && view.custody.is_local(pack.id) {
                        agenda.push(pack.id);
                    }
                }
            }
        }
        if !scan.low_nodes.is_subset(&self.low_nodes) {
            agenda.recount_if(PackSummary::has_garbage);
        }
        self.low_nodes.clone_from(&scan.low_nodes);
        let rewritten = region.stats.hints.rewritten.take();
        let changed = region.stats.hints.to_survey.take();
        if !hints::are_complete(region) {
            agenda.recount_all();
        } else if rewritten.has_overflowed || changed.has_overflowed {
            agenda.refresh_all();
        } else if changed.is_uncertain {
            agenda.poll_all();
        }
        let follow_up_at = Instant::now() + region.options.pack_interval * FOLLOW_UP_INTERVALS;
        for id in rewritten.keys {
            agenda.push(id);
            self.follow_ups.insert(id, follow_up_at);
        }
        let mut foreign = Vec::new();
        for id in changed.keys {
            if view.custody.is_local(id) {
                agenda.push(id);
            } else {
                foreign.push(id);
            }
        }
        self.view = Some(view);
        // A custodian repeats the hint for an unfinished pack until its writer has aborted it.
        for ids in foreign.chunks(limits::PACK_PAGE_MAX) {
            for pack in load_packs(region, ids.to_vec()).await? {
                self.compactor.abort_if_abandoned(&pack).await?;
            }
        }
        agenda.start_run();
        if agenda.has_deferred() {
            agenda.recount_if(|summary| summary.lost > 0);
        }
        Ok(())
    }

    fn report_completeness(&self) {
        let condition = self.agenda.has_deferred().then(|| Condition {
            subject: Subject::Shards,
            severity: Severity::Notice,
            summary: "the storage usage figures are incomplete until all packs are surveyed".to_owned(),
            remedy: "No action is needed. The survey speeds up if a node runs low on space.".to_owned(),
        });
        self.compactor.region.conditions.set("packs/usage", condition);
    }

    /// Returns the next batch of the run. The deferred packs come last.
    async fn next_batch(&mut self, scan: &mut Scan) -> Result<Option<PackBatch>, RequestError> {
        let ignores_budget = !scan.low_nodes.is_empty() || !hints::are_complete(&self.compactor.region);
        if self.agenda.next_step(1).is_none() && self.agenda.resume(ignores_budget) {
            // A second visit of a pack must not queue its chunks again.
            self.flush(scan).await;
        }
        PackBatch::load(&self.compactor.region, &self.agenda).await
    }

    /// Returns a visit that accounts for the changes to a pack that cause no hint.
    fn start_visit(&self, inspection: &Inspection, layout: &RegionLayout) -> Visit<PackSummary> {
        let region = &self.compactor.region;
        let now = region.clock.now();
        let demotions = inspection
            .live()
            .filter_map(|(_, _, demand)| demand.next_demotion(now, region.objects.lifecycle_day));
        // Such a chunk is kept by a pin, a lost manifest, a lagging node or a leaderless partition.
        let has_uncounted = inspection.live().any(|(_, _, demand)| demand.rows == 0);
        Visit {
            summary: PackSummary::default(),
            cost: inspection.chunks.len() as u64,
            delay: demotions.min(),
            is_waiting: has_uncounted || has_obsolete_scheme(&inspection.pack, layout),
        }
    }

    async fn visit(
        &mut self,
        packs: Vec<Pack>,
        custody: &Custody,
        scan: &mut Scan,
    ) -> Result<Visits, RequestError> {
        let region = &self.compactor.region;
        let mut visits = Visits::new();
        let mut listed = Vec::new();
        for pack in packs {
            if let Err(error) = self.compactor.abort_if_abandoned(&pack).await {
                self.error = Some(error);
            }
            if !custody.is_local(pack.id) {
                continue;
            }
            // A successful inspection replaces this visit.
            visits.entry(pack.id).or_default().repeat();
            if let PackState::Writing(writer) = pack.state {
                region.stats.hints.unfinished.extend([(writer, pack.id)]);
                continue;
            }
            match pack_usage::contents(region, pack.id).await {
                Ok(contents) => listed.push((contents, pack)),
                Err(error) => self.error = Some(error),
            }
        }
        for inspection in pack_usage::inspect_listed(region, listed).await? {
            scan.visit = self.start_visit(&inspection, &scan.layout);
            if let Err(error) = Box::pin(self.compactor.compact(&inspection, scan)).await {
                scan.visit.repeat();
                self.error = Some(error);
            }
            visits.insert(inspection.pack.id, std::mem::take(&mut scan.visit));
        }
        Ok(visits)
    }

    async fn flush(&mut self, scan: &mut Scan) {
        match self.compactor.writer.flush(&mut scan.queue).await {
            Ok(has_written) => scan.has_worked |= has_written,
            Err(error) => self.error = Some(error),
        }
    }

    /// Visits the packs on the agenda. Returns whether a pack has changed.
    async fn scan(&mut self, epoch: ScanEpoch, activity: &Activity) -> Result<bool, RequestError> {
        let region = Arc::clone(&self.compactor.region);
        let reports = region.recent_reports().await;
        let mut scan = Scan {
            layout: region.layout(&reports),
            low_nodes: low_nodes(&reports),
            queue: self.compactor.writer.new_queue().await,
            visit: Visit::default(),
            has_worked: false,
            retired: BTreeSet::new(),
        };
        let view = RegionView::new(Custody::of(&region), &reports, &scan.layout);
        let custody = view.custody.clone();
        self.error = None;
        Box::pin(self.follow_up()).await;
        Box::pin(self.plan(view, &scan)).await?;
        self.report_completeness();
        let mut done = 0;
        while let Some(batch) = Box::pin(self.next_batch(&mut scan)).await? {
            let started = Instant::now();
            let visits = Box::pin(self.visit(batch.packs, &custody, &mut scan)).await?;
            if matches!(batch.step, Step::Keys(_)) {
                // The totals of this run must include every lost pack that it has found.
                for (id, _) in visits.iter().filter(|(_, visit)| visit.summary.lost > 0) {
                    self.agenda.recount(*id);
                }
            }
            let count = visits.len() as u64;
            self.agenda.record(&batch.step, batch.next, visits);
            region
                .stats
                .hints
                .compactor_visits
                .fetch_add(count, Ordering::Relaxed);
            done += count;
            activity.set_progress(done, None);
            region.throttle(started).await;
            if scan.queue.len() >= limits::PACK_QUEUE_MAX {
                self.flush(&mut scan).await;
            }
        }
        self.agenda.finish_run().publish(&region);
        let progress = if self.agenda.has_deferred() {
            ScanProgress::Partial
        } else {
            ScanProgress::Complete
        };
        region.stats.scans.finish(Scanner::Compactor, epoch, progress);
        self.report_completeness();
        self.flush(&mut scan).await;
        self.error.take().map_or(Ok(scan.has_worked), Err)
    }
}

impl Worker for CompactionWorker {
    async fn notified(&mut self) {
        self.compactor.region.stats.scan_needed(Scanner::Compactor).await;
    }

    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        let Some(epoch) = self.compactor.region.start_catalog_scan(Scanner::Compactor) else {
            return Ok(Next::Scheduled);
        };
        let started = Instant::now();
        let has_worked = Box::pin(self.scan(epoch, activity)).await.map_err(external)?;
        let interval = self.compactor.region.options.pack_interval;
        let (interval, throttle) = if self.low_nodes.is_empty() {
            (interval, IDLE_THROTTLE)
        } else {
            (interval.min(URGENT_INTERVAL), URGENT_THROTTLE)
        };
        Ok(if has_worked {
            Next::After(interval)
        } else {
            Next::Throttled(interval.max(throttle.delay(started)))
        })
    }
}
