//! Serves a read from another replica when the local replica is unreadable, stopped or lagging.
//!
//! Other nodes of the region are tried first, and enforce the consistency level themselves. If none
//! of them can serve the read, the data comes from another region (decision 0056).

use std::sync::Arc;

use atoll_cluster::state::{GroupTable, NodeIdentity, PeerRegions};
use atoll_core::model::RequestError;
use atoll_core::model::causality::Consistency;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::Request;
use atoll_replication::multiraft::{CallKind, FailedAttempts};
use atoll_runtime::admission::Queue;
use atoll_runtime::telemetry::NodeCounters;
use futures_util::future::BoxFuture;
use tokio::time::timeout_at;

use crate::consistency::Sessions;
use crate::consistency::guarantees::{Guarantees, RoutingDecision};
use crate::request::Replicas;
use crate::request::execution::Execution;
use crate::request::response::Response;
use crate::routing::gather::Gatherer;
use crate::routing::node_forwarder::NodeForwarder;
use crate::routing::regions::{ClusterRegions, RegionRoute, is_client_request};

/// Retries reads on other nodes and in other regions.
pub(crate) struct Failover {
    pub(crate) identity: NodeIdentity,
    pub(crate) peers: Arc<PeerRegions>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) counters: Arc<NodeCounters>,
    pub(crate) regions: Arc<ClusterRegions>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) guarantees: Arc<Guarantees>,
    pub(crate) node_forwarder: Arc<NodeForwarder>,
    pub(crate) gatherer: Arc<Gatherer>,
}

impl Failover {
    /// Returns whether a read should try other nodes first because a local replica has stopped. A
    /// stopped replica keeps falling behind, so even `eventual` reads use it only as a last resort.
    pub(crate) fn prefers_other_nodes(&self, execution: &Execution<'_>) -> bool {
        !self.groups.is_single_node()
            && execution.request.is_read()
            && execution.request.accesses_records()
            && execution.request.origin.node.is_none()
            && !self.replicas.stopped_replicas(execution.scope).is_empty()
            && !self.guarantees.home_claims.has_remote_home(execution)
    }

    /// Returns whether `response` is a failed read that this node should retry on other replicas.
    /// If another node of the region forwarded the read, that node is responsible for retrying.
    pub(crate) fn needs_failover(&self, execution: &Execution<'_>, response: &Response) -> bool {
        is_replica_failure(response)
            && execution.request.is_read()
            && execution.request.origin.node.is_none()
            && response.region == self.identity.region
            // A retry after the deadline would only replace the cause with a timeout.
            && !execution.remaining().is_zero()
    }

    /// Retries a read on other replicas. Returns the original response, `failed`, if no replica can
    /// serve the read.
    pub(crate) fn fail_over<'a>(
        &'a self,
        execution: &'a Execution<'a>,
        failed: Response,
    ) -> BoxFuture<'a, Response> {
        Box::pin(async move {
            let mut served = self.read_from_other_nodes(execution).await;
            if served.is_none() && matches!(failed.result, Err(RequestError::Unreadable(_))) {
                served = self
                    .read_from_other_regions(execution)
                    .await
                    .inspect(|_| self.count_failover());
            }
            let Some(response) = served else {
                return failed;
            };
            if let Err(RequestError::Unreadable(error)) = &failed.result {
                tracing::error!(error, "a replica could not be read, so another replica was used");
            }
            response
        })
    }

    /// Forwards a read to other nodes of the region. Returns `None` if none of them can serve the
    /// read.
    pub(crate) fn read_from_other_nodes<'a>(
        &'a self,
        execution: &'a Execution<'a>,
    ) -> BoxFuture<'a, Option<Response>> {
        Box::pin(async move {
            self.query_nodes(execution)
                .await
                .inspect(|_| self.count_failover())
        })
    }

    fn count_failover(&self) {
        self.counters.read_failovers.increment();
    }

    async fn query_nodes(&self, execution: &Execution<'_>) -> Option<Response> {
        let raft = self.node_forwarder.raft(execution.scope).ok()?;
        let PartitionScope::Partition(partition) = execution.scope else {
            let gathered = self.gatherer.gather(execution).await.ok();
            return gathered.filter(|response| !is_replica_failure(response));
        };
        let _permit = execution.acquire(Queue::ForwardedRequests, 1).await.ok()?;
        let mut tried = FailedAttempts::new();
        while !execution.remaining().is_zero() {
            let node = *raft.router.remaining_candidates(partition, &tried).first()?;
            let response = self
                .node_forwarder
                .forward_to_node(execution, raft, node, CallKind::AnyReplica, None)
                .await
                .ok();
            let is_usable = |response: &Response| {
                !is_replica_failure(response)
                    && !matches!(response.result, Err(RequestError::NotLeader { .. }))
            };
            if let Some(response) = response.filter(is_usable) {
                return Some(response);
            }
            tried.insert((node, partition));
        }
        None
    }

    async fn read_from_other_regions(&self, execution: &Execution<'_>) -> Option<Response> {
        let request = execution.request;
        // Multipart uploads belong to one region, and requests cross between regions only once.
        let is_pinned = request.region.is_some() || request.origin.region.is_some();
        if is_pinned || !request.accesses_records() || !is_client_request(request) {
            return None;
        }
        let mut remote = Request {
            consistency: Some(Consistency::Eventual),
            may_serve_remotely: false,
            ..execution.forwarded_request()
        };
        if execution.level == Some(Consistency::Eventual) {
            return self.query_regions(execution, remote).await;
        }
        // The other region must have all of this region's changes when the read starts, and this
        // region must have everything in the result before it responds. The result is then no older
        // than an earlier local read, and no newer than a later one.
        let RoutingDecision::Local(guard) = self.guarantees.enter(execution).await.ok()? else {
            return None;
        };
        remote
            .session
            .merge(&self.sessions.session_after_read(execution.scope).ok()?);
        let success = self.query_regions(execution, remote).await?.result.ok()?;
        let caught_up =
            self.sessions
                .wait_for_session(execution.scope, &success.session, Some(execution.admission));
        timeout_at(execution.deadline, caught_up).await.ok()?;
        let success = guard.finish(Ok(success.value)).await.ok()??;
        Some(self.replicas.response(execution, Ok(success)))
    }

    /// Sends `request` to the reachable regions, nearest first, until one of them serves it.
    async fn query_regions(&self, execution: &Execution<'_>, mut request: Request) -> Option<Response> {
        let reachable = self.peers.voters().iter().filter_map(|peer| {
            let round_trip = self.peers.connections(&peer.region()).first()?.round_trip();
            Some((round_trip, peer.region()))
        });
        let mut regions: Vec<_> = reachable.collect();
        regions.sort();
        let _permit = execution.acquire(Queue::ForwardedRequests, 1).await.ok()?;
        for (tried, (_, region)) in regions.iter().enumerate() {
            // Split the remaining time evenly, so that one lagging region cannot use all of it.
            request.timeout = execution.remaining() / u32::try_from(regions.len() - tried).ok()?;
            let route = RegionRoute::new(*region, "a region with another replica");
            let response = self.regions.execute_in(&route, &request, request.timeout).await;
            if let Some(response) = response.ok().filter(|response| response.result.is_ok()) {
                return Some(response);
            }
        }
        None
    }
}

fn is_replica_failure(response: &Response) -> bool {
    matches!(
        response.result,
        Err(RequestError::Unreadable(_) | RequestError::NotHeld(_))
    )
}
