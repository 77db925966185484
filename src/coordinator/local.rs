//! A node's interface to its region. Reads go directly to the local store, and writes go through
//! the partition actors.

use std::sync::Arc;
use std::time::Duration;

use crate::admission::pools::{Budget, Queue};
use crate::admission::{Admission, NotAdmitted};
use crate::catalog::key_usage::KeyUsage;
use crate::context::NodeContext;
use crate::context::failures::restart_on_panic;
use crate::coordinator::configuration::{Configuration, ConfigurationView};
use crate::health::status::{HealthView, StatusView};
use crate::model::errors::{RegionError, Shedding};
use crate::model::ids::{Namespace, RegionId};
use crate::model::namespace::NamespaceConfiguration;
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::record::RecordType;
use crate::model::repair::ScrubProgress;
use crate::model::request::Query;
use crate::model::results::QueryResult;
use crate::partition::{PartitionHandle, objects, reading};
use crate::ports::clock::Clock as _;
use crate::ports::link::CredentialsFn;
use crate::region::MultiRaft;
use crate::replication::shipper::ShipperHandle;
use crate::wire::keys::names::Listing;
use crate::wire::session::TokenCodec;

/// Callback that renders the node's metrics. A callback is needed because the metrics registry
/// belongs to the `node` layer.
pub type RenderMetrics = Box<dyn Fn(&NodeContext) -> String + Send + Sync>;

/// The components of a [`LocalRegion`].
pub struct LocalParts {
    pub context: Arc<NodeContext>,
    /// Partition handles, indexed by partition ID.
    pub partitions: Arc<[PartitionHandle]>,
    pub shippers: Arc<[ShipperHandle]>,
    /// The partitions' Raft groups. `None` in a single-node region.
    pub groups: Option<Arc<MultiRaft>>,
    /// Returns this node's certificate and trusted CAs.
    pub credentials: CredentialsFn,
    /// Default staleness bound for reads. Zero means unbounded.
    pub max_staleness: Duration,
    pub render_metrics: RenderMetrics,
    /// The running configuration.
    pub configuration: Arc<dyn Configuration>,
}

/// A node's entry point for client and operator requests to its region.
pub struct LocalRegion {
    pub(super) parts: LocalParts,
    pub(super) tokens: TokenCodec,
}

impl std::fmt::Debug for LocalRegion {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LocalRegion({})", self.parts.context.identity.node)
    }
}

impl LocalRegion {
    #[must_use]
    pub fn new(parts: LocalParts) -> Self {
        let context = &parts.context;
        let regions = context.peers.iter().map(|peer| peer.region());
        let regions = regions.chain([context.identity.region]);
        Self {
            tokens: TokenCodec::new(context.identity.cluster, regions),
            parts,
        }
    }

    /// Returns the node's shared state.
    pub fn context(&self) -> &NodeContext {
        &self.parts.context
    }

    /// Runs the coordinator's background loops: handover recovery, access key repair, usage refresh
    /// and audit head publishing. Never returns.
    pub async fn run_background_tasks(self: Arc<Self>) {
        tokio::join!(
            restart_on_panic("finishing home region handovers", || Box::pin(
                self.run_handover_recovery()
            )),
            restart_on_panic("repairing access keys", || Box::pin(self.run_access_key_repair())),
            restart_on_panic("refreshing namespace usage", || Box::pin(
                self.run_usage_refresh()
            )),
            restart_on_panic("publishing the audit log head", || Box::pin(
                self.run_audit_head_publisher()
            ))
        );
    }

    /// Stops admitting new requests. In-flight requests run to completion.
    pub fn stop_admitting(&self) {
        self.parts.context.admissions.stop();
    }

    /// Returns the number of admitted requests that have not finished.
    #[must_use]
    pub fn requests_in_flight(&self) -> usize {
        self.parts.context.admissions.in_flight()
    }

    fn check_peer(&self, peer: &RegionId) -> Result<(), RegionError> {
        let context = &self.parts.context;
        if context.peers.region(peer).is_some() {
            return Ok(());
        }
        let peers = context.peers.iter().map(|peer| peer.region().to_string());
        let peers: Vec<String> = peers.collect();
        Err(RegionError::NotFound(format!(
            "there is no link to {peer}; this region's peers are {}",
            peers.join(", ")
        )))
    }

    /// Pauses or resumes replication with a region in both directions. The setting survives
    /// restarts.
    pub async fn set_paused(&self, peer: &RegionId, is_paused: bool) -> Result<(), RegionError> {
        let context = &self.parts.context;
        self.check_peer(peer)?;
        let written = context.pauses.decide(*peer, is_paused);
        let unavailable = |reason: String| RegionError::Unavailable {
            reason,
            outcome_unknown: true,
        };
        written
            .await
            .map_err(|_| unavailable("the node is shutting down".to_owned()))?
            .map_err(|error| unavailable(error.to_string()))?;
        Ok(())
    }

    /// Returns the local region's ID.
    pub fn region(&self) -> RegionId {
        self.parts.context.identity.region
    }

    /// Admits a request whose buffered body is `body_bytes` long. If `usage` is given, the request
    /// also counts against that client's resource limits.
    pub fn admit(&self, body_bytes: usize, usage: Option<&Arc<KeyUsage>>) -> Result<Admission, RegionError> {
        let context = &self.parts.context;
        let (share, expelled) = (usage.and_then(|usage| usage.share()), context.groups.expelled());
        let admitted = context.admissions.admit_to_share(share, body_bytes, expelled);
        if admitted.is_err()
            && let Some(usage) = usage
            && share.is_some_and(|share| share.is_exhausted(Budget::Requests))
        {
            usage.log_rejection(NotAdmitted::Key, context.clock.tick());
        }
        admitted
    }

