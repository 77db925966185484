//! Enforces and reports the dependencies of proxied requests in a member region. Every `executor`
//! in this module belongs to the placement's engine.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_cluster::tables::{SystemRecord, SystemTable};
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Consistency, Frontier, VersionVector};
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::partitions::{PartitionScope, SYSTEM_PARTITION, partition_of};
use atoll_runtime::wait::{RetryPolicy, wait_until};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::consistency::global_quorum::query_region_vectors;
use crate::consistency::proxied::PREFIX;
use crate::consistency::proxied::record::{Dependencies, DependencyUpdate};
use crate::iam::IamRecords;
use crate::request::Executor;

/// Limit on each step before or after a request. Half of the proxy's timeout for acceptance.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for a change to reach another member over a working link. Affects only availability.
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The remedy for a request whose dependencies no reachable member has.
pub const FAILOVER_ADVICE: &str = "A bucket with conditional writes fails over only to a member with \
    its last writes. To abandon the writes of a lost member, run `atoll placement remove-region NAME \
    REGION --force`";

/// The outcome of waiting for a request's dependencies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DependencyReadiness {
    Ready,
    /// Ready, except for changes that no member has anymore.
    ChangesLost,
    Behind,
}

/// Describes a proxied S3 request to the member that executes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketAccess {
    pub bucket: Namespace,
    /// `None` if the request can access any key.
    pub key: Option<Key>,
    pub is_write: bool,
    /// The consistency level that the client requested.
    pub level: Option<Consistency>,
    pub dependencies: Dependencies,
}

impl BucketAccess {
    /// Waits for the dependencies if the bucket is ordered. Call this before executing the request.
    pub async fn prepare(&self, executor: &Executor) -> DependencyReadiness {
        let is_ordered = self.dependencies.is_ordered || has_marker(executor, &self.bucket).unwrap_or(true);
        if !is_ordered || self.is_eventual_read(executor) {
            return DependencyReadiness::Ready;
        }
        Box::pin(wait_for(executor, &self.dependencies)).await
    }

    /// Returns the update for an executed request, or `None` if this region cannot determine the
    /// request's dependencies. The response must then be withheld.
    pub async fn finish(
        &self,
        executor: &Executor,
        readiness: DependencyReadiness,
    ) -> Option<DependencyUpdate> {
        if executor.peers.is_empty() && readiness == DependencyReadiness::Ready {
            return Some(DependencyUpdate::default());
        }
        let has_lost_changes = readiness == DependencyReadiness::ChangesLost;
        let count = executor.identity.partitions;
        let scope = match &self.key {
            Some(key) if !has_lost_changes => {
                PartitionScope::Partition(partition_of(&self.bucket, key, count))
            }
            _ => PartitionScope::All,
        };
        let capturing = Box::pin(self.capture(executor, scope));
        let added = timeout(STEP_TIMEOUT, capturing).await.ok()?.ok()?;
        if added.is_ordered {
            let _ = timeout(
                REPLICATION_TIMEOUT,
                Box::pin(replicate(executor, &added.frontier)),
            )
            .await;
        }
        let received = &self.dependencies.frontier;
        let removed = if has_lost_changes {
            // The capture of all partitions includes the surviving changes.
            received.clone()
        } else if added.is_ordered {
            let remaining = received.beyond(&with_predecessors(executor, &added.frontier));
            received.beyond(&remaining)
        } else {
            let unapplied = executor.partitions.unapplied(received);
            acknowledged_by_all(executor, &received.beyond(&unapplied))
        };
        Some(DependencyUpdate {
            added,
            removed,
            has_lost_changes,
        })
    }

    async fn capture(
        &self,
        executor: &Executor,
        scope: PartitionScope,
    ) -> Result<Dependencies, RequestError> {
        if self.is_eventual_read(executor) {
            return Ok(Dependencies::default());
        }
        let mut is_ordered = self.dependencies.is_ordered || has_marker(executor, &self.bucket)?;
        if !is_ordered {
            // The marker precedes every release in this region, but not on every node.
            let system = PartitionScope::Partition(SYSTEM_PARTITION);
            executor.replicas.catch_up_with_region(system).await?;
            is_ordered = has_marker(executor, &self.bucket)?;
        }
        // Writes are always reported, because the bucket's first release depends on them.
        if !is_ordered && !self.is_write {
            return Ok(Dependencies::default());
        }
        let applied = executor.frontiers.capture_in(scope).await?;
        // A member that is restored from an old disk loses changes that it has acknowledged.
        let frontier = if is_ordered {
            applied
        } else {
            applied.beyond(&acknowledged_by_all(executor, &applied))
        };
        Ok(Dependencies {
            frontier,
            holder: Some(executor.identity.region),
            is_ordered,
        })
    }

    fn is_eventual_read(&self, executor: &Executor) -> bool {
        let default = || {
            executor.namespaces.read(&self.bucket, |config| {
                Consistency::parse(&config.default_consistency)
            })
        };
        !self.is_write && self.level.or_else(default) == Some(Consistency::Eventual)
    }
}

