//! Deletes the dependencies and markers that no request needs anymore.
//!
//! This node's catalog can lag by any amount, so it only selects candidates. A bucket counts as
//! deleted only if it is missing from a [`current_catalog`] that is newer than the bucket's record.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::tables::SystemRecord;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION};
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_runtime::env::store::Store;
use tokio::time::{Instant, timeout};

use crate::consistency::proxied::member::{MARKERS, acknowledged_by_all, marker_of, sync_with_all};
use crate::consistency::proxied::record::{DEPENDENCIES, Dependencies, bucket_prefix};
use crate::iam::IamRecords;
use crate::request::Executor;

/// Interval between passes. It also bounds how long an idle proxy prefers its previous member.
const INTERVAL: Duration = Duration::from_secs(5);

/// The state of one engine's cleanup between passes.
#[derive(Default)]
pub struct Cleanup {
    last_pass: Option<Instant>,
}

impl Cleanup {
    /// Runs a pass if one is due. `iam` belongs to this engine, and `global` to the global engine.
    pub async fn run(&mut self, iam: &IamRecords, global: &IamRecords) -> Result<(), RequestError> {
        let is_due = self.last_pass.is_none_or(|last| last.elapsed() >= INTERVAL);
        let is_used = global.executor.namespaces.bindings.is_used();
        if !is_due || !is_used || iam.executor.replicas.is_resyncing() {
            return Ok(());
        }
        self.last_pass = Some(Instant::now());
        // After a timeout, the next pass handles the remaining records.
        let deleting = Box::pin(delete_orphans(iam, &iam.executor.namespaces));
        timeout(INTERVAL, deleting).await.unwrap_or(Ok(()))?;
        let settling = Box::pin(settle_replicated(&iam.executor, global));
        timeout(INTERVAL, settling).await.unwrap_or(Ok(()))
    }
}

/// Deletes the markers of deleted buckets, and the dependencies of names that left a placement.
pub async fn delete_orphans(iam: &IamRecords, cached: &NamespaceCatalog) -> Result<(), RequestError> {
    let executor = iam.executor.as_ref();
    // The scan also finds markers, which have the same prefix.
    let records = DEPENDENCIES.records(store(executor), "")?;
    if records.is_empty() {
        return Ok(());
    }
    let cached_owners = owners(executor, cached);
    let mut candidates = Vec::new();
    for record in records {
        if !cached_owners.contains(owner_of(record.id()))
            && let Some(row) = record.row(store(executor))?
        {
            candidates.push((record, row));
        }
    }
    if !candidates.is_empty()
        && let Some(catalog) = current_catalog(executor).await?
    {
        delete_unowned(iam, candidates, &owners(executor, &catalog)).await?;
    }
    Ok(())
}

/// Handles the dependencies that all members of the executor's placement have applied. An ordered
/// bucket keeps its frontier, because a restore can undo an acknowledgment, and loses only its
/// preferred member. Other dependencies are deleted. A proxy's concurrent update survives as a
/// sibling.
async fn settle_replicated(executor: &Executor, global: &IamRecords) -> Result<(), RequestError> {
    let Some(placement) = executor.scope.name() else {
        return Ok(());
    };
    let records = DEPENDENCIES.records(store(&global.executor), &format!("{placement}/"))?;
    if records.is_empty() {
        return Ok(());
    }
    let frontiers = &executor.frontiers;
    let ordered = ordered_buckets(executor, placement, &executor.namespaces)?;
    let mut candidates = Vec::new();
    for record in records {
        let Some(row) = record.row(store(&global.executor))? else {
            continue;
        };
        let mut dependencies = Dependencies::decode(&row)?;
        let is_kept = dependencies.is_ordered && ordered.contains(owner_of(record.id()));
        if (is_kept && dependencies.holder.is_none())
            || acknowledged_by_all(executor, &dependencies.frontier) != dependencies.frontier
            || !frontiers.missing(&dependencies.frontier).await?.is_empty()
        {
            continue;
        }
        if is_kept {
            dependencies.holder = None;
            global.write(record.replace(&dependencies, &row)).await?;
        } else if dependencies.is_ordered {
            candidates.push((record, row));
        } else {
            global.write(record.delete_observed(&row)).await?;
        }
    }
    if !candidates.is_empty()
        && let Some(catalog) = current_catalog(executor).await?
    {
        let ordered = ordered_buckets(executor, placement, &catalog)?;
        delete_unowned(global, candidates, &ordered).await?;
    }
    Ok(())
}

/// Loads a catalog with every change that any region of the engine applied before the call. Returns
/// `None` if a region is unreachable. The caller must apply a timeout.
async fn current_catalog(executor: &Executor) -> Result<Option<Box<NamespaceCatalog>>, RequestError> {
    let local_replica = &executor.local_replica;
    if !sync_with_all(executor).await || local_replica.is_missing_local_changes(SYSTEM_PARTITION) {
        return Ok(None);
    }
    let system = PartitionScope::Partition(SYSTEM_PARTITION);
    executor.replicas.catch_up_with_region(system).await?;
    let database = &executor.database;
    let loaded = database
        .run(|store| NamespaceCatalog::load(store).map(Box::new))
        .await;
    let catalog = loaded.map_err(|error| RequestError::Internal(error.to_string()))??;
    Ok(Some(catalog))
}

async fn delete_unowned(
    iam: &IamRecords,
    records: Vec<(SystemRecord<Dependencies>, RegisterRow)>,
    owners: &BTreeSet<String>,
) -> Result<(), RequestError> {
    for (record, row) in records {
        if !owners.contains(owner_of(record.id())) {
            iam.write(record.delete_observed(&row)).await?;
        }
    }
    Ok(())
}

/// Returns a record's key without the region suffix.
fn owner_of(id: &RecordId) -> &str {
    let key = id.key.as_str();
    key.rsplit_once('/').map_or(key, |(bucket, _)| bucket)
}

/// Returns the keys that an engine's records may have, without the region suffix.
fn owners(executor: &Executor, catalog: &NamespaceCatalog) -> BTreeSet<String> {
    if executor.scope.placement.is_some() {
        let names = catalog.configured();
        return names
            .iter()
            .filter_map(|name| marker_of(catalog, name))
            .map(|marker| marker.id().key.as_str().to_owned())
            .collect();
    }
    let bindings = catalog.bindings.all();
    bindings
        .iter()
        .filter_map(|(name, assignment)| Some(bucket_prefix(assignment.location()?, name)))
        .collect()
}

/// Returns the [`bucket_prefix`] of each bucket that has a marker.
fn ordered_buckets(
    executor: &Executor,
    placement: PlacementName,
    catalog: &NamespaceCatalog,
) -> Result<BTreeSet<String>, RequestError> {
    let markers = MARKERS.records(store(executor), "")?;
    let keys: BTreeSet<&str> = markers.iter().map(|marker| marker.id().key.as_str()).collect();
    let mut names = catalog.configured();
    names.retain(|name| {
        marker_of(catalog, name).is_some_and(|marker| keys.contains(marker.id().key.as_str()))
    });
    Ok(names.iter().map(|name| bucket_prefix(placement, name)).collect())
}

fn store(executor: &Executor) -> &dyn Store {
    executor.database.store.as_ref()
}
