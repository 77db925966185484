//! Serves a read from another replica when the local replica is unreadable or has stopped.
//!
//! Other nodes of the region are tried first, and enforce the consistency level themselves. If none
//! of them can serve the read, the data comes from another region (decision 0056).

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{sleep, timeout_at};

use crate::admission::pools::Queue;
use crate::coordinator::consistency::{Guard, RoutingDecision};
use crate::coordinator::forward::RegionRoute;
use crate::coordinator::peers::is_client_request;
use crate::coordinator::{Execution, Response};
use crate::model::errors::RegionError;
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::request::Request;
use crate::model::session::Consistency;
use crate::region::peer_calls::{CallKind, FailedAttempts};

/// Interval at which a waiting read checks whether the local replica has stopped.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl<'a> Execution<'a> {
    /// Like [`Guard::enter`], but a read does not wait for a replica that has stopped. It fails
    /// with [`RegionError::NotHeld`] instead, so that another node is used.
    pub(super) async fn enter(&'a self) -> Result<RoutingDecision<'a>, RegionError> {
        let stopped = async {
            if !self.request.is_read() || self.region.context().groups.is_single_node() {
                return std::future::pending().await;
            }
            Box::pin(self.wait_for_stopped_replicas()).await
        };
        tokio::select! {
            biased;
            entered = Guard::enter(self) => entered,
            stopped = stopped => Err(RegionError::NotHeld(stopped)),
        }
    }

    /// Returns the partitions of the request whose local replica has stopped.
    pub(super) fn stopped_replicas(&self) -> PartitionSet {
        let table = &self.region.context().partitions;
        let partitions = self.region.partitions_of(self.scope);
        partitions
            .filter(|id| table.read(*id, |view| view.stopped.is_some()))
            .collect()
    }

    /// Waits until a local replica that the request needs has stopped.
    pub(super) async fn wait_for_stopped_replicas(&self) -> Box<PartitionSet> {
        loop {
            let stopped = self.stopped_replicas();
            if !stopped.is_empty() {
                return Box::new(stopped);
            }
            sleep(STOPPED_POLL_INTERVAL).await;
        }
    }

    /// Returns whether a read should try other nodes first because a local replica has stopped. A
    /// stopped replica keeps falling behind, so even `eventual` reads use it only as a last resort.
    pub(super) fn prefers_other_nodes(&self) -> bool {
        !self.region.context().groups.is_single_node()
            && self.request.is_read()
            && self.request.accesses_records()
            && self.request.origin.node.is_none()
            && !self.stopped_replicas().is_empty()
    }

    /// Returns whether `response` is a failed read that this node should retry on other replicas.
    /// If another node of the region forwarded the read, that node is responsible for retrying.
    pub(super) fn needs_failover(&self, response: &Response) -> bool {
        is_replica_failure(response)
            && self.request.is_read()
            && self.request.origin.node.is_none()
            && response.region == self.region.region()
            // A retry after the deadline would only replace the cause with a timeout.
            && !self.remaining().is_zero()
    }

    /// Retries a read on other replicas. Returns the original response, `failed`, if no replica can
    /// serve the read.
    pub(super) fn fail_over(&self, failed: Response) -> BoxFuture<'_, Response> {
        Box::pin(async move {
            let mut served = self.read_from_other_nodes().await;
            if served.is_none() && matches!(failed.result, Err(RegionError::Unreadable(_))) {
                served = self
                    .read_from_other_regions()
                    .await
                    .inspect(|_| self.count_failover());
            }
            let Some(response) = served else {
                return failed;
            };
            if let Err(RegionError::Unreadable(error)) = &failed.result {
                tracing::error!(error, "a replica could not be read, so another replica was used");
            }
            response
        })
    }

    /// Forwards a read to other nodes of the region. Returns `None` if none of them can serve the
    /// read.
    pub(super) fn read_from_other_nodes(&self) -> BoxFuture<'_, Option<Response>> {
        Box::pin(async move { self.query_nodes().await.inspect(|_| self.count_failover()) })
    }

    fn count_failover(&self) {
        self.region.context().counters.read_failovers.increment();
    }

    async fn query_nodes(&self) -> Option<Response> {
        let groups = self.groups().ok()?;
        let PartitionScope::Partition(partition) = self.scope else {
            let gathered = self.gather().await.ok();
            return gathered.filter(|response| !is_replica_failure(response));
        };
        let _permit = self.acquire(Queue::ForwardedRequests, 1).await.ok()?;
        let mut tried = FailedAttempts::new();
        while !self.remaining().is_zero() {
            let node = *groups.remaining_candidates(partition, &tried).first()?;
            let response = self
                .forward_to_node(groups, node, CallKind::AnyReplica, None)
                .await
                .ok();
            let is_usable = |response: &Response| {
                !is_replica_failure(response)
                    && !matches!(response.result, Err(RegionError::NotLeader { .. }))
            };
            if let Some(response) = response.filter(is_usable) {
                return Some(response);
            }
            tried.insert((node, partition));
        }
        None
    }

    async fn read_from_other_regions(&self) -> Option<Response> {
        let request = self.request;
        // Multipart uploads belong to one region, and requests cross between regions only once.
        let is_pinned = request.region.is_some() || request.origin.region.is_some();
        if is_pinned || !request.accesses_records() || !is_client_request(request) {
            return None;
        }
        let mut remote = Request {
            consistency: Some(Consistency::Eventual),
            may_serve_remotely: false,
            ..self.forwarded_request()
        };
        if self.level == Some(Consistency::Eventual) {
            return self.query_regions(remote).await;
        }
        // The other region must have all of this region's changes when the read starts, and this
        // region must have everything in the result before it responds. The result is then no older
        // than an earlier local read, and no newer than a later one.
        let RoutingDecision::Local(guard) = self.enter().await.ok()? else {
            return None;
        };
        remote
            .session
            .merge(&self.region.current_session(self.scope, false).ok()?);
        let success = self.query_regions(remote).await?.result.ok()?;
        let caught_up = self
            .region
            .wait_for_session(self.scope, &success.session, Some(self.admission));
        timeout_at(self.deadline, caught_up).await.ok()?;
        let success = guard.finish(Ok(success.value)).await.ok()??;
        Some(self.response(Ok(success)))
    }

    /// Sends `request` to the reachable regions, nearest first, until one of them serves it.
    async fn query_regions(&self, mut request: Request) -> Option<Response> {
        let context = self.region.context();
        let reachable = context.peers.iter().filter_map(|peer| {
            let round_trip = context.peers.connections(&peer.region()).first()?.round_trip();
            Some((round_trip, peer.region()))
        });
        let mut regions: Vec<_> = reachable.collect();
        regions.sort();
        let _permit = self.acquire(Queue::ForwardedRequests, 1).await.ok()?;
        for (tried, (_, region)) in regions.iter().enumerate() {
            // Split the remaining time evenly, so that one lagging region cannot use all of it.
            request.timeout = self.remaining() / u32::try_from(regions.len() - tried).ok()?;
            let route = RegionRoute::new(*region, "a region with another replica");
            let response = self.region.execute_in(&route, &request, request.timeout).await;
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
        Err(RegionError::Unreadable(_) | RegionError::NotHeld(_))
    )
}
