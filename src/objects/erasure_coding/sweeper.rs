//! The workers that compare this node's disks and the cold store with the catalog.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::chunks as keys;
use atoll_core::model::RequestError;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::objects::{
    Amount, COLD_AFTER_DAYS, ChunkOwner, DiskState, Pack, PackId, PackState, Remainder, ShardId, SlotSet,
    Tier, UnknownKind,
};
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::{Durability, commit};
use atoll_runtime::supervision::{Activity, Failure, Next, Schedule, Spec, Supervisor, Worker, external};
use atoll_storage::expired_accesses;
use tokio::time::Instant;

use crate::erasure_coding::custody::cold_share;
use crate::erasure_coding::orphans::Orphans;
use crate::erasure_coding::region::{PackRegion, RetirementCause, unavailable};
use crate::erasure_coding::shard_sweep::ShardSweep;
use crate::erasure_coding::sweep_state::{ScanTicket, Sweep};
use crate::erasure_coding::writer::PackWriter;
use crate::erasure_coding::{IDLE_THROTTLE, PACK_BUCKETS, catalog_repair, next_scan};
use crate::tiering::cold_sweep::{ColdSweep, Directories};

/// Number of pack intervals between listings of the cold store, whose requests cost money.
const COLD_INTERVALS: u32 = 30;
/// Number of pack intervals between listings while chunks are missing.
const URGENT_COLD_INTERVALS: u32 = 3;
/// Average number of shards, and of cold objects, that are compared with the catalog per pack
/// interval. The number is higher if a pass would otherwise exceed the scrub interval.
const FILES_PER_INTERVAL: u64 = 256;

/// Returns the duration of a regular pass over `files` shards or cold objects.
fn pass_duration(region: &PackRegion, files: u64) -> Duration {
    let intervals = u32::try_from(files / FILES_PER_INTERVAL).unwrap_or(u32::MAX);
    let duration = region.options.pack_interval.saturating_mul(intervals);
    duration.min(region.options.scrub_interval)
}

pub(crate) fn start(writer: &Arc<PackWriter>, supervisor: &Supervisor) {
    let schedule = Schedule::every(writer.region.options.pack_interval);
    let shards = ShardSweeper {
        writer: Arc::clone(writer),
        disks: None,
        rebuilt: None,
        held: BTreeSet::new(),
        next_bucket: 0,
        advanced_at: Instant::now(),
        accesses_expired_at: None,
    };
    supervisor.spawn_worker(Spec::new("shard-sweeper"), schedule, move || shards.clone());
    let cold = ColdSweeper {
        writer: Arc::clone(writer),
        scanned_at: None,
        scanned: SlotSet::default(),
        listed_at: None,
        pause: Duration::ZERO,
    };
    supervisor.spawn_worker(Spec::new("cold-sweeper"), schedule, move || cold.clone());
}

/// Returns each local shard with its pack, if the local catalog lists that shard.
pub(crate) async fn look_up_shards(
    region: &PackRegion,
    ids: Vec<ShardId>,
) -> Result<Vec<(ShardId, Option<Pack>)>, RequestError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let local = region.identity.node;
    let read = region.catalog(move |catalog| {
        let is_listed = |pack: &Pack, id| {
            pack.shards()
                .iter()
                .any(|shard| shard.id == id && shard.node == local)
        };
        ids.into_iter()
            .map(|id| Ok((id, catalog.pack(id.pack)?.filter(|pack| is_listed(pack, id)))))
            .collect()
    });
    read.await
}

/// Deletes the unlisted data that contains released chunks of `owners` and no unknown chunks. Covers
/// the local shards, and the cold objects in `slots`.
pub(crate) async fn erase(
    writer: &PackWriter,
    owners: &BTreeSet<ChunkOwner>,
    slots: SlotSet,
) -> Result<Remainder, RequestError> {
    let orphans = Orphans::new(writer, Some(owners));
    ShardSweep::run(&orphans).await?;
    if !slots.is_empty() {
        ColdSweep::run(&orphans, Directories::OfRegion, slots, &mut None).await?;
    }
    // The markers contain the hashes of the erased chunks.
    writer.region.chunks.purge_markers().await.map_err(unavailable)?;
    Ok(orphans.remainder.into_inner())
}

