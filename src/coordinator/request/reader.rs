//! Reads from this node's replicas. Reads access the store directly, without a partition actor.

use std::sync::Arc;

use atoll_cluster::metadata::Quotas;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::state::{NodeIdentity, PartitionTable};
use atoll_core::model::ids::{Namespace, PartitionId};
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::partitions::{PartitionScope, PartitionSet, partition_of};
use atoll_core::model::records::rows::Row;
use atoll_core::model::records::{RecordId, RowId};
use atoll_core::model::request::{Query, RecordListing, RowName, Selection};
use atoll_core::model::results::{CollectionPage, PartitionDigest, QueryResult, RecordPage};
use atoll_core::model::{RequestError, limits};
use atoll_replication::partition::listing::{PartitionFilter, RecordLister};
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

    fn collection(
        &self,
        scope: PartitionScope,
        record: &RecordId,
        selection: &Selection,
    ) -> Result<CollectionPage, RequestError> {
        let reader = reading::LiveRowReader {
            store: self.database.store.as_ref(),
            partition: scope.single_partition(),
            now: self.clock.expiry_time(),
        };
        reader.collection(record, selection)
    }

    fn records(
        &self,
        listing: &RecordListing,
        filter: Option<PartitionFilter>,
    ) -> Result<RecordPage, RequestError> {
        let lister = RecordLister {
            store: self.database.store.as_ref(),
            count: self.identity.partitions,
            filter,
            now: self.clock.expiry_time(),
        };
        lister.list(listing)
    }

    /// Reads the named rows that pass `filter`, and returns `None` for the other rows.
    fn rows(
        &self,
        namespace: &Namespace,
        names: &[RowName],
        filter: Option<PartitionFilter>,
    ) -> Result<Vec<Option<Row>>, RequestError> {
        let count = self.identity.partitions;
        let is_local = |name: &RowName| {
            filter.is_none_or(|filter| {
                filter
                    .partitions
                    .contains(partition_of(namespace, &name.key, count))
            })
        };
        let local = names.iter().filter(|name| is_local(name));
        let ids: Vec<RowId> = local.map(|name| name.in_namespace(namespace)).collect();
        let rows = reading::rows(
            self.database.store.as_ref(),
            &ids,
            count,
            self.clock.expiry_time(),
        )?;
        if rows.len() < ids.len() {
            return Err(RequestError::Invalid(format!(
                "the requested records hold more than {} bytes: read fewer records per request",
                limits::LISTING_BYTES_MAX
            )));
        }
        let mut rows = rows.into_iter();
        Ok(names
            .iter()
            .map(|name| is_local(name).then(|| rows.next())?)
            .collect())
    }

    /// Runs a query against the local replicas of the partitions in `scope`. Listings omit expired
    /// records.
    fn query(&self, query: &Query, scope: PartitionScope) -> Result<QueryResult, RequestError> {
        let store = self.database.store.as_ref();
        let count = self.identity.partitions;
        let within = match scope {
            PartitionScope::Subset(part) if part != PartitionSet::all(count) => Some(PartitionFilter {
                partitions: part,
                count,
            }),
            _ => None,
        };
        Ok(match query {
            Query::Parts(record, page) => {
                let selection = Selection::Names(page.clone().into());
                self.collection(scope, record, &selection)?
                    .into_parts(record.record_type)
            }
            Query::Collection(record, selection) => {
                QueryResult::Collection(self.collection(scope, record, selection)?)
            }
            Query::Keys {
                namespace,
                record_type,
                prefix,
                page,
            } => {
                let listing = RecordListing {
                    namespace: namespace.clone(),
                    record_type: *record_type,
                    prefix: prefix.clone(),
                    range: page.clone().into(),
                    includes_rows: false,
                };
                QueryResult::Keys(self.records(&listing, within)?.into())
            }
            Query::Records(listing) => QueryResult::Records(self.records(listing, within)?),
            Query::Rows(namespace, names) => QueryResult::Rows(self.rows(namespace, names, within)?),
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
