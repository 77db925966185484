//! The parameters of a restore, and the rules that follow from them.

use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::ids::Namespace;
use atoll_core::model::security::Principal;
use atoll_core::model::time::WallTime;
use serde::{Deserialize, Serialize};

use crate::backup::error::BackupError;
use crate::backup::live_requests::namespaces_with_data;
use crate::backup::placement;
use crate::backup::service::BackupService;
use crate::jobs::{JobProgressTracker, RowOutcome};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestorePoint {
    /// All changes up to the last completed round of archiving.
    Newest,
    At(WallTime),
    /// Every archived change, including those after the newest restorable time.
    EndOfLog,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestoreScope {
    /// All namespaces with their settings, into an empty cluster.
    Cluster { skip_access_keys: bool },
    Namespace {
        source: Namespace,
        prefix: String,
        destination: Namespace,
    },
    /// The unreadable data of live objects, in one bucket or in all. Requires feature level 3.
    LostObjects {
        bucket: Option<Namespace>,
        prefix: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    pub scope: RestoreScope,
    pub point: RestorePoint,
    pub is_dry_run: bool,
    /// Keeps the rows that the backup does not have.
    pub keeps_extra: bool,
    /// Accepts a loss of data: a live restore may replace any row, and a new cluster opens even if
    /// data is missing.
    #[serde(rename = "skips_corrupt")]
    pub is_forced: bool,
    /// Whether the destination had no settings when the restore was requested.
    pub restores_settings: bool,
}

impl RestoreRequest {
    /// Checks that the destination can accept this restore.
    pub(super) async fn check_destination(&self, backups: &BackupService) -> Result<(), RequestError> {
        if matches!(self.scope, RestoreScope::LostObjects { .. })
            && backups.peers.levels.active() < FeatureLevel::V3
        {
            return Err(RequestError::Conflict(
                "--lost requires feature level 3: run `atoll upgrade finalize`, or restore each bucket \
                 without --lost, which also repairs its objects"
                    .to_owned(),
            ));
        }
        if !self.is_whole_cluster() {
            backups.executor.confirm_restored().await?;
            return self
                .destination()
                .map_or(Ok(()), |name| placement::check_destination(backups, name));
        }
        if self.is_dry_run || backups.namespaces.restore.check_complete().is_err() {
            return Ok(());
        }
        match namespaces_with_data(backups).await?.first() {
            None => Ok(()),
            Some(name) => Err(RequestError::Conflict(format!(
                "a whole backup can only be restored into an empty cluster or placement, but there is \
                 data in {name}: nothing was changed; restore single namespaces instead"
            ))),
        }
    }

    pub(super) fn is_repeated_by(&self, other: &Self) -> bool {
        *self
            == Self {
                restores_settings: self.restores_settings,
                ..other.clone()
            }
    }

    /// Returns the only namespace that the restore changes, if there is only one.
    fn destination(&self) -> Option<&Namespace> {
        match &self.scope {
            RestoreScope::Namespace { destination, .. } => Some(destination),
            RestoreScope::LostObjects { bucket, .. } => bucket.as_ref(),
            RestoreScope::Cluster { .. } => None,
        }
    }

    /// Returns whether the operator has requested that live rows be deleted or overwritten. Only a
    /// rollback of a namespace to an explicit time implies that.
    pub(super) fn may_replace_rows(&self) -> bool {
        inject_bug!(RestoreReplacesNewerRows, return true);
        match &self.scope {
            RestoreScope::Namespace {
                source, destination, ..
            } => self.is_forced || (source == destination && matches!(self.point, RestorePoint::At(_))),
            RestoreScope::Cluster { .. } => true,
            RestoreScope::LostObjects { .. } => false,
        }
    }

    /// Returns `summary`, or fails if any data is missing.
    pub(super) fn conclude(
        &self,
        progress: &JobProgressTracker,
        summary: String,
    ) -> Result<String, BackupError> {
        let Some(first) = progress.missing(1).pop() else {
            return Ok(summary);
        };
        let state = if self.is_dry_run {
            "nothing was changed, and a restore would be incomplete"
        } else if self.is_whole_cluster() && !self.is_forced {
            "the restore is incomplete, so data requests still fail: fix the cause and repeat the \
             command, or add --force to serve everything else"
        } else {
            "the restore is incomplete, but everything else was restored"
        };
        let count = progress.total(RowOutcome::Missing);
        Err(BackupError::Rejected(format!(
            "{state}; {count} missing, starting with {first}"
        )))
    }

    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        let destinations = [self.destination(), other.destination()];
        let are_disjoint = matches!(destinations, [Some(one), Some(another)] if one != another);
        !self.is_dry_run && !other.is_dry_run && !are_disjoint
    }

    /// Returns whether the restore copies rows from or to a namespace, or any namespace of a tenant.
    /// A dry run copies them only to its scratch space.
    pub(crate) fn copies_rows_of(&self, namespace: &Namespace) -> bool {
        match &self.scope {
            RestoreScope::Cluster { .. } => true,
            RestoreScope::Namespace {
                source, destination, ..
            } => namespace.covers(source) || namespace.covers(destination),
            RestoreScope::LostObjects { .. } => false,
        }
    }

    pub(super) fn principal(&self) -> Principal {
        // A full restore closes the cluster to every principal except `Store`. A live restore needs
        // `Operator`, because requests from `Store` are never forwarded to a home region.
        if self.is_whole_cluster() {
            Principal::Store
        } else {
            Principal::Operator
        }
    }

    pub(super) fn is_whole_cluster(&self) -> bool {
        matches!(self.scope, RestoreScope::Cluster { .. })
    }
}