fn start_scan(region: &PackRegion, sweep: Sweep) -> ScanTicket {
    let ticket = region.stats.sweeps.start(sweep);
    if ticket.should_expire {
        tracing::warn!("an operator has ended the quarantine of unknown object data");
        region.chunks.quarantine.expire_all();
    }
    ticket
}

fn finish_scan(
    region: &PackRegion,
    ticket: &ScanTicket,
    result: Result<(), RequestError>,
) -> Result<(), Failure> {
    let node = region.identity.node;
    let error = result.as_ref().err().map(|error| format!("{node}: {error}"));
    region
        .stats
        .sweeps
        .finish(ticket, region.chunks.quarantine.amounts(), error);
    // Every crash during an upload leaves chunks, so chunks alone are not worth a notice.
    let mut held = region.chunks.quarantine.amounts().into_iter();
    let has_packs = held.any(|(kind, amount)| kind != UnknownKind::Chunks && amount.count > 0);
    let notice = has_packs.then(|| Condition {
        subject: Subject::Shards,
        severity: Severity::Notice,
        summary: "unknown object data is in quarantine".to_owned(),
        remedy: "See `atoll storage status`. Data that an object needs is adopted automatically.".to_owned(),
    });
    region.conditions.set("quarantine", notice);
    result.map_err(external)
}

/// Updates this node's quarantine records from the catalog. Another node may have adopted or
/// deleted a pack for which this node used to be responsible.
async fn update_records(region: &PackRegion) -> Result<(), RequestError> {
    let quarantine = &region.chunks.quarantine;
    if quarantine.amounts().values().any(|amount| amount.count > 0) {
        quarantine.save_uptime().await;
    }
    let Some(totals) = region.catalog(|catalog| catalog.totals()).await? else {
        return Ok(());
    };
    quarantine.add_catalog(totals.id).await?;
    for id in quarantine.held(UnknownKind::Packs).await? {
        let pack = region.catalog(move |catalog| catalog.pack(id)).await?;
        if !pack.is_some_and(|pack| matches!(pack.state, PackState::Retired { .. })) {
            quarantine.remove(UnknownKind::Packs, id).await;
        }
    }
    for id in quarantine.held(UnknownKind::ColdObjects).await? {
        if region.catalog(move |catalog| catalog.pack(id)).await?.is_some() {
            quarantine.remove(UnknownKind::ColdObjects, id).await;
        }
    }
    Ok(())
}

/// Deletes the access times that are too old to keep a chunk out of the cold tier.
async fn expire_accesses(region: &PackRegion) -> Result<(), RequestError> {
    let limit = region
        .clock
        .now()
        .minus(region.objects.lifecycle_day * COLD_AFTER_DAYS);
    let mut rest = Some(keys::accesses());
    while let Some(range) = rest.take() {
        let deletions;
        (deletions, rest) = region
            .database
            .run(move |store| expired_accesses(store, &range, limit))
            .await??;
        if !deletions.is_empty() {
            commit(
                region.database.committer.as_ref(),
                deletions,
                Durability::Deferred,
            )
            .await
            .map_err(unavailable)?;
        }
    }
    Ok(())
}

#[derive(Clone)]
struct ShardSweeper {
    writer: Arc<PackWriter>,
    /// The state of the disks during the last complete pass with a current catalog.
    disks: Option<Vec<DiskState>>,
    /// The packs with unlisted shards, which every run examines.
    held: BTreeSet<PackId>,
    /// The last loss of catalog slots after which this node has restored their index entries.
    rebuilt: Option<u64>,
    next_bucket: u8,
    /// The time up to which the regular pass has done its work.
    advanced_at: Instant,
    accesses_expired_at: Option<Instant>,
}

