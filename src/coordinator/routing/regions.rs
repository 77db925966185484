//! The cluster's regions, and requests to other regions.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::rpc::{CallError, EncodedRpc, broadcast, query};
use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_core::format::agreement;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::RegionListError;
use atoll_core::model::ids::{Key, Namespace, RegionId};
use atoll_core::model::namespaces::Decider;
use atoll_core::model::objects::object;
use atoll_core::model::partitions::partition_of;
use atoll_core::model::request::Request;
use atoll_core::model::security::policy::AccessRequest;
use atoll_core::model::security::{Principal, Resource};
use atoll_runtime::admission::Queue;
use atoll_runtime::env::Connection;
use tokio::time::Instant;

use crate::request::execution::{Subrequests, barrier, verified_barrier};
use crate::request::response::{Response, no_response_error, peer_request};

/// A destination region, with context for error messages.
#[derive(Debug)]
pub struct RegionRoute {
    pub region: RegionId,
    /// Description of the region's role, which follows its name in error messages.
    description: String,
    /// Advice for the client if the region is unreachable.
    advice: &'static str,
}

impl RegionRoute {
    /// Creates a route to `region`. `description` describes the region's role in error messages.
    pub fn new(region: RegionId, description: impl Into<String>) -> Self {
        Self {
            region,
            description: description.into(),
            advice: "try again, or use another region",
        }
    }

    /// Replaces the advice given when the region is unreachable.
    pub fn with_advice(self, advice: &'static str) -> Self {
        Self { advice, ..self }
    }

    fn unreachable(&self) -> RequestError {
        let Self {
            region,
            description,
            advice,
        } = self;
        RequestError::unavailable(format!(
            "{region}, {description}, cannot be reached from here: nothing was changed; {advice}"
        ))
    }

    /// Sends a request to one node of the region and waits up to `timeout` for the response.
    pub async fn call<T>(
        &self,
        connection: &dyn Connection,
        rpc: EncodedRpc<T>,
        timeout: Duration,
    ) -> Result<T, RequestError> {
        let is_change = rpc.is_change();
        let error = match query::call(connection, rpc, timeout).await {
            Ok(response) => return Ok(response),
            Err(error) => CallError::from(error),
        };
        let outcome_unknown = is_change && error.may_have_run;
        let outcome = if outcome_unknown {
            "the write may have been applied there; read the data to check"
        } else {
            "try again, or use another region"
        };
        let Self {
            region, description, ..
        } = self;
        let reason = format!("{region}, {description}, did not respond ({error}): {outcome}");
        Err(no_response_error(reason, error.is_timeout, outcome_unknown))
    }
}

impl From<Decider> for RegionRoute {
    fn from(decider: Decider) -> Self {
        Self::new(decider.region(), decider.to_string()).with_advice(decider.advice())
    }
}

/// Lists the cluster's regions and sends requests to them.
pub struct ClusterRegions {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
}

impl ClusterRegions {
    /// Returns the regions that count in global quorums, with the local region last.
    pub fn all(&self) -> Vec<RegionId> {
        let epoch = self.peers.current();
        let local = epoch.is_local_voter().then_some(self.identity.region);
        epoch
            .voters()
            .iter()
            .map(|peer| peer.region())
            .chain(local)
            .collect()
    }

    /// Returns whether `region` counts in global quorums.
    pub fn contains(&self, region: &RegionId) -> bool {
        self.peers.list().is_voter(region)
    }

    /// Rejects client requests until this region has been added and promoted.
    pub(crate) fn check_has_joined(&self, request: &Request) -> Result<(), RequestError> {
        match self.peers.current().join_status(self.identity.region) {
            Some(status) if is_client_request(request) => Err(RequestError::unavailable(format!(
                "{status}; nothing was changed, so use another region"
            ))),
            _ => Ok(()),
        }
    }

    /// Rejects writes while this region is being decommissioned, and all client requests once it is
    /// fenced. Writes that other regions forward are served until the region is sealed, so that a
    /// decommission affects only this region's own clients.
    pub(crate) fn check_has_not_left(&self, request: &Request) -> Result<(), RequestError> {
        let list = self.peers.list();
        let local = self.identity.region;
        let Some(status) = list.departure_status(&local) else {
            return Ok(());
        };
        let reason = || format!("{status}; nothing was changed, so use another region");
        let is_vote = request
            .partition_key()
            .is_some_and(|(namespace, key)| agreement::is_vote(namespace, key));
        match request.origin.region {
            Some(_) if is_vote && list.is_voter(&local) => Ok(()),
            Some(_) if request.is_read() || !list.is_sealed(&local) => Ok(()),
            None if request.is_read() && !list.is_fenced(&local) => Ok(()),
            // The forwarding region retries until the successor has taken over.
            Some(origin) if origin != local => Err(RequestError::NotHome(reason())),
            _ => Err(RequestError::unavailable(reason())),
        }
    }

    /// Returns the route for a client's request to reclaim rights, unless this region executes it.
    pub(crate) fn reclaim_route(&self, request: &Request) -> Result<Option<RegionRoute>, RequestError> {
        let Some(region) = request.reclaimed_region().filter(|_| request.origin.is_client()) else {
            return Ok(None);
        };
        let list = self.peers.list();
        list.state(&region).ok_or(RegionListError::Unknown(region))?;
        let heir = Some(list.heir(region)).filter(|heir| *heir != self.identity.region);
        Ok(heir.map(|heir| {
            RegionRoute::new(heir, "which must take over the rights").with_advice("start or evict it")
        }))
    }

