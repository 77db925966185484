//! Forwards requests that this node cannot execute, and checks the responses.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::{NodeIdentity, PeerRegions};
use atoll_core::inject_bug;
use atoll_core::model::causality::SessionToken;
use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::PartitionScope;
use atoll_core::model::request::{Action, Request};
use atoll_core::model::results::QueryResult;
use atoll_core::model::{Committed, RequestError};
use atoll_runtime::admission::Queue;
use atoll_runtime::telemetry::NodeCounters;
use futures_util::future::BoxFuture;

use crate::consistency::barriers::Barriers;
use crate::consistency::guarantees::ForwardTarget;
use crate::consistency::{Sessions, unknown_outcome};
use crate::request::Replicas;
use crate::request::execution::{Execution, barrier};
use crate::request::response::{QueryOutput, Response};
use crate::routing::gather::Gatherer;
use crate::routing::node_forwarder::NodeForwarder;
use crate::routing::regions::{ClusterRegions, RegionRoute};

/// Maximum best-effort wait for the state that made another region reject a record write. The value
/// is well above the replication batch delay.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends a request to its [`ForwardTarget`], and waits for writes in other regions to replicate back.
pub struct Forwarder {
    pub identity: NodeIdentity,
    pub peers: Arc<PeerRegions>,
    pub counters: Arc<NodeCounters>,
    pub regions: Arc<ClusterRegions>,
    pub replicas: Arc<Replicas>,
    pub sessions: Arc<Sessions>,
    pub(crate) node_forwarder: Arc<NodeForwarder>,
    pub(crate) gatherer: Arc<Gatherer>,
    pub barriers: Arc<Barriers>,
}

