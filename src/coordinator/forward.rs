//! Forwards requests to other regions or to other nodes in this region.
//!
//! A node that holds the requested data serves the request itself. Otherwise it forwards the whole
//! request, including its consistency requirements. There is at most one hop within a region: the
//! receiver either serves the request or reports that it does not hold the partition.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use crate::admission::pools::{Permit, Queue};
use crate::coordinator::barrier::barrier;
use crate::coordinator::{Execution, LocalRegion, POLL_INTERVAL, QueryOutput, Response};
use crate::model::errors::{Committed, RegionError};
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::request::{Action, Request};
use crate::model::results::QueryResult;
use crate::model::session::{Consistency, SessionToken};
use crate::peers::{CallError, query};
use crate::ports::link::Connection;
use crate::region::MultiRaft;
use crate::region::peer_calls::{CallKind, FailedAttempts};
use crate::telemetry::tracer::WriteTrace;
use crate::wire::requests::{PeerRequest, decode_response};

/// Part of the client's timeout that is reserved for the forwarding round trip.
const ROUND_TRIP_MARGIN: Duration = Duration::from_millis(5);

/// Maximum best-effort wait for a forwarded write to be replicated back to this region. The value
/// is well above the replication batch delay.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The destination of a forwarded request.
pub(super) enum Target {
    /// Another region.
    Region(RegionRoute),
    /// The only region that may execute the request: either the namespace's home region or the
    /// region that owns a multipart upload.
    Authority(RegionRoute),
    /// The node in this region that leads the write's partition. The forwarding node has already
    /// waited for the changes covered by the session token.
    Leader,
    /// The nodes in this region that lead or hold the requested partitions.
    Nodes,
}

/// A destination region, with context for error messages.
#[derive(Debug)]
pub(crate) struct RegionRoute {
    region: RegionId,
    /// Description of the region's role, which follows its name in error messages.
    description: String,
    /// Advice for the client if the region is unreachable.
    advice: &'static str,
}

impl RegionRoute {
    /// Creates a route to `region`. `description` describes the region's role in error messages.
    pub(crate) fn new(region: RegionId, description: impl Into<String>) -> Self {
        Self {
            region,
            description: description.into(),
            advice: "try again, or use another region",
        }
    }

    /// Replaces the advice given when the region is unreachable.
    pub(crate) fn with_advice(self, advice: &'static str) -> Self {
        Self { advice, ..self }
    }

    fn unreachable(&self) -> RegionError {
        let Self {
            region,
            description,
            advice,
        } = self;
        RegionError::unavailable(format!(
            "{region}, {description}, cannot be reached from here: nothing was changed; {advice}"
        ))
    }

