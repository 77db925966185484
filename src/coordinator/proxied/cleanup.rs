//! Deletes the dependencies and markers that no request needs anymore.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::catalog::system_records::record_ids_with_prefix;
use crate::coordinator::executor::Executor;
use crate::coordinator::iam::IamRecords;
use crate::coordinator::proxied::PREFIX;
use crate::coordinator::proxied::member::{acknowledged_by_all, marker_key};
use crate::coordinator::proxied::record::{Dependencies, bucket_prefix};
use crate::model::errors::RegionError;
use crate::model::ids::{Key, Namespace};
use crate::model::record::RecordId;

/// Interval between passes. It also bounds how long an idle proxy prefers its previous member.
const INTERVAL: Duration = Duration::from_secs(5);

/// The state of one engine's cleanup between passes.
#[derive(Default)]
pub(crate) struct Cleanup {
    last_pass: Option<Instant>,
    /// The records that had no bucket in the last pass.
    orphans: BTreeSet<Key>,
}

impl Cleanup {
    /// Runs a pass if one is due. `iam` belongs to this engine, and `global` to the global engine.
    pub(crate) async fn run(&mut self, iam: &IamRecords, global: &IamRecords) -> Result<(), RegionError> {
        let is_due = self.last_pass.is_none_or(|last| last.elapsed() >= INTERVAL);
        let is_used = global.executor.namespaces.bindings.is_used();
        if !is_due || !is_used || iam.executor.replicas.is_resyncing() {
            return Ok(());
        }
        self.last_pass = Some(Instant::now());
        self.delete_orphans(iam).await?;
        // The next pass handles the remaining records.
        let deleting = Box::pin(delete_replicated(&iam.executor, global));
        timeout(INTERVAL, deleting).await.unwrap_or(Ok(()))
    }

    /// Deletes the markers of deleted buckets, and the dependencies of names that left a placement.
    async fn delete_orphans(&mut self, iam: &IamRecords) -> Result<(), RegionError> {
        let previous = std::mem::take(&mut self.orphans);
        let records = list(iam, PREFIX)?;
        if records.is_empty() {
            return Ok(());
        }
        let owners = owners(&iam.executor);
        for id in records {
            let key = id.key.as_str();
            let owner = key.rsplit_once('/').map_or(key, |(bucket, _)| bucket);
            if owners.contains(owner) {
                continue;
            }
            // A record can appear in the store just before its bucket appears in the catalog.
            if previous.contains(&id.key) {
                let row = iam.read(id.clone()).await?;
                iam.replace(id, None, &row).await?;
            } else {
                self.orphans.insert(id.key);
            }
        }
        Ok(())
    }
}

/// Returns the keys that an engine's records may have, without the region suffix.
fn owners(executor: &Executor) -> BTreeSet<String> {
    if executor.scope.placement.is_some() {
        let names = executor.namespaces.configured();
        return names
            .iter()
            .filter_map(|name| marker_key(executor, name))
            .collect();
    }
    let bindings = executor.namespaces.bindings.all();
    bindings
        .iter()
        .filter_map(|(name, assignment)| Some(bucket_prefix(assignment.location()?, name)))
        .collect()
}

/// Deletes the dependencies that all members of the executor's placement have applied. A proxy's
/// concurrent update survives as a sibling.
async fn delete_replicated(executor: &Executor, global: &IamRecords) -> Result<(), RegionError> {
    let Some(placement) = executor.scope.name() else {
        return Ok(());
    };
    let records = list(global, &format!("{PREFIX}{placement}/"))?;
    for id in records {
        let row = global.read(id.clone()).await?;
        let frontier = Dependencies::decode(&row)?.frontier;
        let frontiers = &executor.forwarder.barriers.frontiers;
        if acknowledged_by_all(executor, &frontier) == frontier
            && frontiers.missing(&frontier).await?.is_empty()
        {
            global.replace(id, None, &row).await?;
        }
    }
    Ok(())
}

fn list(iam: &IamRecords, prefix: &str) -> Result<Vec<RecordId>, RegionError> {
    let store = iam.executor.forwarder.barriers.frontiers.database.store.as_ref();
    Ok(record_ids_with_prefix(store, &Namespace::iam(), prefix)?)
}
