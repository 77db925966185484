//! Keeps restored data in its placement, and recreates bindings (decision 0085).
//!
//! A backup contains the data of one engine, and only an engine of the same name may read it.

use futures_util::TryStreamExt as _;

use crate::backup::error::BackupError;
use crate::backup::manifest::Manifest;
use crate::backup::reconcile::Reconciler;
use crate::backup::restore::{RETRY_TIME, Restore};
use crate::backup::service::Backups;
use crate::model::binding::{Assignment, location_name};
use crate::model::errors::RegionError;
use crate::model::ids::Namespace;
use crate::model::namespace::NamespaceChange;
use crate::model::request::{Action, Request};

/// Checks that a backup belongs in this engine. Must precede any read of the backup's data.
pub(super) fn check_source(backups: &Backups, manifest: &Manifest) -> Result<(), BackupError> {
    let source = manifest.header.placement.map(|id| id.name);
    if source == backups.scope.name() {
        return Ok(());
    }
    let name = location_name(&source);
    Err(BackupError::Rejected(format!(
        "the backup contains the data of placement {name}, so it was not read: set placement = \
         \"{name}\" in its [[backup]] table"
    )))
}

/// Checks that a namespace is not bound to another placement.
pub(super) fn check_destination(backups: &Backups, destination: &Namespace) -> Result<(), RegionError> {
    let engine = backups.scope.name();
    match backups.scope.global_namespaces.binding(destination).location() {
        Some(other) if Some(other) != engine => Err(RegionError::Conflict(format!(
            "{destination} has the placement {other}, but the backup contains the data of placement \
             {}, so no data was restored: use a backup of {other}, or restore under another name",
            location_name(&engine)
        ))),
        _ => Ok(()),
    }
}

/// Makes this engine the location of a destination. Returns `false` if a restore of the whole backup
/// must skip the namespace, because it is empty in the backup and has moved to another engine.
pub(super) async fn claim(reconciler: &Reconciler<'_>) -> Result<bool, BackupError> {
    let (restore, destination) = (reconciler.restore, &reconciler.destination);
    let (backups, source) = (restore.backups, reconciler.source.namespace.without_generation());
    let (engine, catalog) = (backups.scope.name(), &backups.scope.global_namespaces);
    let current = catalog.bindings.read(destination, |state| state.current.clone());
    if destination.is_whole_tenant() || (engine.is_none() && current.location().is_none()) {
        return Ok(engine.is_none());
    }
    let bucket = restore.settings.get(&source).bucket.map(|bucket| bucket.created);
    let is_optional = restore.request.is_whole_cluster()
        && bucket.is_none()
        && reconciler
            .wanted_pages()
            .try_all(|page| std::future::ready(page.is_empty()))
            .await?;
    if is_optional && !restore.settings.is_configured(&source) {
        return Ok(current.location() == engine);
    }
    let to = Assignment {
        locations: vec![engine],
        bucket: current.bucket.or(bucket),
    };
    let claimed = match check_destination(backups, destination) {
        Ok(()) if !restore.request.is_dry_run => assign(backups, destination, to).await,
        checked => checked,
    };
    match claimed {
        Err(RegionError::Conflict(_)) if is_optional => Ok(false),
        claimed => Ok(claimed.map(|()| true)?),
    }
}

/// Returns the bindings and tenant restrictions that a restore must recreate, in that order. Existing
/// bindings are kept, because their placements may have data.
pub(super) fn missing_bindings(restore: &Restore<'_>) -> Result<Vec<(Namespace, Assignment)>, BackupError> {
    let (backups, mut missing) = (restore.backups, restore.settings.bindings.all());
    missing.retain(|(name, _)| {
        restore.request.is_whole_cluster()
            && backups
                .namespaces
                .bindings
                .read(name, |state| state.current.locations.is_empty())
    });
    missing.sort_by_key(|(name, _)| name.is_whole_tenant());
    for (name, assignment) in &missing {
        let mut placements = assignment.locations.iter().flatten();
        if let Some(unknown) = placements.find(|placement| !backups.placements.exists(**placement)) {
            return Err(BackupError::Rejected(format!(
                "the backup assigns {name} to placement {unknown}, which this cluster does not have, \
                 so nothing was changed: create it with `atoll placement create`"
            )));
        }
    }
    Ok(missing)
}

/// Binds a namespace or restricts a tenant.
pub(super) async fn assign(backups: &Backups, name: &Namespace, to: Assignment) -> Result<(), RegionError> {
    let change = NamespaceChange {
        claims_global_name: backups.global_bucket_names,
        ..NamespaceChange::default()
    };
    let template = Request {
        timeout: RETRY_TIME,
        ..Request::new(name.clone(), Action::Configure(change, None))
    };
    let assigned = Box::pin(backups.placements.assign(name, to, &template)).await;
    assigned.map_err(|error| match error {
        RegionError::Conflict(reason) => {
            RegionError::Conflict(format!("cannot restore the placement of {name}: {reason}"))
        }
        other => other,
    })
}
