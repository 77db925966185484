//! Reads from this node's replicas. Reads access the store directly, without a partition actor.

use std::sync::Arc;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{NodeIdentity, PartitionTable};
use atoll_core::format::keys::Listing;
use atoll_core::model::RequestError;
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::partitions::{PartitionScope, PartitionSet};
use atoll_core::model::records::{RecordType, RowId};
use atoll_core::model::request::Query;
use atoll_core::model::results::{PartitionDigest, QueryResult};
use atoll_replication::partition::{Searcher, conflict_log, objects, reading};
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::env::ClusterClock;
use atoll_storage::Database;
use tokio::time::timeout_at;

use crate::request::execution::Execution;

/// Executes gets and queries after their consistency requirements have been met.
pub struct Reader {
    pub identity: NodeIdentity,
    pub clock: Arc<ClusterClock>,
    pub database: Database,
    pub partitions: Arc<PartitionTable>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub quotas: Arc<Quotas>,
}

impl Reader {
    /// Reads one row. A row that was never written is returned as empty.
    pub fn get(&self, partition: PartitionId, id: &RowId) -> Result<QueryResult, RequestError> {
        let store = self.database.store.as_ref();
        let mut id = id.clone();
        id.record.namespace = self.namespaces.stored_name(&id.record.namespace);
        let now = self.clock.expiry_time();
        reading::LiveRowReader {
            store,
            partition,
            now,
        }
        .row(&id)
        .map(QueryResult::Row)
    }

    /// Runs a cheap query inline, and any other query as a scan.
    pub async fn read(
        self: &Arc<Self>,
        execution: &Execution<'_>,
        query: &Query,
    ) -> Result<QueryResult, RequestError> {
        if let Query::Namespaces(None) = query {
            execution.admission.throttle().await;
        }
        let mut query = query.clone();
        if let Some(namespace) = query.data_namespace_mut() {
            *namespace = self.namespaces.stored_name(namespace);
        }
        // These queries are cheap and need no scan permit.
        if let Query::Configuration(_)
        | Query::Namespaces(_)
        | Query::Summaries(_)
        | Query::Digests
        | Query::Barrier { .. }
        | Query::Objects(ObjectQuery::Version { .. }) = query
        {
            return self.query(&query, execution.scope);
        }
        let reading = self.scan(query, execution.scope, execution.admission.clone());
        let read = timeout_at(execution.deadline, reading).await;
        read.map_err(|_| execution.timeout_error("the read did not finish"))?
    }

    /// Runs a multi-row query on a blocking thread once a scan permit is available. The request
    /// counts as in flight until the scan ends, even if the client disconnects.
    async fn scan(
        self: &Arc<Self>,
        query: Query,
        scope: PartitionScope,
        admission: Admission,
    ) -> Result<QueryResult, RequestError> {
        let reader = Arc::clone(self);
        let permit = admission.acquire(Queue::Scans).await;
        let reading = self.database.blocking.run(move || {
            let result = reader.query(&query, scope);
            drop((admission, permit));
            result
        });
        reading
            .await
            .unwrap_or_else(|error| Err(RequestError::Internal(format!("scan failed: {error}"))))
    }

    /// Runs a query against the local replicas of the partitions in `scope`. Listings omit expired
    /// records.
    fn query(&self, query: &Query, scope: PartitionScope) -> Result<QueryResult, RequestError> {
        let store = self.database.store.as_ref();
        let count = self.identity.partitions;
        let within = match scope {
            PartitionScope::Subset(part) if part != PartitionSet::all(count) => {
                Some(reading::PartitionFilter {
                    partitions: part,
                    count,
                })
            }
            _ => None,
        };
        Ok(match query {
            Query::Parts(record, page) => {
                let partition = scope.single_partition();
                let now = self.clock.expiry_time();
                let reader = reading::LiveRowReader {
                    store,
                    partition,
                    now,
                };
                match record.record_type {
                    RecordType::Map => QueryResult::Fields(reader.fields(record, page)?),
                    _ => QueryResult::Members(reader.members(record, page)?),
                }
            }
            Query::Keys {
                namespace,
                record_type,
                prefix,
                page,
            } => {
                let listing = Listing {
                    namespace,
                    record_type: *record_type,
                    is_hidden: false,
                    prefix,
                    after: page.after.as_deref(),
                };
                let now = self.clock.expiry_time();
                QueryResult::Keys(reading::list(store, &listing, page.limit, now, count, within)?)
            }
            Query::Objects(ObjectQuery::Search(search)) => {
                let searcher = Searcher {
                    store,
                    count,
                    filter: within,
                    search,
                };
                QueryResult::Search(searcher.run(&self.partitions)?)
            }
            Query::Objects(query) => objects::read(store, count, within, query)?,
            Query::Configuration(namespace) => QueryResult::Configuration(self.namespaces.get(namespace)),
            Query::Summaries(tenant) => QueryResult::Summaries(self.namespaces.summaries(*tenant)),
            Query::Namespaces(only) => {
                let mut found = self.quotas.current_usage(scope, count, only.as_ref());
                if only.is_none() {
                    for namespace in self.namespaces.configured() {
                        found.entry(namespace).or_default();
                    }
                }
                QueryResult::Namespaces(found)
            }
            Query::Conflicts {
                namespace,
                from,
                is_newest_first,
                limit,
            } => {
                let is_wanted = |found: &Namespace| {
                    namespace.as_ref().is_none_or(|namespace| namespace.covers(found))
                        && !self.namespaces.is_dropped(found)
                };
                let found = conflict_log::read(store, is_wanted, from, *is_newest_first, *limit, within)?;
                QueryResult::Conflicts {
                    entries: found.entries,
                    is_truncated: found.is_truncated,
                }
            }
            Query::Barrier { .. } => QueryResult::Barrier,
            Query::Digests => {
                let digest = |partition| {
                    self.partitions.read(partition, |view| PartitionDigest {
                        partition,
                        root: view.digest_root,
                        vector: view.vector.clone(),
                        lineage: view.lineage.clone(),
                    })
                };
                QueryResult::Digests(scope.partitions(count).map(digest).collect())
            }
        })
    }
}