impl ShardSweeper {
    async fn sweep(&mut self, ticket: &ScanTicket) -> Result<(), RequestError> {
        let mut repaired = Ok(());
        let state = self.writer.region.slots().state().ok().flatten();
        let last_loss = state.and_then(|state| state.resets.into_values().max());
        if last_loss != self.rebuilt {
            self.writer.region.conditions.losses.record();
            self.writer.region.chunks.changes.packs.mark_uncertain();
        }
        if (ticket.is_requested || last_loss != self.rebuilt) && self.writer.region.is_member() {
            self.disks = None;
            repaired = Box::pin(catalog_repair::run(&Orphans::new(&self.writer, None))).await;
            if repaired.is_ok() && last_loss != self.rebuilt {
                // No queue contains the chunks whose catalog rows could not be restored.
                self.writer.region.chunks.new_references.request_rescan();
                self.rebuilt = last_loss;
            }
        }
        repaired.and(self.compare().await)
    }

    /// Advances a regular pass that takes `duration`, and returns the buckets that are due.
    fn due_buckets(&mut self, duration: Duration) -> BTreeSet<u8> {
        let step = duration / PACK_BUCKETS as u32;
        let mut buckets = BTreeSet::new();
        while self.advanced_at.elapsed() >= step {
            if !buckets.insert(self.next_bucket) {
                self.advanced_at = Instant::now();
                break;
            }
            self.next_bucket = self.next_bucket.wrapping_add(1);
            self.advanced_at += step;
        }
        buckets
    }

    async fn compare_shards(&mut self, writer: &PackWriter) -> Result<(), RequestError> {
        let region = &writer.region;
        let orphans = Orphans::new(writer, None);
        let totals = region.catalog(|catalog| catalog.totals()).await?;
        let count = totals.and_then(|totals| totals.shards.get(&region.identity.node).copied());
        let mut duration = pass_duration(region, count.unwrap_or(0));
        let disks: Vec<DiskState> = region.shards.disks().iter().map(|disk| disk.state).collect();
        let needs_pass = self.disks.as_ref() != Some(&disks)
            || disks.contains(&DiskState::Draining)
            || orphans.is_data_missing();
        let mut is_current = true;
        if needs_pass && !duration.is_zero() {
            // An outdated catalog still lists the shards that were replaced during an outage.
            is_current = region.catch_up().await.is_ok();
            duration = Duration::ZERO;
        }
        let buckets = self.due_buckets(duration);
        Box::pin(ShardSweep::run_within(&orphans, &buckets, &mut self.held)).await?;
        self.disks = is_current.then_some(disks);
        Ok(())
    }

    async fn compare(&mut self) -> Result<(), RequestError> {
        let writer = Arc::clone(&self.writer);
        let region = &writer.region;
        update_records(region).await?;
        if region.is_member() {
            self.compare_shards(&writer).await?;
        }
        if self
            .accesses_expired_at
            .is_none_or(|at| at.elapsed() >= region.options.scrub_interval)
        {
            expire_accesses(region).await?;
            self.accesses_expired_at = Some(Instant::now());
        }
        Ok(())
    }
}

impl Worker for ShardSweeper {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let region = &Arc::clone(&self.writer.region);
        let started = Instant::now();
        let adopted = region.adoptions();
        let ticket = start_scan(region, Sweep::Shards);
        finish_scan(region, &ticket, Box::pin(self.sweep(&ticket)).await)?;
        let report = region.stats.sweeps.report();
        let may_be_needed = report.amount(UnknownKind::Shards).count > 0
            && Orphans::new(&self.writer, None).is_data_missing();
        let is_urgent = may_be_needed || report.adopted > adopted;
        Ok(next_scan(region.options.pack_interval, started, is_urgent))
    }

    async fn notified(&mut self) {
        self.writer.region.sweep_requested(Sweep::Shards).await;
    }
}

/// Compares this node's share of the cold store with the catalog.
#[derive(Clone)]
struct ColdSweeper {
    writer: Arc<PackWriter>,
    /// The end of the last successful scan.
    scanned_at: Option<Instant>,
    /// The slots of that scan.
    scanned: SlotSet,
    /// The end of the last successful scan, including scans without slots.
    listed_at: Option<Instant>,
    /// Minimum time between regular scans, which depends on their duration and on the number of packs.
    pause: Duration,
}

