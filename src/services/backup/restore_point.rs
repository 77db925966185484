//! Converts the requested restore point to a cut of the archived log.
//!
//! The default cut comes from the backup alone. Comparing it with a clock would omit writes whose
//! timestamps are in the future, and the restoring cluster's clock may be wrong too.

use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::services::Checkpoint;
use atoll_core::model::services::backup::{BatchId, BatchKind};
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::format_wall_time;
use atoll_runtime::wait::RetryPolicy;
use tokio::time::Instant;

use crate::backup::error::BackupError;
use crate::backup::image::END;
use crate::backup::jobs::{BackupJobRecord, JobKind};
use crate::backup::manifest::Manifest;
use crate::backup::restore_request::{RestorePoint, RestoreRequest};
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::{JobProgressTracker, JobState, RowOutcome};

/// Time for which a restore waits for recent changes to be archived.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// The part of a backup that a restore reads.
pub(super) struct Cut {
    /// The highest included timestamp.
    pub(super) at: Hlc,
    /// A time, as a timestamp, before which the cut includes the changes of all regions.
    pub(super) archived: Hlc,
    /// Completes the phrase "the state at".
    pub(super) description: String,
    /// The last batch to read rows from. Later batches can have delayed writes that precede `at`.
    last_batch: Option<BatchId>,
}

impl Cut {
    /// Returns the manifest without the batches that were archived after the job's first attempt.
    pub(super) fn limit(&self, manifest: &Manifest) -> Manifest {
        let mut limited = manifest.clone();
        let last = limited
            .batches
            .iter()
            .position(|batch| Some(batch.id) == self.last_batch);
        if let Some(last) = last {
            limited.batches.truncate(last + 1);
        }
        limited
    }
}

/// Returns the manifest and the cut. If this cluster writes the backup, first waits for a recent
/// time to be archived.
pub(super) async fn find_restore_point(
    backups: &BackupService,
    job: &BackupJobRecord,
    request: &RestoreRequest,
    target: &Target,
    progress: &JobProgressTracker,
) -> Result<(Manifest, Cut), BackupError> {
    let point = request.point;
    let mut manifest = Manifest::load(target).await?;
    let is_archived = match point {
        RestorePoint::Newest => manifest.newest_time().is_some(),
        // A region that was unreachable may have delivered earlier writes since the last round.
        RestorePoint::At(time) => Some(time) <= manifest.unconfirmed_since().or(manifest.newest_time()),
        RestorePoint::EndOfLog => true,
    };
    let config = backups.config(job.backup)?;
    if !is_archived && config.region.is_some() && backups.check_restored().is_ok() {
        progress.start("archiving recent changes", 0);
        let archiving = Box::pin(backups.submit(job.backup, JobKind::Create { snapshot: false })).await?;
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        let mut retrier = RetryPolicy::BACKGROUND.start();
        while backups.jobs.get(archiving.id).await?.state == JobState::Running && Instant::now() < deadline {
            retrier.pause().await;
        }
        manifest = Manifest::load(target).await?;
    }
    let (mut at, mut time) = cut_for(&manifest, point).ok_or_else(|| not_restorable(&manifest))?;
    let mut last_batch = None;
    // A later attempt may not replace the rows of the first attempt, so it needs the same cut.
    if point == RestorePoint::Newest && !request.may_replace_rows() && !request.is_dry_run {
        let last = manifest
            .batches
            .iter()
            .rfind(|batch| batch.kind != BatchKind::Chunks);
        let newest = (Checkpoint { time, latest: at }, last.map(|batch| batch.id));
        let (pinned, pinned_batch) = Box::pin(backups.jobs.pin_restore_point(job.id, newest)).await?;
        at = pinned.latest;
        time = pinned.time;
        last_batch = pinned_batch;
    }
    let mut description = format_wall_time(time);
    if at == END {
        "the end of the archived log".clone_into(&mut description);
    }
    if let RestorePoint::At(wanted) = point
        && let Some(next) = manifest.state.checkpoints.iter().find(|next| next.time > wanted)
        && next.latest > at
        && (time < wanted || next.time < wanted.plus(config.interval) || skips(&manifest, wanted, next.time))
    {
        let warning = format!(
            "a clock had been fast, so the writes just before the requested time may be missing: \
             the next restore point is {}",
            format_wall_time(next.time)
        );
        progress.count(RowOutcome::Warning, || Some(warning));
    }
    if let RestorePoint::At(wanted) = point
        && let Some(end) = manifest.state.repeated_until(wanted)
    {
        let warning = format!(
            "a clock was set back and passed the requested time twice, so the writes of the second \
             pass may be missing: use a time after {} to include them",
            format_wall_time(end)
        );
        progress.count(RowOutcome::Warning, || Some(warning));
    }
    let mut archived = time
        .min(job.requested_at)
        .min(manifest.newest_time().unwrap_or_default());
    if let Some(confirmed) = manifest.unconfirmed_since().filter(|confirmed| *confirmed < time) {
        archived = archived.min(confirmed);
        description += ", without the writes that an unreachable region had not replicated";
    }
    let cut = Cut {
        at,
        archived: Hlc::from_wall(archived),
        description,
        last_batch,
    };
    Ok((manifest, cut))
}

/// Returns whether the creation times of the batches jump from before `start` to `end` or later.
fn skips(manifest: &Manifest, start: WallTime, end: WallTime) -> bool {
    let mut times = manifest.batches.iter().map(|batch| batch.id.created_at);
    times.find(|time| *time > start) >= Some(end)
}

/// Returns the cut for a restore point, and the time that the cut represents.
fn cut_for(manifest: &Manifest, point: RestorePoint) -> Option<(Hlc, WallTime)> {
    let Manifest { header, state, .. } = manifest;
    match (point, state.last_round) {
        (RestorePoint::EndOfLog, _) => Some((END, manifest.newest_time().unwrap_or_default())),
        (RestorePoint::Newest, Some(round)) if header.timeline.next_start().is_none() => {
            inject_bug!(
                RestoreCutByWallClock,
                return Some((Hlc::from_wall(round.time), round.time))
            );
            Some((round.latest.max(header.timeline.newest()?), round.time))
        }
        (RestorePoint::Newest, _) => Some((END, manifest.newest_time()?)),
        (RestorePoint::At(time), _) => {
            let at = manifest.cut_at(time);
            let is_restorable = time <= manifest.newest_time()? && header.timeline.contains(at);
            is_restorable.then(|| (at, state.checkpoint_at(time).map_or(time, |round| round.time)))
        }
    }
}

fn not_restorable(manifest: &Manifest) -> BackupError {
    let ranges: Vec<String> = manifest
        .ranges()
        .map(|(from, through)| format!("{from} to {through}"))
        .collect();
    let advice = if ranges.is_empty() {
        "it has no restore point yet".to_owned()
    } else {
        format!("use a time from {}", ranges.join(", or from "))
    };
    BackupError::Rejected(format!(
        "the backup cannot be restored to that time, so nothing was changed: {advice}"
    ))
}
