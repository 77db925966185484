//! Read-after-create: queries other regions for an object that is missing locally (decision 0103).
//!
//! A remote result is never returned to a client. This region applies the remote changes and repeats
//! the read, so that local deletes and release barriers take effect as they do in replication.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::admission::Admission;
use crate::admission::pools::Queue;
use crate::coordinator::execution::barrier;
use crate::coordinator::executor::Executor;
use crate::coordinator::regions::RegionRoute;
use crate::coordinator::response::{QueryOutput, Response};
use crate::model::access::Principal;
use crate::model::bucket::ObjectQuery;
use crate::model::errors::RegionError;
use crate::model::ids::{Namespace, PartitionId, RegionId};
use crate::model::mutation::{self, Mutation};
use crate::model::partitioning::SYSTEM_PARTITION;
use crate::model::request::{Action, Query, Request};
use crate::model::results::QueryResult;
use crate::model::session::{Consistency, SessionToken};
use crate::telemetry::counts::NodeCounters;
use crate::topology::link::Link;
use crate::topology::peer_region::PeerRegion;
use crate::topology::peer_regions::PeerRegions;
use crate::wire::namespace::{Setting, record_of};
use crate::wire::requests::PeerRequest;

/// Maximum wait for a region that keeps sending heartbeats. Allows for several retransmissions, or
/// for detecting a failed node and querying another.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which a pending query checks whether its node has become unresponsive.
const LIVENESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Finds objects that other regions have acknowledged but have not replicated to this region yet.
pub(crate) struct RemoteLookups {
    pub(crate) executor: Arc<Executor>,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) counters: Arc<NodeCounters>,
}

/// Returns whether `read` requests an object version or a bucket that is missing from `result`.
pub(crate) fn is_miss(read: &Request, result: &QueryResult) -> bool {
    if let QueryResult::Configuration(configuration) = result {
        return configuration.bucket.is_none();
    }
    let Action::Read(Query::Objects(ObjectQuery::Version { id, .. })) = &read.action else {
        return false;
    };
    !matches!(result, QueryResult::Object(Some(view)) if id.is_some() || !view.version.is_delete_marker)
}

impl RemoteLookups {
    /// Returns whether a miss needs a lookup, for a request at `level` or at the bucket's default.
    pub(crate) fn applies(&self, bucket: &Namespace, level: Option<Consistency>) -> bool {
        if self.peers.voters().is_empty() || mutation::is_on(Mutation::SkipRemoteLookup) {
            return false;
        }
        self.executor.namespaces.read(bucket, |configuration| {
            let default = Consistency::parse(&configuration.default_consistency);
            let level = level.or(default);
            // A global level observes every write that was made at the same level.
            let is_complete = level == default && level.is_some_and(Consistency::is_global);
            configuration.read_after_create() == Some(true)
                && level != Some(Consistency::Eventual)
                && !is_complete
        })
    }