impl ColdSweeper {
    async fn compare(&self, directories: Directories, slots: SlotSet) -> Result<(), RequestError> {
        let mut found = None;
        let swept = ColdSweep::run(&Orphans::new(&self.writer, None), directories, slots, &mut found).await;
        // An object that cannot be adopted or deleted must not hide the loss of other objects.
        if let Some(found) = found {
            self.retire_missing(slots, &found).await?;
        }
        swept
    }

    /// Retires the packs in `slots` whose objects are missing. `found` is sorted.
    async fn retire_missing(&self, slots: SlotSet, found: &[PackId]) -> Result<(), RequestError> {
        let region = &self.writer.region;
        let totals = region.catalog(|catalog| catalog.totals()).await?;
        if slots.is_empty() || totals.is_none_or(|totals| totals.cold_packs <= found.len() as u64) {
            return Ok(());
        }
        let mut after = None;
        loop {
            let packs = region
                .catalog(move |catalog| catalog.page_in(slots, after))
                .await?;
            let Some(last) = packs.last() else { break };
            after = Some(last.id);
            for pack in packs
                .iter()
                .filter(|pack| pack.tier == Tier::Cold && pack.is_active())
            {
                if found.binary_search(&pack.id).is_err()
                    && !self.writer.reader.is_in_cold_store(pack.id).await?
                    && region.retire(pack, RetirementCause::Lost).await?.is_some()
                {
                    tracing::error!(pack = %pack.id, "a pack is missing from the cold store; fetching its chunks from other regions");
                }
            }
        }
        Ok(())
    }
}

impl Worker for ColdSweeper {
    async fn run(&mut self, _: &Activity) -> Result<Next, Failure> {
        let region = &self.writer.region;
        let ticket = start_scan(region, Sweep::Cold);
        let share = if self.writer.reader.cold.is_some() && region.is_member() {
            cold_share(region)
        } else {
            SlotSet::default()
        };
        let is_urgent = ticket.is_requested
            || region.stats.sweeps.has_unreadable_data()
            || Orphans::new(&self.writer, None).is_data_missing();
        let interval = region.options.pack_interval;
        let (directories, pause) = if is_urgent {
            (Directories::All, interval * URGENT_COLD_INTERVALS)
        } else if share == self.scanned {
            (Directories::OfRegion, self.pause.max(interval * COLD_INTERVALS))
        } else {
            (Directories::OfRegion, interval * COLD_INTERVALS)
        };
        let is_due = ticket.is_requested || self.scanned_at.is_none_or(|at| at.elapsed() >= pause);
        let mut result = Ok(());
        if is_due && !share.is_empty() {
            let started = Instant::now();
            result = Box::pin(self.compare(directories, share)).await;
            self.scanned_at = result.is_ok().then(Instant::now);
            self.scanned = share;
            self.listed_at = self.scanned_at;
            self.pause = IDLE_THROTTLE.at_most(2 * pause).delay(started);
            if let Ok(Some(totals)) = region.catalog(|catalog| catalog.totals()).await {
                self.pause = self.pause.max(pass_duration(region, totals.cold_packs));
            }
        } else if region.is_cold_store_failing()
            && region.is_member()
            && (ticket.is_requested
                || self
                    .listed_at
                    .is_none_or(|at| at.elapsed() >= pause.min(interval * COLD_INTERVALS)))
        {
            // Listing the directories clears the error that this node has recorded.
            result = Box::pin(self.compare(directories, SlotSet::default())).await;
            self.listed_at = result.is_ok().then(Instant::now);
        }
        if share.is_empty() {
            for kind in [UnknownKind::ColdObjects, UnknownKind::ForeignObjects] {
                region.chunks.quarantine.set_amount(kind, Amount::default());
            }
        }
        finish_scan(region, &ticket, result).map(|()| Next::Scheduled)
    }

    async fn notified(&mut self) {
        self.writer.region.sweep_requested(Sweep::Cold).await;
    }
}