    /// Sends a request to one node of the region and waits up to `timeout` for the response.
    async fn call<T: DeserializeOwned>(
        &self,
        connection: &dyn Connection,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<T, RegionError> {
        let result = query::send_request(connection, request.encode(), timeout).await;
        let error = match result.and_then(|response| decode_call_response(&response)) {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let is_change = matches!(request, PeerRequest::Execute(request) if !request.is_read());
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

/// Builds the error for a call that timed out or failed without a response.
fn no_response_error(reason: String, is_timeout: bool, outcome_unknown: bool) -> RegionError {
    if !is_timeout {
        return RegionError::Unavailable {
            reason,
            outcome_unknown,
        };
    }
    let committed = if outcome_unknown {
        Committed::Unknown
    } else {
        Committed::No
    };
    RegionError::TimedOut { reason, committed }
}

fn decode_call_response<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CallError> {
    decode_response(bytes).map_err(|error| CallError::new(error.to_string(), true))
}

impl LocalRegion {
    /// Sends a request over the best connection to another region and waits up to `timeout` for the
    /// response.
    pub(crate) async fn call_region<T: DeserializeOwned>(
        &self,
        route: &RegionRoute,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<T, RegionError> {
        let connections = self.context().peers.connections(&route.region);
        let best = connections.first().ok_or_else(|| route.unreachable())?;
        route.call(best.as_ref(), request, timeout).await
    }

    /// Executes a request in another region within `timeout`.
    ///
    /// If a node is shutting down, removed or unreachable, the request is retried on the region's
    /// next node. A write that may already have been applied is never retried.
    pub(crate) async fn execute_in(
        &self,
        route: &RegionRoute,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RegionError> {
        let (started_at, mut last_error) = (Instant::now(), None);
        for connection in self.context().peers.connections(&route.region) {
            let waited = started_at.elapsed();
            let peer_request = PeerRequest::Execute(Box::new(request.after(waited)));
            match route
                .call(connection.as_ref(), &peer_request, timeout.saturating_sub(waited))
                .await
            {
                // A serving node returns `NotLeader` only after the timeout, and then the error is
                // final.
                Ok(Response {
                    result: Err(RegionError::NotLeader { .. }),
                    ..
                }) if started_at.elapsed() < request.timeout => {}
                Err(
                    error @ RegionError::Unavailable {
                        outcome_unknown: false,
                        ..
                    },
                ) => last_error = Some(error),
                result => return result,
            }
        }
        Err(last_error.unwrap_or_else(|| route.unreachable()))
    }
}

impl Execution<'_> {
    /// Forwards the request to `target`. Returns `None` if nothing was executed and the request
    /// must be routed again, because the home region moved or this node became the leader.
    pub(super) fn forward(&self, target: Target) -> BoxFuture<'_, Result<Option<Response>, RegionError>> {
        Box::pin(async move {
            // While this region resyncs, a retry would go to the same fallback region and fail in
            // the same way, so `NotHome` is not retried.
            let is_fallback = self.region.pending_resync(self.scope).is_some();
            let is_ready = matches!(target, Target::Leader);
            let result = match (target, self.scope) {
                (Target::Authority(route), _) if self.request.accesses_records() => {
                    self.forward_to_authority(&route).await.map(Some)
                }
                (Target::Region(route) | Target::Authority(route), _) => {
                    self.forward_to_region(&route, is_fallback).await.map(Some)
                }
                (_, PartitionScope::Partition(partition)) => {
                    self.forward_to_replica(partition, is_ready).await
                }
                (_, PartitionScope::All | PartitionScope::Subset(_)) => self.gather().await.map(Some),
            };
            if let Ok(Some(response)) = &result
                && !matches_request(self.request, response)
            {
                return Err(RegionError::Unavailable {
                    reason: format!(
                        "{} returned a response that does not match the request: read the data \
                         to check whether the write was applied",
                        response.region
                    ),
                    outcome_unknown: true,
                });
            }
            let error = match &result {
                Ok(Some(response)) => response.result.as_ref().err(),
                Ok(None) => None,
                Err(error) => Some(error),
            };
            let has_moved = matches!(error, Some(RegionError::NotHome(_))) && !is_fallback;
            if has_moved && !self.remaining().is_zero() {
                return Ok(None);
            }
            result
        })
    }

    /// Returns the request to forward, with its timeout shortened so that the response arrives
    /// before the client's deadline.
    pub(super) fn forwarded_request(&self) -> Request {
        let mut request = self.request.after(self.started_at.elapsed());
        request.timeout = request
            .timeout
            .saturating_sub(ROUND_TRIP_MARGIN)
            .max(Duration::from_millis(1));
        request
    }

    async fn forward_to_region(
        &self,
        route: &RegionRoute,
        is_fallback: bool,
    ) -> Result<Response, RegionError> {
        let permit = self.acquire(Queue::ForwardedRequests, 1).await?;
        let forwarded = self.forwarded_request();
        let response = self
            .region
            .execute_in(route, &forwarded, self.remaining())
            .await?;
        drop(permit);
        if let (Action::Configure(..), Ok(success)) = (&self.request.action, &response.result)
            && !is_fallback
        {
            let (region, request, deadline) = (self.region, self.request, self.deadline);
            let waiting = region.wait_for_configuration(request, route.region, &success.session, deadline);
            waiting.await?;
        }
        if self.is_object_write() {
            self.wait_for_write_back(&response).await?;
        }
        Ok(response)
    }

    /// Forwards a request to the home region, or to the region that owns a multipart upload.
    ///
    /// The destination first waits for all writes that this region has acknowledged. This orders
    /// the request after earlier requests in this region (decision 0053).
    async fn forward_to_authority(&self, route: &RegionRoute) -> Result<Response, RegionError> {
        let key = self.request.partition_key().map(|(_, key)| key);
        let local = barrier(&self.request.namespace, key, self.remaining());
        let acknowledged = self.region.pass_barrier(local, self.admission).await?;
        // Only a region's own heartbeats can confirm its timestamp for all partitions. A listing
        // therefore waits only for this region's writes, to avoid depending on a third region being
        // up.
        let is_needed = |region| region != route.region && (key.is_some() || region == self.region.region());
        let permit = self.acquire(Queue::ForwardedRequests, 1).await?;
        let mut forwarded = self.forwarded_request();
        for (region, timestamp) in acknowledged.iter().filter(|(region, _)| is_needed(*region)) {
            forwarded.session.observe(region, timestamp);
        }
        let response = self
            .region
            .execute_in(route, &forwarded, self.remaining())
            .await?;
        drop(permit);
        self.wait_for_write_back(&response).await?;
        Ok(response)
    }

    fn is_object_write(&self) -> bool {
        matches!(&self.request.action, Action::Write(transaction) if transaction.is_for_objects())
    }

    /// Waits until the outcome of a write that ran in another region is visible in this region.
    ///
    /// # Errors
    /// A failed wait is an error only after a successful object write, because this region keeps
    /// the object's chunks only if its row arrives. For all other writes, the wait is best-effort.
    async fn wait_for_write_back(&self, response: &Response) -> Result<(), RegionError> {
        let Ok(QueryOutput {
            value: QueryResult::Written(written),
            session,
            ..
        }) = &response.result
        else {
            return Ok(());
        };
        let is_required = written.outcome.is_ok() && self.is_object_write();
        let timeout = match is_required {
            true => self.remaining(),
            false => WRITE_BACK_TIMEOUT.min(self.remaining() / 2),
        };
        let key = self.request.partition_key().map(|(_, key)| key);
        let local = Request {
            session: [(response.region, session.timestamp(response.region))]
                .into_iter()
                .collect(),
            ..barrier(&self.request.namespace, key, timeout)
        };
        match self.region.pass_barrier(local, self.admission).await {
            Err(error) if is_required => Err(RegionError::TimedOut {
                reason: format!(
                    "{} applied the write, but the write has not reached this region yet \
                     ({error}): read the object to check whether it has arrived",
                    response.region
                ),
                committed: Committed::Locally {
                    version: written.version(),
                    session: self.region.encode_session(session),
                },
            }),
            _ => Ok(()),
        }
    }

    /// Returns the region's Raft groups. Fails with `NotHeld` in a single-node region, where there
    /// is no node to forward to.
    pub(super) fn groups(&self) -> Result<&MultiRaft, RegionError> {
        let not_held = || RegionError::NotHeld(Box::new(self.region.not_held(self.scope)));
        self.region.parts.groups.as_deref().ok_or_else(not_held)
    }

    /// Waits for a permit to forward the request to another node of the region. Depending on
    /// `call_kind`, the permit covers either one QUIC stream or enough RPC slots for the write's
    /// size.
    async fn acquire_forwarding_permit(&self, call_kind: CallKind) -> Result<Permit, RegionError> {
        let (queue, count) = match (call_kind, &self.request.action) {
            (CallKind::Write(_), Action::Write(transaction)) => (
                Queue::ForwardedWrites,
                1 + transaction.size_bytes() / limits::CALL_SLOT_BYTES,
            ),
            _ => (Queue::ForwardedRequests, 1),
        };
        self.acquire(queue, count).await
    }

    /// Forwards the request to another node in the region. For a listing, `part` selects the
    /// partitions.
    pub(super) async fn forward_to_node(
        &self,
        groups: &MultiRaft,
        node: NodeId,
        hop: CallKind,
        part: Option<PartitionSet>,
    ) -> Result<Response, CallError> {
        let mut request = self.forwarded_request();
        request.origin.partitions = part;
        // The receiver may not have the latest namespace configuration yet.
        request.consistency = self.level;
        if let Action::Write(transaction) = &mut request.action {
            transaction.set_policy(self.policy());
        }
        if let CallKind::Write(_) = hop {
            // This node has already waited for the session's changes.
            request.session = SessionToken::default();
        }
        let tracer = &self.region.context().tracer;
        // The call gets its own span, which is the parent of the leader's spans.
        let call = match hop {
            CallKind::Write(partition) | CallKind::Leader(partition) => request.trace.map(|trace| {
                let hop = WriteTrace::new(trace, tracer.now());
                (hop, tracer.call_context(&hop), partition)
            }),
            CallKind::AnyReplica => None,
        };
        request.trace = call.map(|(_, call, _)| call).or(request.trace);
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let result = groups.call(node, hop, request, self.remaining()).await;
        if let Some((hop, call, partition)) = call {
            tracer.on_forwarded(&hop, call, node, partition);
        }
        let mut response: Response = decode_call_response(&result?)?;
        if let Ok(result) = &mut response.result {
            result.session.merge(&self.request.session);
        }
        Ok(response)
    }

    /// Forwards the request to the partition leader, or to any replica for an `eventual` read.
    /// Returns `None` if this node has become the leader.
    ///
    /// `is_ready` means that this node has already waited for the changes covered by the session
    /// token. It is set when the target is [`Target::Leader`].
    async fn forward_to_replica(
        &self,
        partition: PartitionId,
        is_ready: bool,
    ) -> Result<Option<Response>, RegionError> {
        let (region, groups, is_write) = (self.region, self.groups()?, self.request.is_write());
        let call_kind = if !is_write && self.level == Some(Consistency::Eventual) {
            CallKind::AnyReplica
        } else if is_ready && !region.needs_majority(self.request, self.level) {
            CallKind::Write(partition)
        } else {
            // The leader may have to wait for the session or for other regions.
            CallKind::Leader(partition)
        };
        let mut tried = FailedAttempts::new();
        loop {
            let node = if call_kind == CallKind::AnyReplica {
                // All nodes prefer the same replica, which varies by partition.
                let node = groups.remaining_candidates(partition, &tried).first().copied();
                if node.is_none() && tried.is_empty() {
                    return Err(RegionError::NotHeld(Box::new([partition].into_iter().collect())));
                }
                node
            } else {
                let leading = timeout_at(self.deadline, groups.leader_of(partition)).await;
                let timed_out = |_| self.timeout_error(&format!("partition {partition} had no leader"));
                Some(leading.map_err(timed_out)??)
            };
            let is_local = node == Some(region.context().identity.node);
            if is_local && !self.remaining().is_zero() {
                return Ok(None);
            }
            if let Some(node) = node.filter(|_| !is_local) {
                let permit = self.acquire_forwarding_permit(call_kind).await?;
                let call_result = self.forward_to_node(groups, node, call_kind, None).await;
                drop(permit);
                if let Some(response) = interpret_response(call_result, node, !self.request.is_read())? {
                    if is_write && response.region == region.region() {
                        // Wait for the local replica, to provide read-your-writes on this node. The
                        // write has succeeded even if the wait times out.
                        let applied = groups.wait_applied(partition, response.applied);
                        tokio::select! {
                            biased;
                            _ = timeout_at(self.deadline, applied) => {}
                            _ = self.wait_for_stopped_replicas() => {}
                        }
                    }
                    return Ok(Some(response));
                }
                tried.insert((node, partition));
            } else {
                // All nodes were tried, so start over.
                tried.clear();
            }
            if self.remaining().is_zero() {
                return Err(self.timeout_error(&format!(
                    "this node does not hold or lead partition {partition}, and no node that \
                     does responded"
                )));
            }
            sleep(POLL_INTERVAL.min(self.remaining())).await;
        }
    }
}

/// Returns whether a response is consistent with the number of writes in the request.
fn matches_request(request: &Request, response: &Response) -> bool {
    let (Action::Write(transaction), Ok(success)) = (&request.action, &response.result) else {
        return true;
    };
    let count = transaction.writes.len();
    match &success.value {
        QueryResult::Written(written) => match &written.outcome {
            Ok(results) => results.len() == count,
            Err(rejection) => rejection.position < count,
        },
        _ => false,
    }
}

/// Interprets the result of a forwarded call. Returns `None` if another node should be tried. A
/// write that may have been applied is never retried.
fn interpret_response(
    call_result: Result<Response, CallError>,
    node: NodeId,
    is_write: bool,
) -> Result<Option<Response>, RegionError> {
    match call_result {
        // The node does not currently hold or lead the partition, so nothing was executed.
        Ok(Response {
            result: Err(RegionError::NotHeld(_) | RegionError::NotLeader { .. }),
            ..
        }) => Ok(None),
        Ok(response) => Ok(Some(response)),
        Err(error) if is_write && error.may_have_run => {
            let reason = format!(
                "partition leader {node} did not respond ({error}): the write may have been \
                 applied there; read the data to check"
            );
            Err(no_response_error(reason, error.is_timeout, true))
        }
        Err(error) => {
            tracing::debug!(%node, %error, "node did not respond to a forwarded request");
            Ok(None)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::change::ConflictPolicy;
    use crate::model::hlc::Hlc;
    use crate::model::idempotency::{Outcome, WriteResult};
    use crate::model::ids::{Incarnation, Key, ReplicaId};
    use crate::model::limits;
    use crate::model::raft::RaftIndex;
    use crate::model::record::Version;
    use crate::model::request::{
        Applied, BatchRejection, Operation, Precondition, Transaction, WriteEffect, WriteRejection,
        WriteRequest,
    };
    use crate::model::vector::Dot;
    use crate::wire::requests::encode_response;

    fn response(result: Result<QueryOutput, RegionError>) -> Response {
        Response {
            region: "eu".parse().unwrap(),
            leader: Some("eu-1".parse().unwrap()),
            level: Some(Consistency::LocalQuorum),
            applied: RaftIndex(u64::MAX),
            result,
        }
    }

    fn rejected(error: RegionError) -> Result<Response, CallError> {
        Ok(response(Err(error)))
    }

    fn written(outcome: Outcome, session: SessionToken) -> Response {
        let is_repeat = false;
        response(Ok(QueryOutput {
            value: QueryResult::Written(WriteResult { outcome, is_repeat }),
            session,
            staleness_ms: None,
            policy: ConflictPolicy::Lww,
        }))
    }

    /// Returns the largest possible write result: a counter update with maximum-length fields.
    fn largest_result(region: RegionId) -> Applied {
        let replica = ReplicaId {
            region,
            incarnation: Incarnation(u32::MAX),
        };
        let dot = Dot {
            replica,
            seq: u64::MAX,
        };
        Applied {
            version: Some(Version {
                hlc: Hlc(u64::MAX),
                region,
            }),
            tag: Some(dot.to_string()),
            effect: WriteEffect::Counter { value: i128::MIN },
        }
    }

    fn failed(position: usize, current: Option<String>) -> Outcome {
        let rejection = WriteRejection::PreconditionFailed { current };
        Err(BatchRejection { position, rejection })
    }

    #[test]
    fn response_with_wrong_write_count_is_rejected() {
        let (shop, key) = ("shop".parse().unwrap(), Key::new("k").unwrap());
        let write = WriteRequest::new(shop, key, Precondition::None, Operation::ResetCounter);
        let action = Action::Write(Transaction::single(write));
        let request = Request::new("shop".parse().unwrap(), action);
        let applied = || largest_result("eu".parse().unwrap());
        for (outcome, is_match) in [
            (Ok(vec![applied()]), true),
            (Ok(Vec::new()), false),
            (Ok(vec![applied(), applied()]), false),
            (failed(0, None), true),
            (failed(1, None), false),
        ] {
            let response = written(outcome, SessionToken::default());
            assert_eq!(matches_request(&request, &response), is_match, "{response:?}");
        }
    }

    #[test]
    fn largest_write_result_fits_in_call_response() {
        let region = |number: usize| -> RegionId {
            let name = "r".repeat(limits::LABEL_BYTES_MAX - 2);
            format!("{name}{number}").parse().unwrap()
        };
        let applied = largest_result(region(10));
        let version = applied.version.unwrap().to_string();
        let siblings = vec![version; limits::CONTEXT_VERSIONS_MAX].join("+");
        let results = vec![applied; limits::OPERATIONS_PER_REQUEST_MAX];
        for outcome in [Ok(results), failed(0, Some(siblings))] {
            let regions = (10..10 + limits::REGIONS_MAX).map(region);
            let session = regions.map(|region| (region, Hlc(u64::MAX))).collect();
            let len = encode_response(&written(outcome, session)).len();
            // Leave a few bytes for the envelope.
            let capacity = limits::CALL_RESPONSE_BYTES_MAX - 64;
            assert!((capacity / 2..=capacity).contains(&len), "{len} bytes");
        }
    }

    #[test]
    fn write_is_retried_only_if_not_executed() {
        let interpret_response =
            |call_result, is_write| interpret_response(call_result, "n2".parse().unwrap(), is_write);
        let not_held = || rejected(RegionError::NotHeld(Box::default()));
        let not_leader = || rejected(RegionError::NotLeader { leader: None });
        let lost = || Err(CallError::new("connection lost".to_owned(), true));
        for (call_result, is_write) in [
            (Err(CallError::new("not connected".to_owned(), false)), true),
            (not_leader(), true),
            (not_held(), true),
            (not_held(), false),
            (lost(), false),
        ] {
            assert!(interpret_response(call_result, is_write).unwrap().is_none());
        }
        let error = interpret_response(lost(), true).unwrap_err();
        assert!(
            error.to_string().contains("may have been applied there"),
            "{error}"
        );
        assert!(matches!(
            error,
            RegionError::Unavailable {
                outcome_unknown: true,
                ..
            }
        ));
        // Other errors from the node are returned to the client.
        let full = rejected(RegionError::Overloaded("queue is full".to_owned()));
        assert!(interpret_response(full, true).unwrap().is_some());
    }
}
