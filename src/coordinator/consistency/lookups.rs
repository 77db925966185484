//! Read-after-create: queries other regions for an object that is missing locally (decision 0103).
//!
//! A remote result is never returned to a client. This region applies the remote changes and repeats
//! the read, so that local deletes and release barriers take effect as they do in replication.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{Rpc, broadcast};
use atoll_cluster::state::PeerRegions;
use atoll_cluster::state::link::Link;
use atoll_cluster::state::peer_region::PeerRegion;
use atoll_core::format::namespace::{Setting, record_of};
use atoll_core::inject_bug;
use atoll_core::model::RequestError;
use atoll_core::model::causality::{Consistency, SessionToken};
use atoll_core::model::ids::{Namespace, PartitionId, RegionId};
use atoll_core::model::objects::bucket::ObjectQuery;
use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::request::{Action, Query, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::security::Principal;
use atoll_runtime::admission::{Admission, Queue};
use atoll_runtime::telemetry::NodeCounters;
use atoll_runtime::wait::{RetryPolicy, wait_until};
use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout, timeout_at};

use crate::request::Executor;
use crate::request::execution::barrier;
use crate::request::response::{ExecuteRequest, QueryOutput};
use crate::routing::RegionRoute;

/// Maximum wait for a region that is not known to be down. Allows for a reconnection or an election.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Finds objects that other regions have acknowledged but have not replicated to this region yet.
pub struct RemoteLookups {
    pub executor: Arc<Executor>,
    pub peers: Arc<PeerRegions>,
    pub counters: Arc<NodeCounters>,
}

/// Returns whether `read` requests an object version or a bucket that is missing from `result`.
pub fn is_miss(read: &Request, result: &QueryResult) -> bool {
    if let QueryResult::Configuration(configuration) = result {
        return configuration.bucket.is_none();
    }
    let Action::Read(Query::Objects(ObjectQuery::Version { id, .. })) = &read.action else {
        return false;
    };
    !matches!(result, QueryResult::Object(Some(view)) if id.is_some() || !view.version.is_delete_marker)
}

/// Returns whether `request` only checks for the presence of an object, on behalf of a lookup.
pub(crate) fn is_lookup(request: &Request) -> bool {
    request.principal == Principal::Operator
        && request.context.is_none()
        && matches!(
            request.action,
            Action::Read(Query::Objects(ObjectQuery::Version { .. }))
        )
}

impl RemoteLookups {
    /// Returns whether a miss needs a lookup, for a request at `level` or at the bucket's default.
    pub fn applies(&self, bucket: &Namespace, level: Option<Consistency>) -> bool {
        inject_bug!(SkipRemoteLookup, return false);
        if self.peers.voters().is_empty() {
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
    /// Returns `None` if no region has a version that is still visible afterward. Skips `except`, and
    /// the regions that are known to be down.
    ///
    /// # Errors
    /// Fails if any other region does not respond, or if the object does not arrive in time.
    pub fn find<'a>(
        &'a self,
        read: &'a Request,
        except: Option<RegionId>,
        admission: &'a Admission,
    ) -> BoxFuture<'a, Result<Option<QueryResult>, RequestError>> {
        Box::pin(self.search(read, except, admission))
    }

    /// Fetches a bucket that this node is missing, if another region has it. CreateBucket does not wait
    /// for regions that are unreachable or lagging.
    pub async fn find_bucket(&self, bucket: &Namespace, admission: &Admission) -> Result<(), RequestError> {
        let is_in_other_engine = self.executor.scope.check_read(bucket).is_err();
        if is_in_other_engine
            || self.peers.voters().is_empty()
            || !self.executor.groups.holds(SYSTEM_PARTITION)
        {
            return Ok(());
        }
        let read = Request {
            principal: Principal::Operator,
            ..Request::new(bucket.clone(), Action::Read(Query::Configuration(bucket.clone())))
        };
        self.find(&read, None, admission).await.map(drop)
    }

    async fn search(
        &self,
        read: &Request,
        except: Option<RegionId>,
        admission: &Admission,
    ) -> Result<Option<QueryResult>, RequestError> {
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
        let voters = self
            .peers
            .voters()
            .iter()
            .filter(|peer| except != Some(peer.region()));
        let mut searches = broadcast(voters, |peer| {
            let permit = Arc::clone(&permit);
            async move {
                let output = query_region(&self.executor, peer, query).await;
                if !matches!(output, Ok(Some(_))) {
                    self.counters.remote_lookup_failures.increment();
                }
                // Pulling acquires permits of its own.
                drop(permit);
                let Some(output) = output?.filter(|output| !is_miss(query, &output.value)) else {
                    return Ok::<_, RequestError>(None);
                };
                Box::pin(self.pull(read, peer.region(), &output.session, deadline, admission)).await
            }
        });
        drop(permit);
        let mut outcome = Ok(None);
        while let Some((_, searched)) = searches.next().await {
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
    ) -> Result<Option<QueryResult>, RequestError> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let subrequests = self.executor.subrequests(admission);
        let barriers = &self.executor.barriers;
        let setting = record_of(&read.namespace, Setting::Home);
        let (namespace, key) = read.partition_key().unwrap_or((&setting.namespace, &setting.key));
        let target = barrier(namespace, Some(key), remaining);
        let acquired = Box::pin(barriers.acquire(subrequests, &target, holder, session, remaining)).await;
        let output = Box::pin(self.executor.execute(read, admission)).await.result?;
        if !is_miss(read, &output.value) {
            return Ok(Some(output.value));
        }
        acquired.map(|()| None).map_err(|_| {
            RequestError::unavailable(format!(
                "the object or bucket exists in {holder}, but has not reached this region yet: try again, \
                 or use {holder}"
            ))
        })
    }

