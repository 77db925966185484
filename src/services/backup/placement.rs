//! Keeps restored data in its placement, and recreates placements and bindings (decision 0085).
//!
//! A backup contains the data of one engine, and only an engine of the same name may read it.

use std::collections::BTreeSet;

use atoll_cluster::metadata::RestoreState;
use atoll_cluster::tables::{RecordCodec, SystemRecord, record_ids};
use atoll_core::format::{agreement, decode_region_list};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::MemberState;
use atoll_core::model::cluster::placement::{PlacementName, PlacementRecord, Transit};
use atoll_core::model::ids::{Namespace, RegionId};
use atoll_core::model::namespaces::{Assignment, NamespaceChange, location_name};
use atoll_core::model::request::{Action, Request};
use atoll_runtime::env::store::Store;
use tokio::time::Instant;

use crate::backup::error::BackupError;
use crate::backup::live_requests::RETRY_TIME;
use crate::backup::manifest::Manifest;
use crate::backup::reconcile::{Findings, Reconciler};
use crate::backup::restore::Restore;
use crate::backup::service::BackupService;

/// Checks that a backup belongs in this engine. Must precede any read of the backup's data.
pub(super) fn check_source(backups: &BackupService, manifest: &Manifest) -> Result<(), BackupError> {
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
pub(super) fn check_destination(
    backups: &BackupService,
    destination: &Namespace,
) -> Result<(), RequestError> {
    let engine = backups.scope.name();
    match backups.scope.binding(destination).location() {
        Some(other) if Some(other) != engine => Err(RequestError::Conflict(format!(
            "{destination} has the placement {other}, but the backup contains the data of placement \
             {}, so no data was restored: use a backup of {other}, or restore under another name",
            location_name(&engine)
        ))),
        _ => Ok(()),
    }
}

/// Makes this engine the location of a destination. Returns `false` if a restore of the whole backup
/// must skip the namespace, because it is empty in the backup and has moved to another engine.
pub(super) async fn claim(reconciler: &Reconciler<'_>, findings: &Findings) -> Result<bool, BackupError> {
    let restore = reconciler.restore;
    let destination = &reconciler.destination;
    let backups = restore.backups;
    let source = reconciler.source.namespace.without_generation();
    let engine = backups.scope.name();
    let catalog = &backups.scope.global_namespaces;
    let current = catalog.bindings.read(destination, |state| state.current.clone());
    if destination.is_whole_tenant() || (engine.is_none() && current.location().is_none()) {
        return Ok(engine.is_none());
    }
    let bucket = restore.settings.get(&source).bucket.map(|bucket| bucket.created);
    let is_optional = restore.request.is_whole_cluster() && bucket.is_none() && !findings.has_rows;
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
        Err(RequestError::Conflict(_)) if is_optional => Ok(false),
        claimed => Ok(claimed.map(|()| true)?),
    }
}

/// The placements and bindings that a restore of the whole cluster recreates.
#[derive(Default)]
pub(super) struct PlacementPlan {
    /// The original definitions, limited to the regions of this cluster.
    definitions: Vec<PlacementRecord>,
    /// Bindings, followed by tenant restrictions. Existing bindings are kept, because their
    /// placements may have data.
    bindings: Vec<(Namespace, Assignment)>,
}

impl PlacementPlan {
    /// Fails if data would have to be restored to a region that the operator has not chosen.
    pub(super) async fn new(restore: &Restore<'_>) -> Result<Self, BackupError> {
        let backups = restore.backups;
        if !restore.request.is_whole_cluster() || backups.is_placed() {
            return Ok(Self::default());
        }
        let mut definitions = restore.image.run(|image| definitions(image.store())).await?;
        let list = backups.peers.list();
        definitions.retain_mut(|placement| {
            placement.members.retain(|member| {
                matches!(member.state, MemberState::Active | MemberState::Joining)
                    && list.state(&member.region) == Some(MemberState::Active)
            });
            let name = placement.id.name;
            let is_restorable = !placement.members.is_empty() || backups.placements.exists(name);
            if !is_restorable {
                restore.progress.warn(&format!(
                    "this cluster has none of the regions of placement {name}"
                ));
            }
            is_restorable
        });
        let mut bindings = restore.settings.bindings.all();
        let live = &backups.namespaces.bindings;
        bindings.retain(|(name, _)| live.read(name, |state| state.current.locations.is_empty()));
        bindings.sort_by_key(|(name, _)| name.is_whole_tenant());
        let is_known = |name: PlacementName| {
            backups.placements.exists(name) || definitions.iter().any(|placement| placement.id.name == name)
        };
        for (name, assignment) in &bindings {
            if let Some(unknown) = assignment
                .locations
                .iter()
                .flatten()
                .find(|placement| !is_known(**placement))
            {
                return Err(BackupError::Rejected(format!(
                    "the backup assigns {name} to placement {unknown}, which has no regions in this \
                     cluster, so nothing was changed: choose them with --place {unknown}=REGION,... or \
                     with `atoll placement create`"
                )));
            }
        }
        Ok(Self {
            definitions,
            bindings,
        })
    }

    /// Creates the placements and the bindings. Each placement with a namespace stays closed until
    /// its own backup is restored.
    pub(super) async fn apply(&self, restore: &Restore<'_>) -> Result<(), BackupError> {
        let backups = restore.backups;
        let admin = &backups.placement_admin;
        for placement in &self.definitions {
            let name = placement.id.name;
            restore.progress.start(&format!("creating placement {name}"), 0);
            let deadline = Instant::now() + RETRY_TIME;
            let live = admin.get(name).unwrap_or(placement);
            let regions: BTreeSet<RegionId> = live.linked().collect();
            // An existing placement keeps its regions, but must not allow more transit than before.
            let transit = Some(placement.transit).filter(|transit| *transit == Transit::Redirect);
            admin
                .put(name, &regions, (transit, Some(live.partitions)), deadline)
                .await?;
        }
        let used: BTreeSet<PlacementName> = self
            .bindings
            .iter()
            .filter(|(name, _)| !name.is_whole_tenant())
            .filter_map(|(_, assignment)| assignment.location())
            .collect();
        for name in used {
            inject_bug!(OpenUnrestoredPlacement, continue);
            let expectation = RestoreState::expect_data(admin.get(name)?.id);
            backups.iam.write(expectation).await?;
        }
        for (name, assignment) in &self.bindings {
            assign(backups, name, assignment.clone()).await?;
        }
        Ok(())
    }
}

/// Returns the placements in the newest region list for which a backup has a vote.
fn definitions(store: &dyn Store) -> Result<Vec<PlacementRecord>, BackupError> {
    let mut newest = None;
    for id in record_ids(store, &Namespace::system(), "")? {
        // Decoding is separate, so that an unknown format is not reported as a storage failure.
        if agreement::is_region_list_vote(&id)
            && let Some(payload) = SystemRecord::new(id, RecordCodec::RAW).get(store)?
        {
            newest = newest.max(agreement::decode(&payload)?.into_accepted());
        }
    }
    match newest {
        Some((.., list)) => Ok(decode_region_list(&list)?.placements().to_vec()),
        None => Ok(Vec::new()),
    }
}

/// Binds a namespace or restricts a tenant.
async fn assign(backups: &BackupService, name: &Namespace, to: Assignment) -> Result<(), RequestError> {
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
        RequestError::Conflict(reason) => {
            RequestError::Conflict(format!("cannot restore the placement of {name}: {reason}"))
        }
        other => other,
    })
}