    /// Returns the region that owns a multipart upload's records. If the region that created the
    /// upload has left the cluster, its successor is the owner.
    pub fn upload_region(&self, id: &str) -> Option<RegionId> {
        let owner = self.peers.list().heir(object::upload_region(id)?);
        self.contains(&owner).then_some(owner)
    }

    /// Returns the owner of a new multipart upload, or `None` if this region is a primary and
    /// therefore owns the upload.
    pub fn new_upload_region(&self, bucket: &Namespace, key: &Key) -> Option<RegionId> {
        self.peers.secondary()?;
        let local = self.identity.region;
        if !self.peers.forwards_writes() {
            return Some(local);
        }
        let partition = partition_of(bucket, key, self.identity.partitions);
        let available = self.peers.available_primary(local, partition);
        Some(available.unwrap_or_else(|| self.peers.primary_of(local)))
    }

    /// Sends a request over the best connection to another region and waits up to `timeout` for the
    /// response.
    pub async fn call_region<T>(
        &self,
        route: &RegionRoute,
        rpc: EncodedRpc<T>,
        timeout: Duration,
    ) -> Result<T, RequestError> {
        let connections = self.peers.connections(&route.region);
        let best = connections.first().ok_or_else(|| route.unreachable())?;
        route.call(best.as_ref(), rpc, timeout).await
    }

    /// Executes a request in another region within `timeout`.
    ///
    /// If a node is shutting down, removed or unreachable, the request is retried on the region's
    /// next node. A write that may already have been applied is never retried.
    pub async fn execute_in(
        &self,
        route: &RegionRoute,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RequestError> {
        let started_at = Instant::now();
        let mut last_error = None;
        for connection in self.peers.connections(&route.region) {
            let waited = started_at.elapsed();
            let call = peer_request(request.after(waited), self.peers.levels.active());
            match route
                .call(connection.as_ref(), call, timeout.saturating_sub(waited))
                .await
            {
                // A serving node returns `NotLeader` only after the timeout, and then the error is
                // final.
                Ok(Response {
                    result: Err(RequestError::NotLeader { .. }),
                    ..
                }) if started_at.elapsed() < request.timeout => {}
                Err(
                    error @ RequestError::Unavailable {
                        outcome_unknown: false,
                        ..
                    },
                ) => last_error = Some(error),
                result => return result,
            }
        }
        Err(last_error.unwrap_or_else(|| route.unreachable()))
    }

    /// Waits until this region has applied every write that any region acknowledged before the
    /// call, so that a following `local_quorum` read sees those writes.
    ///
    /// # Errors
    /// Fails if a region is unreachable, does not respond within `timeout`, or has not ruled out a
    /// rollback since its restart.
    pub async fn catch_up_with_all_regions(
        &self,
        namespace: &Namespace,
        timeout: Duration,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        Box::pin(self.catch_up_in(self.identity.region, namespace, timeout, subrequests)).await
    }

    /// Like [`Self::catch_up_with_all_regions`], but waits until `target` has applied the writes.
    pub async fn catch_up_in(
        &self,
        target: RegionId,
        namespace: &Namespace,
        timeout: Duration,
        subrequests: Subrequests<'_>,
    ) -> Result<(), RequestError> {
        let request = verified_barrier(namespace, timeout);
        let catching_up = async {
            let request = &request;
            let permit = subrequests.admission.acquire(Queue::ForwardedRequests).await;
            let regions = self.peers.voters().iter().map(|peer| peer.region());
            let querying = broadcast(regions, |region| async move {
                let route = RegionRoute::new(region, "which may have changes that affect this request");
                let route =
                    route.with_advice("this operation needs every region; try again when all are reachable");
                let response = self.execute_in(&route, request, timeout).await?;
                Ok::<_, RequestError>(response.result?.session.timestamp(region))
            });
            let mut wait = Request {
                session: querying.try_all().await?.into_iter().collect(),
                ..barrier(namespace, None, timeout)
            };
            drop(permit);
            let acknowledged = subrequests.pass_barrier(request.clone()).await?;
            if target == self.identity.region {
                return subrequests.pass_barrier(wait).await.map(drop);
            }
            wait.session.merge(&acknowledged);
            let route = RegionRoute::new(target, "which needs the writes of all regions");
            self.execute_in(&route, &wait, timeout).await?.result.map(drop)
        };
        let timed_out = |_| {
            RequestError::unavailable(
                "the latest writes of the other regions did not arrive in time and nothing was changed: try again",
            )
        };
        tokio::time::timeout(timeout, catching_up)
            .await
            .map_err(timed_out)?
    }
}

/// Returns whether this is a client request for records or namespaces. Only such requests may be
/// forwarded between regions. Operators connect to a region directly, and each region reads and
/// writes system records itself.
pub(crate) fn is_client_request(request: &Request) -> bool {
    let is_client_resource = |access: AccessRequest<'_>| match access.resource {
        Resource::Namespace(namespace) => !namespace.is_system(),
        Resource::Tenant => true,
        Resource::Cluster => false,
    };
    request.required_permissions().all(is_client_resource) && request.principal != Principal::Store
}