    /// Replaces the individual lookups of a request with many keys by one [`catch_up`].
    pub async fn find_all(&self, bucket: &Namespace, admission: &Admission) {
        self.counters.remote_lookups.increment();
        let request = barrier(bucket, None, QUERY_TIMEOUT);
        for _ in catch_up(&self.executor, &request, admission).await {
            self.counters.remote_lookup_failures.increment();
        }
    }
}

/// Waits for the writes that the other regions have acknowledged in the partitions of `request`, which
/// is a [`barrier`]. Returns the regions whose writes may still be missing after its timeout.
pub(crate) async fn catch_up(executor: &Executor, request: &Request, admission: &Admission) -> Vec<RegionId> {
    let waits = broadcast(executor.peers.voters(), |peer| async move {
        let catching_up = Box::pin(catch_up_with(executor, peer, request, admission));
        let has_caught_up = timeout(request.timeout, catching_up).await.unwrap_or(false);
        (!has_caught_up).then_some(peer.region())
    });
    waits.responses().await.into_iter().flatten().collect()
}

async fn catch_up_with(
    executor: &Executor,
    peer: &PeerRegion,
    request: &Request,
    admission: &Admission,
) -> bool {
    let permit = admission.acquire(Queue::RegionQueries).await;
    let Ok(Some(output)) = query_region(executor, peer, request).await else {
        return false;
    };
    drop(permit);
    let region = peer.region();
    let mut session = SessionToken::default();
    session.observe(region, output.session.timestamp(region));
    let subrequests = executor.subrequests(admission);
    let barriers = &executor.barriers;
    let acquiring = barriers.acquire(subrequests, request, region, &session, request.timeout);
    acquiring.await.is_ok()
}

/// Sends a read to the nodes of a region until one of them succeeds. Returns `None` if the region is
/// known to be down, or reports a permanent failure.
///
/// # Errors
/// Fails if neither is the case at the read's timeout.
async fn query_region(
    executor: &Executor,
    peer: &PeerRegion,
    query: &Request,
) -> Result<Option<QueryOutput>, RequestError> {
    let peers = &executor.peers;
    let count = executor.identity.partitions;
    let partition = query
        .scope(count)
        .partitions(count)
        .next()
        .unwrap_or(SYSTEM_PARTITION);
    let deadline = Instant::now() + query.timeout;
    let route = RegionRoute::new(peer.region(), "which may have the object");
    let request = ExecuteRequest(Box::new(query.clone())).encode();
    let liveness = || peers.subscribe_to_peer(peer);
    let is_down = || !peers.may_serve(peer, partition);
    let mut retrier = RetryPolicy::ADMIN.start();
    while !is_down() {
        if Instant::now() >= deadline {
            return Err(RequestError::unavailable(format!(
                "{} may have the object or bucket, but did not respond in time: try again, or send \
                 Atoll-Consistency: eventual to ignore new objects in other regions",
                peer.region()
            )));
        }
        let mut has_failed = false;
        for link in candidates(peer, partition) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let is_usable = peers.may_respond(&link) && !remaining.is_zero();
            let Some(connection) = link.outbound().filter(|_| is_usable) else {
                continue;
            };
            let unresponsive = wait_until(liveness, || !peers.may_respond(&link) || is_down());
            let response = tokio::select! {
                biased;
                response = route.call(connection.as_ref(), request.clone(), remaining) => response.ok(),
                () = unresponsive => None,
            };
            match response.map(|response| response.result) {
                Some(Ok(output)) => return Ok(Some(output)),
                Some(Err(error)) => has_failed |= !is_temporary(&error),
                None => {}
            }
        }
        if has_failed {
            break;
        }
        retrier.pause_or(wait_until(liveness, is_down)).await;
    }
    Ok(None)
}

fn is_temporary(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Unavailable { .. }
            | RequestError::TimedOut { .. }
            | RequestError::Overloaded(_)
            | RequestError::NotLeader { .. }
            | RequestError::NotHeld(_)
    )
}

/// Returns the links to the nodes of a region, with the leader of `partition` first.
fn candidates(peer: &PeerRegion, partition: PartitionId) -> Vec<Arc<Link>> {
    let mut links = peer.links().to_vec();
    links.sort_by_cached_key(|link| !link.leads().contains(partition));
    links
}
