//! Hides a partition's releases until this region has applied their frontiers (decision 0102).
//!
//! Log shipping applies a release after its frontier. A resync or the rollback of some partitions
//! can break that order, so requests also check the [`Releases`] that are stored with the rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::rpc::broadcast;
use atoll_cluster::state::{LocalReplica, NodeIdentity, PartitionTable, PeerRegions};
use atoll_core::format::keys::meta;
use atoll_core::format::values;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Consistency, Dot, Frontier, Releases};
use atoll_core::model::ids::{Incarnation, Namespace, PartitionId};
use atoll_core::model::objects::bucket::Versioning;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::{Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_runtime::wait::RetryPolicy;
use atoll_storage::Database;
use atoll_storage::partition::read_value;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::consistency::frontiers::Frontiers;
use crate::consistency::global_quorum::query_region_vectors;
use crate::consistency::lookups::is_lookup;
use crate::request::Replicas;
use crate::request::execution::Execution;
use crate::request::reader::Reader;

/// For each partition, the last releases whose frontier this region had applied, and the incarnations
/// of all partitions at that time. A later incarnation in any partition can result from a rollback.
type VerifiedReleases = BTreeMap<PartitionId, (Arc<Releases>, Arc<[Incarnation]>)>;

/// Delays the requests that could observe a release before the writes that precede it.
pub(crate) struct ReleaseGate {
    pub(crate) identity: NodeIdentity,
    pub(crate) database: Database,
    pub(crate) local_replica: Arc<LocalReplica>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) frontiers: Arc<Frontiers>,
    pub(crate) verified_releases: Arc<Mutex<VerifiedReleases>>,
}

impl ReleaseGate {
    /// Runs a query on the local replicas. The caller must discard the result if a replica has been
    /// replaced or resynced in the meantime.
    pub(crate) async fn read(
        &self,
        reader: &Arc<Reader>,
        execution: &Execution<'_>,
        query: &Query,
    ) -> Result<QueryResult, RequestError> {
        let request = execution.request;
        let is_ordered = execution.level != Some(Consistency::Eventual)
            && request.principal != Principal::Store
            && !is_lookup(request);
        // A listing must itself include the earlier writes, so it waits first.
        if is_ordered && matches!(query, Query::Objects(objects) if objects.key().is_none()) {
            self.check_replicas(execution).await?;
        }
        let result = reader.read(execution, query).await?;
        if is_ordered && self.may_reveal_release(&request.namespace, &result) {
            self.check_replicas(execution).await?;
        }
        Ok(result)
    }

    /// Waits for the frontiers of all releases in the partition of `request`, from any node.
    pub(crate) async fn check_key(&self, request: &Request, deadline: Instant) -> Result<(), RequestError> {
        if self.peers.is_empty() {
            return Ok(());
        }
        let partition = request.scope(self.identity.partitions).single_partition();
        let waiting = Box::pin(async {
            let frontier = self.frontiers.of_releases(partition).await?;
            self.wait(&frontier).await.map(drop)
        });
        timeout_at(deadline, waiting).await.map_err(|_| incomplete())?
    }

    /// Returns whether a release can have caused the result of reading one object.
    fn may_reveal_release(&self, bucket: &Namespace, result: &QueryResult) -> bool {
        let QueryResult::Object(found) = result else {
            return false;
        };
        // With versioning, a release can also add a delete marker or uncover an older version.
        found.as_ref().is_none_or(|found| found.version.is_release())
            || self.namespaces.read(bucket, |config| {
                let settings = config.bucket.as_ref();
                settings.is_some_and(|settings| settings.versioning != Versioning::Off)
            })
    }

    /// Waits for the frontiers of those replicas in a read's scope that have releases of its bucket.
    async fn check_replicas(&self, execution: &Execution<'_>) -> Result<(), RequestError> {
        let mut pending: Vec<(PartitionId, Arc<Releases>)> = Vec::new();
        for partition in execution.scope.partitions(self.identity.partitions) {
            let releases = self.partitions.read(partition, |view| Arc::clone(&view.releases));
            if releases.includes(&execution.request.namespace) {
                pending.push((partition, releases));
            }
        }
        if pending.is_empty() {
            return Ok(());
        }
        let ids = self.partitions.ids();
        let incarnations: Arc<[Incarnation]> = ids
            .map(|id| self.local_replica.replica_for(id).incarnation)
            .collect();
        // Raft terms make a partition's incarnation increase. It only appears lower while the
        // partition has no leader, which indicates no rollback.
        let is_current = |verified_in: &[Incarnation]| {
            let mut pairs = verified_in.iter().zip(incarnations.iter());
            pairs.all(|(verified, current)| verified >= current)
        };
        pending.retain(|(partition, releases)| {
            let verified = self.verified_releases.lock();
            let last = verified.get(partition);
            !last.is_some_and(|(last, verified_in)| Arc::ptr_eq(last, releases) && is_current(verified_in))
        });
        let mut unapplied = Frontier::default();
        for (_, releases) in &pending {
            unapplied.merge(&self.partitions.unapplied(&releases.frontier));
        }
        if !unapplied.is_empty() {
            let waiting = Box::pin(self.wait_for_read(&unapplied, execution.scope));
            // Leave the client time to use another region.
            let waited = timeout(execution.remaining() / 2, waiting).await;
            waited.map_err(|_| incomplete())??;
        }
        for (partition, releases) in pending {
            self.verified_releases
                .lock()
                .insert(partition, (releases, Arc::clone(&incarnations)));
        }
        Ok(())
    }

