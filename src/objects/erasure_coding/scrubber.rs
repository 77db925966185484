//! Detects corrupt shards and failed disks on this node.

use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::keys::meta;
use atoll_core::inject_bug;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::limits;
use atoll_core::model::objects::{DiskReport, DiskState, Pack, PackId, ShardId};
use atoll_runtime::env::{Clock as _, ShardError};
use atoll_runtime::supervision::{
    Activity, Failure, Next, Schedule, Spec, Supervisor, Throttle, Worker, external,
};
use tokio::time::Instant;

use crate::erasure_coding::reader::PackReader;
use crate::erasure_coding::region::PackRegion;
use crate::erasure_coding::scrub_cursor::{ScrubCursor, run_interval};
use crate::erasure_coding::sweeper::look_up_shards;
use crate::tiering::cold_scrubber::ColdScrubber;

/// Limits scrubbing to 1/16 of the disks' time, like the scrubbing of replicas.
const THROTTLE: Throttle = Throttle::new(15);
/// Minimum size that a run reads, so that a small store is verified more than once per period.
const RUN_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Interval at which the chunk store adapts to changed disks.
const DISK_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn start(reader: &Arc<PackReader>, supervisor: &Supervisor) {
    let region = &reader.region;
    watch_losses(region);
    let shards = Arc::clone(&region.shards);
    region.conditions.watch(move || unusable_disks(&shards.disks()));
    let interval = run_interval(region);
    let schedule = Schedule::every(interval).first_after(interval.min(region.options.pack_interval));
    let scrubbed = Arc::clone(region);
    supervisor.spawn_worker(Spec::new("shard-scrubber"), schedule, move || ShardScrubber {
        region: Arc::clone(&scrubbed),
        cursor: ScrubCursor::load(&scrubbed, meta::shard_scrub(), scrubbed.options.scrub_interval),
    });
    let reader = Arc::clone(reader);
    supervisor.spawn_worker(Spec::new("cold-scrubber"), schedule, move || {
        ColdScrubber::new(Arc::clone(&reader))
    });
    supervisor.spawn_periodic(
        Spec::new("disks"),
        Schedule::every(DISK_INTERVAL),
        Arc::clone(region),
        reconcile_disks,
    );
}

/// Makes each corrupt copy and each failed disk invalidate the earlier surveys, whichever read finds it.
fn watch_losses(region: &PackRegion) {
    let losses = &region.conditions.losses;
    let chunks = Arc::clone(&region.chunks);
    losses.watch(move || chunks.stored().corruptions_detected());
    let shards = Arc::clone(&region.shards);
    losses.watch(move || shards.corruptions_detected());
    let shards = Arc::clone(&region.shards);
    losses.watch(move || {
        let disks = shards.disks().into_iter();
        disks.filter(|disk| disk.state == DiskState::Failed).count() as u64
    });
}

/// Reads every shard once per scrub interval, and reports the corrupt shards to their custodians.
struct ShardScrubber {
    region: Arc<PackRegion>,
    cursor: ScrubCursor,
}

impl ShardScrubber {
    /// Verifies a shard, and returns its size.
    async fn verify(&self, id: ShardId, pack: &Pack) -> u64 {
        let region = &self.region;
        let Some(stripe) = &pack.stripe else { return 0 };
        let started = Instant::now();
        if let Err(error @ ShardError::Corrupt { .. }) = region.shards.read(id, 0..stripe.shard_bytes).await {
            tracing::error!(%error, "found a corrupt shard; rebuilding it from the other shards");
            region.stats.hints.unreadable.extend([id.pack]);
        } else if region.shards.description(id).await == Ok(None)
            && let Ok(description) = region.description_of(pack, stripe).await
            && let Err(error) = region.shards.describe(id, description).await
        {
            tracing::debug!(%error, "failed to restore the description of a shard");
        }
        THROTTLE.pause(started).await;
        stripe.shard_bytes.into()
    }

    /// Verifies the next page of shards, which ends at the latest with its bucket or after `ids_max`
    /// further pack IDs. Returns their size.
    async fn advance(&mut self, ids_max: u64) -> Result<u64, Failure> {
        let region = &self.region;
        let first = PackId(self.cursor.position.0.wrapping_add(1));
        let bucket_end = first.0 | (u64::MAX >> u8::BITS);
        let mut last = PackId(bucket_end.min(first.0.saturating_add(ids_max)));
        // The sweep reports a directory that cannot be listed.
        let mut ids = region.shards.list(first.bucket()).await.map_err(external)?.ids;
        ids.retain(|id| id.pack >= first);
        ids.sort_unstable();
        if let Some(id) = ids.get(limits::CHUNK_PAGE_MAX) {
            last = last.min(id.pack);
        }
        ids.retain(|id| id.pack <= last);
        let mut bytes = 0;
        for (id, pack) in look_up_shards(region, ids).await.map_err(external)? {
            if let Some(pack) = pack {
                bytes += Box::pin(self.verify(id, &pack)).await;
            }
        }
        self.cursor.position = last;
        Ok(bytes)
    }
}