impl Forwarder {
    /// Forwards the request to `target`. Returns `None` if nothing was executed and the request
    /// must be routed again, because the home region moved or this node became the leader.
    pub fn forward<'a>(
        &'a self,
        execution: &'a Execution<'a>,
        target: ForwardTarget,
    ) -> BoxFuture<'a, Result<Option<Response>, RequestError>> {
        Box::pin(async move {
            // While this region resyncs, a retry would go to the same fallback region and fail in
            // the same way, so `NotHome` is not retried.
            let is_fallback = self.replicas.pending_resync(execution.scope).is_some();
            let is_ready = matches!(target, ForwardTarget::Leader);
            let result = match (target, execution.scope) {
                (ForwardTarget::Primary(primary), _) => Box::pin(self.forward_to_primary(execution, primary))
                    .await
                    .map(Some),
                (ForwardTarget::Authority(route), _) if execution.request.accesses_records() => {
                    self.forward_to_authority(execution, &route).await.map(Some)
                }
                (ForwardTarget::Region(route) | ForwardTarget::Authority(route), _) => self
                    .forward_to_region(execution, &route, is_fallback)
                    .await
                    .map(Some),
                (_, PartitionScope::Partition(partition)) => {
                    self.node_forwarder
                        .forward_to_replica(execution, partition, is_ready)
                        .await
                }
                (_, PartitionScope::All | PartitionScope::Subset(_)) => {
                    self.gatherer.gather(execution).await.map(Some)
                }
            };
            if let Ok(Some(response)) = &result
                && !matches_request(execution.request, response)
            {
                return Err(RequestError::Unavailable {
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
            let has_moved = matches!(error, Some(RequestError::NotHome(_))) && !is_fallback;
            if has_moved && !execution.remaining().is_zero() {
                return Ok(None);
            }
            result
        })
    }

    /// Forwards a write from this secondary. An idempotency key is first pinned to `primary` in this
    /// region, so that a retry goes to the same region even after a takeover (decision 0082).
    ///
    /// If the key has been used before, returns its stored outcome instead, which may be a pin.
    async fn forward_to_primary(
        &self,
        execution: &Execution<'_>,
        primary: RegionId,
    ) -> Result<Response, RequestError> {
        if let Some(pin) = pin_request(execution, primary) {
            let mut stored = execution
                .executor
                .execute_internal(pin, execution.admission)
                .await?;
            let is_new = matches!(&stored.value, QueryResult::Written(written)
                if !written.is_repeat && written.pinned_region().is_some());
            if !is_new {
                stored.session.merge(&execution.request.session);
                return Ok(self.replicas.response(execution, Ok(stored)));
            }
        }
        self.counters.secondary_writes.increment();
        let route = RegionRoute::new(primary, "the primary of this region");
        self.forward_to_authority(execution, &route).await
    }

    /// Forwards a write to the region to which its idempotency key is pinned.
    pub(crate) async fn forward_retry(
        &self,
        execution: &Execution<'_>,
        region: RegionId,
    ) -> Result<Response, RequestError> {
        let unknown = || unknown_outcome(region);
        if self.peers.connections(&region).is_empty() {
            return Err(unknown());
        }
        self.counters.secondary_writes.increment();
        let route = RegionRoute::new(region, "which received an earlier attempt of this write");
        self.forward(execution, ForwardTarget::Authority(route))
            .await?
            .ok_or_else(unknown)
    }

    async fn forward_to_region(
        &self,
        execution: &Execution<'_>,
        route: &RegionRoute,
        is_fallback: bool,
    ) -> Result<Response, RequestError> {
        let permit = execution.acquire(Queue::ForwardedRequests, 1).await?;
        let forwarded = execution.forwarded_request();
        let response = self
            .regions
            .execute_in(route, &forwarded, execution.remaining())
            .await?;
        drop(permit);
        if let (Action::Configure(..), Ok(success)) = (&execution.request.action, &response.result)
            && !is_fallback
        {
            self.sessions
                .wait_for_configuration(
                    execution.request,
                    route.region,
                    &success.session,
                    execution.deadline,
                )
                .await?;
        }
        if execution.is_object_write() {
            self.wait_for_write_back(execution, &response).await?;
        }
        Ok(response)
    }

    /// Forwards a request to the home region, to a primary, or to the owner of a multipart upload.
    ///
    /// The destination first waits for all writes that this region has acknowledged. This orders
    /// the request after earlier requests in this region (decision 0053).
    async fn forward_to_authority(
        &self,
        execution: &Execution<'_>,
        route: &RegionRoute,
    ) -> Result<Response, RequestError> {
        let key = execution.request.partition_key().map(|(_, key)| key);
        let local = barrier(&execution.request.namespace, key, execution.remaining());
        // The frontier of a release already covers these writes.
        let acknowledged = match execution.request.frontier() {
            Some(_) => SessionToken::default(),
            None => execution.subrequests().pass_barrier(local).await?,
        };
        // Only a region's own heartbeats can confirm its timestamp for all partitions. A listing
        // therefore waits only for this region's writes, to avoid depending on a third region being
        // up.
        let is_needed = |region| region != route.region && (key.is_some() || region == self.identity.region);
        let permit = execution.acquire(Queue::ForwardedRequests, 1).await?;
        let mut forwarded = execution.forwarded_request();
        for (region, timestamp) in acknowledged.iter().filter(|(region, _)| is_needed(*region)) {
            forwarded.session.observe(region, timestamp);
        }
        let response = self
            .regions
            .execute_in(route, &forwarded, execution.remaining())
            .await?;
        drop(permit);
        self.wait_for_write_back(execution, &response).await?;
        Ok(response)
    }

    /// Waits until the outcome of a write that ran in another region is visible in this region.
    ///
    /// # Errors
    /// A failed wait is an error after a successful write, because later local requests must observe
    /// the write. It is also an error after a rejected conditional object write, which is an acquire
    /// barrier. For other rejections, the wait is best-effort.
    async fn wait_for_write_back(
        &self,
        execution: &Execution<'_>,
        response: &Response,
    ) -> Result<(), RequestError> {
        let Ok(QueryOutput {
            value: QueryResult::Written(written),
            session,
            ..
        }) = &response.result
        else {
            return Ok(());
        };
        let is_barrier = execution.request.frontier().is_some();
        inject_bug!(
            SkipAcquire,
            if is_barrier {
                return Ok(());
            }
        );
        if written.requires_release() {
            return Ok(());
        }
        let is_required = written.outcome.is_ok() || is_barrier;
        let timeout = if is_required {
            execution.remaining()
        } else {
            WRITE_BACK_TIMEOUT.min(execution.remaining() / 2)
        };
        let key = execution.request.partition_key().map(|(_, key)| key);
        let local = Request {
            session: [(response.region, session.timestamp(response.region))]
                .into_iter()
                .collect(),
            ..barrier(&execution.request.namespace, key, timeout)
        };
        let subrequests = execution.subrequests();
        let arrived = if is_barrier {
            Box::pin(
                self.barriers
                    .acquire(subrequests, execution.request, response.region, session, timeout),
            )
            .await
        } else {
            subrequests.pass_barrier(local).await.map(drop)
        };
        match arrived {
            Err(error) if is_barrier && written.outcome.is_err() => Err(RequestError::unavailable(format!(
                "{} rejected the write because of changes that have not reached this region ({error})",
                response.region
            ))),
            Err(error) if is_required => Err(RequestError::TimedOut {
                reason: format!(
                    "{} applied the write, but the write has not reached this region yet \
                     ({}): read the data to check whether it has arrived",
                    response.region,
                    error.describe_as_step()
                ),
                committed: Committed::Locally {
                    version: written.version(),
                    session: self.sessions.encode_session(session),
                },
            }),
            _ => Ok(()),
        }
    }
}

/// Builds the internal request that pins a write's idempotency key, if any, to `primary`.
fn pin_request(execution: &Execution<'_>, primary: RegionId) -> Option<Request> {
    let mut request = execution.forwarded_request();
    let Action::Write(transaction) = &mut request.action else {
        return None;
    };
    // Implicit keys are not pinned, so that their retries can fail over.
    if !transaction.has_explicit_key() {
        return None;
    }
    transaction.idempotency.as_mut()?.pin_to = Some(Box::new(primary));
    // Only the region that executes the write needs the session's changes.
    request.session = SessionToken::default();
    inject_bug!(ForwardWithoutPin, return None);
    Some(request)
}

/// Returns whether a response is consistent with the number of writes in the request.
fn matches_request(request: &Request, response: &Response) -> bool {
    let (Action::Write(transaction), Ok(success)) = (&request.action, &response.result) else {
        return true;
    };
    let count = transaction.record_writes().len();
    let pin_to = transaction
        .idempotency
        .as_ref()
        .and_then(|keyed| keyed.pin_to.as_deref());
    let is_lookup = pin_to == Some(&response.region);
    match &success.value {
        // A lookup has a placeholder write, but returns the outcome of the original transaction.
        QueryResult::Written(_) if is_lookup => true,
        QueryResult::Written(written) => match &written.outcome {
            Ok(results) => results.len() == count,
            Err(rejection) => rejection.position < count,
        },
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use atoll_core::format::encode_response;
    use atoll_core::model::causality::{Consistency, Dot};
    use atoll_core::model::consensus::RaftIndex;
    use atoll_core::model::ids::{Incarnation, Key, Namespace, ReplicaId};
    use atoll_core::model::limits;
    use atoll_core::model::records::Version;
    use atoll_core::model::records::change::ConflictPolicy;
    use atoll_core::model::records::idempotency::{Fingerprint, Idempotency, Outcome, WriteResult};
    use atoll_core::model::request::{
        Applied, BatchRejection, Operation, Precondition, Transaction, WriteEffect, WriteRejection,
        WriteRequest,
    };
    use atoll_core::model::time::Hlc;

    use super::*;

    fn response(result: Result<QueryOutput, RequestError>) -> Response {
        Response {
            region: "eu".parse().unwrap(),
            leader: Some("eu-1".parse().unwrap()),
            level: Some(Consistency::LocalQuorum),
            applied: RaftIndex(u64::MAX),
            result,
        }
    }

    fn written(outcome: Outcome, session: SessionToken) -> Response {
        let is_repeat = false;
        response(Ok(QueryOutput {
            value: QueryResult::Written(WriteResult { outcome, is_repeat }),
            session,
            staleness_ms: None,
            footprint: None,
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
        let shop = "shop".parse().unwrap();
        let key = Key::new("k").unwrap();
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
    fn lookup_accepts_the_outcome_of_a_batch() {
        let shop: Namespace = "shop".parse().unwrap();
        let key = Key::new("k").unwrap();
        let write = WriteRequest::new(shop.clone(), key, Precondition::None, Operation::DeleteFlag);
        let results = vec![largest_result("eu".parse().unwrap()); 2];
        let response = written(Ok(results), SessionToken::default());
        for (pin_to, is_match) in [("eu", true), ("us", false)] {
            let mut transaction = Transaction::single(write.clone());
            transaction.idempotency = Some(Idempotency {
                pin_to: Some(Box::new(pin_to.parse().unwrap())),
                ..Idempotency::implicit(shop.clone(), Fingerprint::from_parts(&[]))
            });
            let request = Request::new(shop.clone(), Action::Write(transaction));
            assert_eq!(matches_request(&request, &response), is_match, "{pin_to}");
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
}
