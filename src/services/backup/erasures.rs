//! Finds the erased keys that a restore must not bring back.

use atoll_cluster::tables::iam::ERASURE_RECEIPTS;
use atoll_core::inject_bug;
use atoll_core::model::services::{ErasureId, ErasurePart, ErasureScope};
use atoll_core::model::time::Hlc;
use atoll_runtime::env::store::Store;

use crate::backup::error::BackupError;
use crate::backup::image::{END, Image};
use crate::backup::manifest::Manifest;
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::JobProgressTracker;
use crate::redaction::ERASURE_JOBS;

/// The erasures that may be newer than a restore point.
pub(super) struct KnownErasures {
    /// The erasures in the cluster or the backup that had not completed at the restore point.
    later: Vec<(ErasureId, ErasureScope)>,
    /// All erasures in the backup.
    recorded: Vec<(ErasureId, ErasureScope)>,
}

impl KnownErasures {
    /// Reads the erasures from the live cluster and from the end of the archived log.
    pub(super) async fn load(
        backups: &BackupService,
        target: &Target,
        manifest: &Manifest,
        archived: Hlc,
        progress: &JobProgressTracker,
    ) -> Result<Self, BackupError> {
        let mut later = Vec::new();
        for database in &backups.erasure_databases {
            let reading = database.run(move |store| erasures_after(store, archived));
            later.extend(reading.await??);
        }
        let scratch = backups.scratch_space();
        let latest = Image::build_system(target, manifest, END, scratch, progress).await?;
        // Damage after the restore point does not make the restore incomplete.
        if let Err(error) = latest.check_intact() {
            progress.warn(&format!(
                "later erasures could not be read, so repeat them: {error}"
            ));
        }
        later.extend(
            latest
                .run(move |image| erasures_after(image.store(), archived))
                .await?,
        );
        let recorded = latest
            .run(|image| erasures_after(image.store(), Hlc::default()))
            .await?;
        Ok(Self { later, recorded })
    }

    /// Returns the erased scopes whose data may still be in an image that is complete up to `resolved`.
    pub(super) fn not_reflected_in(
        self,
        image: &dyn Store,
        resolved: Hlc,
    ) -> Result<Vec<ErasureScope>, BackupError> {
        inject_bug!(RestoreErasedKeys, return Ok(Vec::new()));
        let mut scopes = not_reflected(image, self.later, resolved)?;
        // A slow clock can date an erasure before a restore point that precedes its receipt.
        scopes.extend(not_reflected(image, self.recorded, END)?);
        Ok(scopes)
    }
}

/// Returns the scopes of the erasures that had not completed at `at`.
fn erasures_after(store: &dyn Store, at: Hlc) -> Result<Vec<(ErasureId, ErasureScope)>, BackupError> {
    let parts = ERASURE_JOBS.all(store)?;
    let scopes = parts.into_iter().filter_map(|(id, part)| match part {
        ErasurePart::Job(job) if job.is_repeat() => None,
        ErasurePart::Receipt(receipt) if receipt.job.is_repeat() => None,
        ErasurePart::Job(job) => Some((id, job.scope)),
        ErasurePart::Receipt(receipt)
            if receipt
                .regions
                .values()
                .any(|completed_at| *completed_at > at.wall()) =>
        {
            Some((id, receipt.job.scope))
        }
        _ => None,
    });
    Ok(scopes.collect())
}

/// Omits the erasures whose receipt an image had by `resolved`. A fast clock may have dated such a
/// receipt, but the keys in the image were written after the erasure.
fn not_reflected(
    store: &dyn Store,
    erasures: Vec<(ErasureId, ErasureScope)>,
    resolved: Hlc,
) -> Result<Vec<ErasureScope>, BackupError> {
    let mut scopes = Vec::new();
    for (id, scope) in erasures {
        let receipt = ERASURE_RECEIPTS.record(&id).row(store)?;
        let is_reflected = receipt.is_some_and(|row| {
            row.versions()
                .iter()
                .any(|stored| stored.version().hlc <= resolved)
        });
        if !is_reflected {
            scopes.push(scope);
        }
    }
    Ok(scopes)
}