    /// Repeats a read that missed, after applying the changes of a region that has the object.
    /// Returns `None` if no responding region has a version that is still visible afterward.
    ///
    /// # Errors
    /// Fails if the object exists in another region, but does not arrive before the read's timeout.
    pub(crate) fn find<'a>(
        &'a self,
        read: &'a Request,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<Option<QueryResult>, RegionError>> {
        Box::pin(self.search(read, admission))
    }

    /// Fetches a bucket that this node is missing, if another region has it. CreateBucket does not wait
    /// for regions that are unreachable or lagging.
    pub(crate) async fn find_bucket(
        &self,
        bucket: &Namespace,
        admission: &Admission,
    ) -> Result<(), RegionError> {
        if self.peers.voters().is_empty() || !self.executor.groups.holds(SYSTEM_PARTITION) {
            return Ok(());
        }
        let read = Request {
            principal: Principal::Operator,
            ..Request::new(bucket.clone(), Action::Read(Query::Configuration(bucket.clone())))
        };
        self.find(&read, admission).await.map(drop)
    }

    async fn search(
        &self,
        read: &Request,
        admission: &Admission,
    ) -> Result<Option<QueryResult>, RegionError> {
        let deadline = Instant::now() + read.timeout;
        let permit = timeout_at(deadline, admission.acquire(Queue::ForwardedRequests)).await;
        let permit = Arc::new(permit.map_err(|_| Queue::ForwardedRequests.exhausted())?);
        self.counters.remote_lookups.increment();
        // The repeated read authorizes the client.
        let query = &Request {
            consistency: Some(Consistency::LocalQuorum),
            timeout: QUERY_TIMEOUT.min(read.timeout),
            principal: Principal::Operator,
            trace: read.trace,
            ..Request::new(read.namespace.clone(), read.action.clone())
        };
        let mut searches = FuturesUnordered::new();
        for peer in self.peers.voters() {
            let permit = Arc::clone(&permit);
            searches.push(async move {
                let output = self.query_region(peer, query).await;
                // Pulling acquires permits of its own.
                drop(permit);
                let Some(output) = output.filter(|output| !is_miss(query, &output.value)) else {
                    return Ok(None);
                };
                Box::pin(self.pull(read, peer.region(), &output.session, deadline, admission)).await
            });
        }
        drop(permit);
        let mut outcome = Ok(None);
        while let Some(searched) = searches.next().await {
            match searched {
                Ok(None) => {}
                Ok(found) => {
                    self.counters.remote_lookup_hits.increment();
                    return Ok(found);
                }
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    /// Applies the changes that `holder` reported in `session`, and repeats the read.
    async fn pull(
        &self,
        read: &Request,
        holder: RegionId,
        session: &SessionToken,
        deadline: Instant,
        admission: &Admission,
    ) -> Result<Option<QueryResult>, RegionError> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let subrequests = self.executor.subrequests(admission);
        let barriers = &self.executor.forwarder.barriers;
        let setting = record_of(&read.namespace, Setting::Home);
        let (namespace, key) = read.partition_key().unwrap_or((&setting.namespace, &setting.key));
        let target = barrier(namespace, Some(key), remaining);
        let acquired = Box::pin(barriers.acquire(subrequests, &target, holder, session, remaining)).await;
        let output = Box::pin(self.executor.execute(read, admission)).await.result?;
        if !is_miss(read, &output.value) {
            barriers.check_read(&output.value, deadline).await?;
            return Ok(Some(output.value));
        }
        acquired.map(|()| None).map_err(|_| {
            RegionError::unavailable(format!(
                "the object or bucket exists in {holder}, but has not reached this region yet: try again, \
                 or use {holder}"
            ))
        })
    }

    /// Waits briefly for all writes that the responding regions have acknowledged. Replaces the
    /// individual lookups of a request with many keys.
    pub(crate) async fn catch_up(&self, bucket: &Namespace, admission: &Admission) {
        let request = &barrier(bucket, None, QUERY_TIMEOUT);
        let Ok(permit) = timeout(QUERY_TIMEOUT, admission.acquire(Queue::ForwardedRequests)).await else {
            return;
        };
        self.counters.remote_lookups.increment();
        let mut queries = Vec::new();
        for peer in self.peers.voters() {
            queries.push(async move {
                let output = self.query_region(peer, request).await?;
                Some((peer.region(), output.session.timestamp(peer.region())))
            });
        }
        let timestamps = join_all(queries).await;
        drop(permit);
        let local = Request {
            session: timestamps.into_iter().flatten().collect(),
            ..request.clone()
        };
        if self
            .executor
            .subrequests(admission)
            .pass_barrier(local)
            .await
            .is_err()
        {
            self.counters.remote_lookup_failures.increment();
        }
    }

    /// Sends a read to the responsive nodes of a region in turn, until one of them succeeds.
    async fn query_region(&self, peer: &PeerRegion, query: &Request) -> Option<QueryOutput> {
        let count = self.executor.identity.partitions;
        let partition = query.scope(count).partitions(count).next()?;
        let deadline = Instant::now() + query.timeout;
        let route = RegionRoute::new(peer.region(), "which may have the object");
        let request = PeerRequest::Execute(Box::new(query.clone()));
        for link in candidates(peer, partition) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let is_usable = self.peers.may_respond(&link) && !remaining.is_zero();
            let Some(connection) = link.outbound().filter(|_| is_usable) else {
                continue;
            };
            let unresponsive = async {
                while self.peers.may_respond(&link) {
                    sleep(LIVENESS_POLL_INTERVAL).await;
                }
            };
            let response = tokio::select! {
                biased;
                response = route.call::<Response>(connection.as_ref(), &request, remaining) => response.ok(),
                () = unresponsive => None,
            };
            if let Some(Response {
                result: Ok(output), ..
            }) = response
            {
                return Some(output);
            }
        }
        self.counters.remote_lookup_failures.increment();
        None
    }
}

/// Returns the links to the nodes that can serve `partition`, with its leader first.
fn candidates(peer: &PeerRegion, partition: PartitionId) -> Vec<Arc<Link>> {
    let mut links = peer.links().to_vec();
    let is_single_node = links.len() == 1;
    // A region's only node leads every partition that is not waiting for a resync.
    links.retain(|link| !is_single_node || link.leads().contains(partition));
    links.sort_by_cached_key(|link| !link.leads().contains(partition));
    links
}