    /// Returns `Some` if a low-priority request must be shed to free capacity for other requests,
    /// and counts the rejection.
    pub fn shed_low_priority(&self) -> Option<Shedding> {
        self.parts.context.health.shed_low_priority()
    }

    /// Runs a multi-row [`read`] on a blocking thread once a scan permit is available. The request
    /// counts as in flight until the scan ends, even if the client disconnects.
    pub(super) async fn scan(
        &self,
        query: Query,
        scope: PartitionScope,
        admission: Admission,
    ) -> Result<QueryResult, RegionError> {
        let context = Arc::clone(&self.parts.context);
        let permit = admission.acquire(Queue::Scans).await;
        let reading = self.parts.context.database.blocking.run(move || {
            let result = read(&context, &query, scope);
            drop((admission, permit));
            result
        });
        reading
            .await
            .unwrap_or_else(|error| Err(RegionError::Internal(format!("scan failed: {error}"))))
    }

    /// Returns a namespace's configuration, or the defaults if it was never configured.
    pub fn namespace(&self, namespace: &Namespace) -> NamespaceConfiguration {
        self.parts.context.namespaces.get(namespace)
    }

    /// Returns the status of this node and its links.
    pub fn status(&self) -> StatusView {
        self.parts.context.status.status((self.parts.credentials)())
    }

    /// Returns this node's scrub progress.
    pub fn scrub(&self) -> ScrubProgress {
        self.parts.context.scrub.progress().clone()
    }

    /// Starts a scrub immediately. If `trusted` names a region, differences between regions are
    /// resolved in favor of that region's rows.
    pub fn start_scrub(&self, trusted: Option<RegionId>) -> Result<ScrubProgress, RegionError> {
        let context = &self.parts.context;
        if let Some(trusted) = trusted.filter(|trusted| *trusted != context.identity.region) {
            self.check_peer(&trusted)?;
            let is_up = context
                .peers
                .region(&trusted)
                .is_some_and(|peer| peer.links().iter().any(|link| link.outbound().is_some()));
            if !is_up {
                let reason = format!("the link to {trusted} is down, so its rows cannot be fetched");
                return Err(RegionError::unavailable(reason));
            }
        }
        context.scrub.request(trusted);
        Ok(self.scrub())
    }

    /// Returns this node's running configuration.
    pub fn configuration(&self) -> ConfigurationView {
        self.parts.configuration.view()
    }

    /// Reloads this node's configuration. See [`Configuration::reload`].
    pub fn reload_configuration(&self) -> Result<ConfigurationView, RegionError> {
        let members = match &self.parts.groups {
            Some(groups) => groups.region_nodes(),
            None => vec![self.parts.context.identity.node],
        };
        let members: Vec<String> = members.iter().map(ToString::to_string).collect();
        self.parts.configuration.reload(&members)
    }

    /// Reports whether this node is serving and whether the region should receive traffic.
    pub fn health(&self) -> HealthView {
        self.parts.context.status.health()
    }

    /// Renders the metrics in Prometheus text format.
    pub fn metrics(&self) -> String {
        (self.parts.render_metrics)(&self.parts.context)
    }
}

/// Runs a query against the local replicas of the partitions in `scope`. Listings omit expired
/// records.
#[expect(clippy::too_many_lines, reason = "one short match arm per query type")]
pub(super) fn read(
    context: &NodeContext,
    query: &Query,
    scope: PartitionScope,
) -> Result<QueryResult, RegionError> {
    let (store, count) = (context.database.store.as_ref(), context.identity.partitions);
    let within = match scope {
        PartitionScope::Subset(part) if part != PartitionSet::all(count) => Some(reading::PartitionFilter {
            partitions: part,
            count,
        }),
        _ => None,
    };
    Ok(match query {
        Query::Parts(record, page) => {
            let partition = scope.single_partition();
            let reader = reading::Reader { store, partition };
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
            let now = context.clock.now();
            QueryResult::Keys(reading::list(store, &listing, page.limit, now, within)?)
        }
        Query::Objects(query) => objects::read(store, count, within, query)?,
        Query::Configuration(namespace) => QueryResult::Configuration(context.namespaces.get(namespace)),
        Query::Namespaces(only) => {
            let mut found = match (scope, only) {
                (PartitionScope::All, None) => context.quotas.usage.local_totals(),
                _ => context
                    .quotas
                    .usage
                    .sum_over(scope.partitions(count), only.as_ref()),
            };
            if only.is_none() {
                for namespace in context.namespaces.configured() {
                    found.entry(namespace).or_default();
                }
            }
            QueryResult::Namespaces(found)
        }
        Query::Conflicts {
            namespace,
            from,
            limit,
        } => {
            let is_wanted =
                |found: &Namespace| namespace.as_ref().is_none_or(|namespace| namespace.covers(found));
            let found = reading::conflict_log(store, is_wanted, from, *limit, within)?;
            QueryResult::Conflicts {
                entries: found.entries,
                is_truncated: found.is_truncated,
            }
        }
        Query::Barrier { .. } => QueryResult::Barrier,
        Query::Digests => {
            let digest = |partition| {
                let partitions = &context.partitions;
                let (root, vector) =
                    partitions.read(partition, |view| (view.digest_root, view.vector.clone()));
                (partition, root, vector)
            };
            QueryResult::Digests(scope.partitions(count).map(digest).collect())
        }
    })
}