/// Marks a placed bucket as ordered before a conditional write, whose frontier then includes the
/// marker. `proxied` is `None` for the region's own clients.
///
/// # Errors
/// 503 if the proxy's dependencies are missing, or if the marker cannot be written.
pub async fn prepare_conditional_write(
    executor: &Arc<Executor>,
    bucket: &Namespace,
    proxied: Option<&BucketAccess>,
) -> Result<(), RequestError> {
    if let Some(access) = proxied
        && !access.dependencies.is_ordered
        && Box::pin(wait_for(executor, &access.dependencies)).await == DependencyReadiness::Behind
    {
        return Err(RequestError::unavailable(format!(
            "{} is missing earlier writes of this client's region: nothing was changed; try again. \
             {FAILOVER_ADVICE}",
            executor.identity.region
        )));
    }
    let Some(marker) = marker_of(&executor.namespaces, bucket) else {
        return Ok(());
    };
    if has_marker(executor, bucket)? || !executor.barriers.is_enabled(STEP_TIMEOUT).await {
        return Ok(());
    }
    let written = IamRecords::of(executor).write(marker.put(&())).await;
    written.map_err(|error| {
        RequestError::unavailable(format!(
            "cannot prepare the bucket for conditional writes ({}): nothing was changed; try again",
            error.describe_as_step()
        ))
    })
}

/// The markers of ordered buckets, by bucket ID.
pub(super) const MARKERS: SystemTable<u64, ()> = SystemTable::new(PREFIX, u64::to_string);

/// Returns the record that marks `bucket` as ordered, or `None` if there is no such bucket.
pub(super) fn marker_of(catalog: &NamespaceCatalog, bucket: &Namespace) -> Option<SystemRecord<()>> {
    let id = catalog.read(bucket, |config| {
        config.bucket.as_ref().map(|settings| settings.id)
    })?;
    Some(MARKERS.record(&id))
}

fn has_marker(executor: &Executor, bucket: &Namespace) -> Result<bool, RequestError> {
    let Some(marker) = marker_of(&executor.namespaces, bucket) else {
        return Ok(false);
    };
    let store = executor.database.store.as_ref();
    Ok(marker.get(store)?.is_some())
}

/// Returns a captured `frontier` together with the changes of retired incarnations that it implies.
fn with_predecessors(executor: &Executor, frontier: &Frontier) -> Frontier {
    let mut expanded = Frontier::default();
    for (partition, change) in frontier.iter() {
        let lineage = executor.partitions.read(partition, |view| view.lineage.clone());
        expanded.insert_vector(partition, &lineage.expand(&VersionVector::from_iter([change])));
    }
    expanded
}

/// Returns the entries of `frontier` that all other members have applied.
pub(super) fn acknowledged_by_all(executor: &Executor, frontier: &Frontier) -> Frontier {
    let peers = &executor.peers;
    frontier.filter(|partition, change| {
        let is_invalid = partition.0 >= executor.identity.partitions.get();
        is_invalid || peers.iter().all(|peer| peer.watermark(partition).covers(change))
    })
}

/// Waits for the changes that the engine's other regions have applied. Returns `false` if a region
/// is unreachable. Also works in the global engine. The caller must apply a timeout.
pub(super) async fn sync_with_all(executor: &Executor) -> bool {
    let barriers = &executor.barriers;
    let syncs = broadcast(executor.peers.voters(), |peer| barriers.sync_with(peer.region()));
    !syncs.responses().await.contains(&false)
}

async fn wait_for(executor: &Executor, dependencies: &Dependencies) -> DependencyReadiness {
    let holder = dependencies.holder.unwrap_or(executor.identity.region);
    // A change that is still missing after a sync with every member was lost in an eviction or a
    // rollback.
    let syncing = Box::pin(async {
        sleep(REPLICATION_TIMEOUT).await;
        if !sync_with_all(executor).await {
            return false;
        }
        // A sync omits this region's changes, which a restored disk may still be recovering.
        let unapplied = executor.partitions.unapplied(&dependencies.frontier);
        let recoverable = unapplied.filter(|partition, change| {
            change.replica.region == executor.identity.region
                && executor.peers.reachable_changes(partition).covers(change)
        });
        executor.frontiers.wait(&recoverable, holder).await;
        true
    });
    tokio::select! {
        biased;
        () = executor.frontiers.wait(&dependencies.frontier, holder) => DependencyReadiness::Ready,
        synced = timeout(STEP_TIMEOUT, syncing) => match synced {
            Ok(true) => DependencyReadiness::ChangesLost,
            Ok(false) | Err(_) => DependencyReadiness::Behind,
        },
    }
}

/// Waits until a second member has the changes in `frontier`, so that a failure of this region does
/// not block the bucket. Returns at once if no member is reachable. The caller must apply a timeout.
async fn replicate(executor: &Executor, frontier: &Frontier) {
    let peers = &executor.peers;
    let exposed = || {
        frontier.filter(|partition, change| {
            change.replica.region == executor.identity.region
                && !peers.iter().any(|peer| peer.watermark(partition).covers(change))
        })
    };
    let changes = exposed();
    executor
        .global_quorum
        .expedite(PartitionScope::Subset(changes.partitions()));
    // Only a partition's leader receives acknowledgments promptly, so the members are also polled.
    let mut polls = broadcast(peers.shipping(), |peer| poll_until_applied(peer, &changes));
    let acknowledged = wait_until(|| peers.subscribe_to_watermarks(), || exposed().is_empty());
    tokio::select! {
        biased;
        () = acknowledged => {}
        _ = polls.next() => {}
    }
}

async fn poll_until_applied(peer: &PeerRegion, frontier: &Frontier) {
    let ids = Vec::from_iter(frontier.partitions().iter());
    let mut applied = Frontier::default();
    let mut retrier = RetryPolicy::REQUEST.start();
    while !frontier.beyond(&applied).is_empty() {
        retrier.pause().await;
        for (partition, vector) in query_region_vectors(peer, ids.clone(), ids.clone()).await {
            applied.insert_vector(partition, &vector);
        }
    }
}