    async fn wait_for_read(&self, frontier: &Frontier, scope: PartitionScope) -> Result<(), RequestError> {
        let was_incomplete = self.wait(frontier).await?;
        match scope {
            PartitionScope::Partition(_) => Ok(()),
            // The other parts of the listing may have been read without the missing changes.
            PartitionScope::Subset(_) if was_incomplete => Err(incomplete()),
            PartitionScope::Subset(_) | PartitionScope::All => {
                self.replicas.catch_up_with_region(scope).await
            }
        }
    }

    /// Waits until replication has delivered the changes in `frontier` that still exist. Returns
    /// whether any change was missing. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if changes are missing and this region is isolated, or if their partition has no quorum.
    async fn wait(&self, frontier: &Frontier) -> Result<bool, RequestError> {
        let mut missing = self.frontiers.missing(frontier).await?;
        if !missing.is_empty() {
            missing = missing.beyond(&self.recorded_losses()?);
        }
        let was_incomplete = !missing.is_empty();
        let mut retrier = RetryPolicy::ADMIN.start();
        while !missing.is_empty() {
            let lost = self.find_losses(&missing).await?;
            if !lost.is_empty() {
                self.record_losses(&lost)?;
            } else if self.peers.shipping().count() == 0 {
                return Err(incomplete());
            }
            missing = missing.beyond(&lost);
            // Only a query reveals a loss, or the progress of a partition on another node.
            retrier
                .pause_or(self.partitions.wait_until_applied(&missing))
                .await;
            missing = self.frontiers.missing(&missing).await?;
        }
        Ok(was_incomplete)
    }

    /// Returns the changes in `missing` that no region has, once this region has applied their
    /// surviving predecessors. Returns no changes while any region is unreachable.
    async fn find_losses(&self, missing: &Frontier) -> Result<Frontier, RequestError> {
        let unreported = missing.filter(|id, change| !self.peers.reachable_changes(id).covers(change));
        if unreported.is_empty() || self.peers.shipping().count() < self.peers.len() {
            return Ok(Frontier::default());
        }
        // The last heartbeats can be older than the rows that a resync has delivered.
        let ids = Vec::from_iter(unreported.partitions().iter());
        let queries = broadcast(self.peers.current().regions(), |peer| {
            query_region_vectors(peer, ids.clone(), ids.clone())
        });
        let reports = queries.responses().await;
        let mut surviving = Frontier::default();
        for (partition, change) in unreported.iter() {
            for vector in reports.iter().filter_map(|report| report.get(&partition)) {
                let seq = vector.get(&change.replica).min(change.seq);
                surviving.insert(partition, Dot { seq, ..change });
            }
        }
        if !self.frontiers.missing(&surviving).await?.is_empty() {
            return Ok(Frontier::default());
        }
        Ok(unreported.beyond(&surviving))
    }

    fn recorded_losses(&self) -> Result<Frontier, RequestError> {
        let store = self.database.store.as_ref();
        let lost = read_value(
            store,
            Family::Meta,
            &meta::lost_dependencies(),
            values::decode_frontier,
        )?;
        Ok(lost.unwrap_or_default())
    }

    /// Stores lost changes, so that they do not block reads again while a region is unreachable.
    fn record_losses(&self, lost: &Frontier) -> Result<(), RequestError> {
        tracing::warn!(
            ?lost,
            "serving conditional writes without some earlier writes, which all regions have lost"
        );
        let mut all = self.recorded_losses()?;
        all.merge(lost);
        let mut set = WriteSet::new();
        set.put(
            Family::Meta,
            &meta::lost_dependencies(),
            &values::encode_frontier(&all),
        );
        // If the write fails or is overwritten, a later request finds the losses again.
        drop(self.database.submit(set, Durability::Synced));
        Ok(())
    }
}

fn incomplete() -> RequestError {
    RequestError::unavailable(
        "this region is recovering the writes that precede a conditional write: try again, use another \
         region, or read with Atoll-Consistency: eventual",
    )
}
