//! Detects that a recovery is about to use a backup that the lost cluster no longer wrote, because
//! the recovery secrets are outdated (decision 0099).

use std::time::Duration;

use atoll_core::config::{BackupLocation, BackupTarget};
use atoll_core::model::time::WallTime;
use atoll_runtime::env::format_wall_time;
use object_store::ObjectStoreExt as _;

use crate::backup::error::BackupError;
use crate::backup::jobs::BackupJobRecord;
use crate::backup::manifest::{Manifest, ROOT};
use crate::backup::service::BackupService;
use crate::backup::target::Target;
use crate::jobs::{JobId, JobProgressTracker};

/// Time between the loss of a cluster and its recovery that needs no confirmation.
const OUTAGE_MAX: Duration = Duration::from_secs(24 * 3600);

/// Fails if the backup of a recovery has a successor, or ended long before the recovery.
pub(super) async fn check_current(
    backups: &BackupService,
    job: &BackupJobRecord,
    manifest: &Manifest,
    progress: &JobProgressTracker,
) -> Result<(), BackupError> {
    let config = backups.config(job.backup)?;
    if !config.restore_required {
        return Ok(());
    }
    let newest = manifest.newest_time().unwrap_or_default();
    let outdated = |evidence: &str| {
        BackupError::Rejected(format!(
            "backup {} ends at {}, {evidence}, so the recovery secrets may be outdated and nothing was \
             changed: unpack the newest secrets, correct the backup's target in regions.toml, or pass \
             --at end to restore this backup",
            job.backup,
            format_wall_time(newest)
        ))
    };
    let neighbors = neighbors(backups, &config.target).await.unwrap_or_else(|error| {
        progress.warn(&format!("could not search for newer backups: {error}"));
        Vec::new()
    });
    for location in neighbors {
        let is_configured = backups
            .configs
            .iter()
            .any(|other| other.target.location == location);
        if is_configured {
            continue;
        }
        match is_successor(backups, &config.target, manifest, &location).await {
            Ok(false) => {}
            Ok(true) => return Err(outdated(&format!("but the backup at {location} is newer"))),
            Err(error) if has_similar_name(&location, &config.target) => {
                return Err(outdated(&format!(
                    "but {location} may be newer and cannot be read ({error})"
                )));
            }
            // An unrelated directory, such as lost+found, must not prevent a recovery.
            Err(error) => progress.warn(&format!(
                "could not check whether {location} is a newer backup: {error}"
            )),
        }
    }
    // A placement waits for the restore of the global data, which can take days.
    let started_at = match backups.scope.restore_id() {
        0 => job.requested_at,
        id => JobId(id).requested_at(),
    };
    if newest.plus(config.interval + OUTAGE_MAX) < started_at {
        return Err(outdated("more than a day ago"));
    }
    Ok(())
}

/// Opens another location with the key and the credentials of `source`.
async fn open_at(
    backups: &BackupService,
    source: &BackupTarget,
    location: BackupLocation,
) -> Result<Target, BackupError> {
    let config = BackupTarget {
        location,
        ..source.clone()
    };
    Target::open(&backups.io, &config).await
}

/// Lists the locations next to `source`, where every recovery creates its new targets.
async fn neighbors(
    backups: &BackupService,
    source: &BackupTarget,
) -> Result<Vec<BackupLocation>, BackupError> {
    let neighbor = |name: &str| match &source.location {
        BackupLocation::Directory(path) => BackupLocation::Directory(path.with_file_name(name)),
        BackupLocation::S3 { bucket, prefix } => {
            let parent = prefix.rsplit_once('/').map_or("", |(parent, _)| parent);
            BackupLocation::S3 {
                bucket: bucket.clone(),
                prefix: format!("{parent}/{name}").trim_matches('/').to_owned(),
            }
        }
    };
    let parent = open_at(backups, source, neighbor("")).await?;
    let names = parent.list("").await?;
    Ok(names.iter().map(String::as_str).map(neighbor).collect())
}

/// Returns whether `location` has a newer backup of the same data. A backup with another key is
/// recognized only by its name.
async fn is_successor(
    backups: &BackupService,
    source: &BackupTarget,
    manifest: &Manifest,
    location: &BackupLocation,
) -> Result<bool, BackupError> {
    let subject = |of: &Manifest| (of.header.cluster, of.header.placement.map(|id| id.name));
    let loading = async {
        let target = open_at(backups, source, location.clone()).await?;
        match Manifest::load(&target).await {
            Ok(other) if subject(&other) == subject(manifest) => Ok(other.newest_time()),
            Err(BackupError::WrongKey { .. }) if has_similar_name(location, source) => {
                let root = target.store.head(&ROOT.into()).await;
                let root = root.map_err(|error| BackupError::access("read", location, &error))?;
                let modified_ms = root.last_modified.timestamp_millis().unsigned_abs();
                Ok(Some(WallTime::from_millis(modified_ms)))
            }
            Ok(_) | Err(BackupError::WrongKey { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    };
    match loading.await {
        Err(BackupError::NoBackup(_)) => Ok(false),
        newest => Ok(newest? > manifest.newest_time()),
    }
}

/// Returns whether `location` is named like the targets that a recovery derives from `source`.
fn has_similar_name(location: &BackupLocation, source: &BackupTarget) -> bool {
    location.to_string().starts_with(&source.location.to_string())
}