impl Worker for ShardScrubber {
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        inject_bug!(SkipShardScrub, return Ok(Next::Scheduled));
        if !self.region.should_scan_catalog() {
            return Ok(Next::Scheduled);
        }
        let started = self.region.clock.now();
        let share = self.cursor.share(started);
        let mut covered = 0_u64;
        let mut bytes = 0;
        let mut saved_bytes = 0;
        while covered < share || (bytes < RUN_BYTES_MIN && covered < u64::MAX) {
            let before = self.cursor.position;
            let goal = if covered < share { share } else { u64::MAX };
            bytes += self.advance(goal - covered).await?;
            covered = covered.saturating_add(self.cursor.position.0.wrapping_sub(before.0));
            activity.set_progress(bytes, None);
            if bytes - saved_bytes >= RUN_BYTES_MIN {
                self.cursor.save(&self.region);
                saved_bytes = bytes;
            }
        }
        self.cursor.covered_at = started;
        self.cursor.save(&self.region);
        Ok(Next::Scheduled)
    }
}

/// Refetches corrupt and lost replicas, and drains disks. Fails while a disk has failed, which
/// degrades the node's health.
async fn reconcile_disks(region: Arc<PackRegion>, _: Activity) -> Result<(), Failure> {
    // A drain can take hours, or fail if the other disks are full. Neither may hide the conditions.
    update_conditions(&region);
    while reconcile_chunks(&region).await? {
        update_conditions(&region);
    }
    match unusable_disks(&region.shards.disks()) {
        Some(condition) => Err(condition.remedy.into()),
        None => Ok(()),
    }
}

fn update_conditions(region: &PackRegion) {
    let cold_failure = region.is_cold_store_failing().then(cold_store_failing);
    region.conditions.set("cold/unavailable", cold_failure);
    let disks = region.shards.disks();
    region.conditions.set("disks/full", out_of_space(&disks));
}

/// Locates the replicas on the current disks, and returns whether a drain has more replicas to move.
pub(super) async fn reconcile_chunks(region: &PackRegion) -> Result<bool, Failure> {
    // Packing and compaction skip a corrupt replica, so nothing else would fetch it again.
    let corrupt = region.chunks.stored().take_corrupt();
    region.chunks.new_references.push(corrupt);
    let changes = region.chunks.stored().reconcile_disks().await.map_err(external)?;
    if changes.has_lost_chunks {
        region.chunks.changes.replicas.mark_uncertain();
        region.conditions.losses.record();
        region.chunks.new_references.request_rescan();
    }
    Ok(changes.is_moving)
}

/// Returns a warning about the disks that have failed, are read-only or cannot be drained. Only the
/// remedy has their paths, because health probes show the summary without authentication.
fn unusable_disks(disks: &[DiskReport]) -> Option<Condition> {
    let describe = |disk: &DiskReport| {
        let cause = disk.error.as_deref().unwrap_or_default();
        format!("The disk {} is unusable: {cause}.", disk.path)
    };
    let is_unusable = |disk: &&DiskReport| match disk.state {
        DiskState::Failed | DiskState::ReadOnly => true,
        DiskState::Draining => disk.error.is_some(),
        DiskState::Healthy | DiskState::Full | DiskState::Drained => false,
    };
    let causes: Vec<String> = disks.iter().filter(is_unusable).map(describe).collect();
    let summary = if disks.iter().any(|disk| disk.state == DiskState::Healthy) {
        "an object disk has failed"
    } else {
        "an object disk has failed and no other disk has room, so uploads and restores can fail"
    };
    (!causes.is_empty()).then(|| Condition {
        subject: Subject::Disks,
        severity: Severity::Warning,
        summary: summary.to_owned(),
        remedy: format!(
            "{} Keep a failed disk until `atoll node check destroy NODE:PATH` succeeds.",
            causes.join(" ")
        ),
    })
}

fn cold_store_failing() -> Condition {
    Condition {
        subject: Subject::Cold,
        severity: Severity::Warning,
        summary: "the last request to the cold store failed".to_owned(),
        remedy: "Run `atoll storage status` to see the error.".to_owned(),
    }
}

/// Returns a warning if no disk can store new object data.
fn out_of_space(disks: &[DiskReport]) -> Option<Condition> {
    inject_bug!(IgnoreFullObjectDisks, return None);
    let has_room = disks.iter().any(|disk| disk.state == DiskState::Healthy);
    let is_any_full = disks.iter().any(|disk| disk.state == DiskState::Full);
    (is_any_full && !has_room).then(|| Condition {
        subject: Subject::Disks,
        severity: Severity::Warning,
        summary: "the object disks are full, so uploads and repairs can fail".to_owned(),
        remedy: "Add a disk or a node, or delete objects. See `atoll storage status`.".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use atoll_core::model::objects::Tier;

    use super::*;

    #[test]
    fn draining_disk_is_reported_only_if_it_has_an_error() {
        let draining = |error: Option<&str>| DiskReport {
            path: "/mnt/hdd1".to_owned(),
            class: Tier::Hot,
            state: DiskState::Draining,
            total_bytes: 0,
            available_bytes: 0,
            error: error.map(str::to_owned),
        };
        assert!(unusable_disks(&[draining(None)]).is_none());
        let condition = unusable_disks(&[draining(Some("a write failed"))]).unwrap();
        assert!(condition.remedy.contains("/mnt/hdd1 is unusable: a write failed"));
    }
}
