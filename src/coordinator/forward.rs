//! Forwards requests to other regions or to other nodes in this region.
//!
//! A node that holds the requested data serves the request itself. Otherwise it forwards the whole
//! request, including its consistency requirements. There is at most one hop within a region: the
//! receiver either serves the request or reports that it does not hold the partition.

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::errors::{Committed, RegionError};
use crate::context::pools::{Permit, Queue};
use crate::context::tracer::WriteTrace;
use crate::context::views::Answer;
use crate::coordinator::barrier::barrier;
use crate::coordinator::{Answered, Execution, LocalRegion, POLL, Response};
use crate::model::ids::{NodeId, PartitionId, RegionId};
use crate::model::limits;
use crate::model::partition_set::{PartitionScope, PartitionSet};
use crate::model::request::{Action, Request};
use crate::model::session::{Consistency, SessionToken};
use crate::peers::{CallError, question};
use crate::ports::link::Connection;
use crate::region::MultiRaft;
use crate::region::asking::{Asked, AskedInVain};
use crate::wire::requests::{PeerRequest, decode_answer};

/// Part of the client's timeout that is reserved for the forwarding round trip.
const WAY: Duration = Duration::from_millis(5);

/// Longest optional wait for a forwarded write to be replicated back: well above the batch delay.
const WRITE_BACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The destination of a forwarded request.
pub(super) enum Target {
    /// Another region.
    Region(Way),
    /// The region that alone decides: the namespace's home, or the region of a multipart upload.
    Authority(Way),
    /// The leader of the written partition in this region. The forwarding node has already waited
    /// for the session's changes.
    Leader,
    /// The nodes in this region that lead or hold the requested partitions.
    Nodes,
}

/// A destination region, with context for error messages.
#[derive(Debug)]
pub(crate) struct Way {
    region: RegionId,
    /// Description of the region's role, which follows its name in error messages.
    why: String,
    /// Advice for the client if the region is unreachable.
    way_out: &'static str,
}

impl Way {
    /// Creates a route to `region`. `why` describes the region's role in error messages.
    pub(crate) fn new(region: RegionId, why: impl Into<String>) -> Self {
        Self {
            region,
            why: why.into(),
            way_out: "try again, or use another region",
        }
    }

    /// Replaces the advice given when the region is unreachable.
    pub(crate) fn or(self, way_out: &'static str) -> Self {
        Self { way_out, ..self }
    }

    fn unreachable(&self) -> RegionError {
        let Self { region, why, way_out } = self;
        RegionError::unavailable(format!(
            "{region}, {why}, cannot be reached from here: nothing was changed; {way_out}"
        ))
    }

    /// Sends a request to one node of the region and waits up to `timeout` for the response.
    async fn ask<T: DeserializeOwned>(
        &self,
        connection: &dyn Connection,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<T, RegionError> {
        let answered = question::ask(connection, request.encode(), timeout).await;
        let error = match answered.and_then(|answer| decoded(&answer)) {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_change = matches!(request, PeerRequest::Execute(request) if !request.is_read());
        let outcome_unknown = is_change && error.may_have_run;
        let outcome = if outcome_unknown {
            "the write may have been applied there; read the data to check"
        } else {
            "try again, or use another region"
        };
        let Self { region, why, .. } = self;
        let reason = format!("{region}, {why}, did not respond ({error}): {outcome}");
        Err(unanswered(reason, error.is_late, outcome_unknown))
    }
}

/// Builds the error for a call that timed out or failed without a response.
fn unanswered(reason: String, is_late: bool, outcome_unknown: bool) -> RegionError {
    if !is_late {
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

fn decoded<T: DeserializeOwned>(answer: &[u8]) -> Result<T, CallError> {
    decode_answer(answer).map_err(|error| CallError::new(error.to_string(), true))
}

impl LocalRegion {
    /// Sends a request over the best connection to another region and waits up to `timeout` for the
    /// response.
    pub(crate) async fn ask_region<T: DeserializeOwned>(
        &self,
        way: &Way,
        request: &PeerRequest,
        timeout: Duration,
    ) -> Result<T, RegionError> {
        let connections = self.context().connections(&way.region);
        let best = connections.first().ok_or_else(|| way.unreachable())?;
        way.ask(best.as_ref(), request, timeout).await
    }

    /// Executes a request in another region within `timeout`.
    ///
    /// If a node is shutting down, removed or unreachable, tries the region's next node, unless a
    /// write may already have been applied.
    pub(crate) async fn execute_in(
        &self,
        way: &Way,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, RegionError> {
        let (begun, mut failed) = (Instant::now(), None);
        for connection in self.context().connections(&way.region) {
            let waited = begun.elapsed();
            let asked = PeerRequest::Execute(Box::new(request.after(waited)));
            match way
                .ask(connection.as_ref(), &asked, timeout.saturating_sub(waited))
                .await
            {
                // A serving node returns `NotLeader` only after the timeout, and then the error is
                // final.
                Ok(Response {
                    result: Err(RegionError::NotLeader { .. }),
                    ..
                }) if begun.elapsed() < request.timeout => {}
                Err(
                    error @ RegionError::Unavailable {
                        outcome_unknown: false,
                        ..
                    },
                ) => failed = Some(error),
                answered => return answered,
            }
        }
        Err(failed.unwrap_or_else(|| way.unreachable()))
    }
}

impl Execution<'_> {
    /// Forwards the request to `target`. Returns `None` if nothing was executed and the request
    /// must be routed again, because the home region moved or this node became the leader.
    pub(super) fn forward(&self, target: Target) -> BoxFuture<'_, Result<Option<Response>, RegionError>> {
        Box::pin(async move {
            // A fallback for a resyncing region would return `NotHome` every time, so that error is
            // not retried.
            let is_stand_in = self.region.unfilled(self.scope).is_some();
            let is_ready = matches!(target, Target::Leader);
            let answered = match (target, self.scope) {
                (Target::Authority(way), _) if self.request.is_of_records() => {
                    self.forward_to_authority(&way).await.map(Some)
                }
                (Target::Region(way) | Target::Authority(way), _) => {
                    self.ask_elsewhere(&way, is_stand_in).await.map(Some)
                }
                (_, PartitionScope::Partition(partition)) => self.ask_holder(partition, is_ready).await,
                (_, PartitionScope::All | PartitionScope::These(_)) => self.gather().await.map(Some),
            };
            if let Ok(Some(response)) = &answered
                && !is_answer_to(self.request, response)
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
            let error = match &answered {
                Ok(Some(response)) => response.result.as_ref().err(),
                Ok(None) => None,
                Err(error) => Some(error),
            };
            let has_moved = matches!(error, Some(RegionError::NotHome(_))) && !is_stand_in;
            if has_moved && !self.remaining().is_zero() {
                return Ok(None);
            }
            answered
        })
    }

    /// Returns the request to forward, with its timeout shortened so that the response arrives
    /// before the client's deadline.
    pub(super) fn onward(&self) -> Request {
        let mut request = self.request.after(self.begun.elapsed());
        request.timeout = request.timeout.saturating_sub(WAY).max(Duration::from_millis(1));
        request
    }

    async fn ask_elsewhere(&self, way: &Way, is_stand_in: bool) -> Result<Response, RegionError> {
        let permit = self.acquire(Queue::ForwardedRequests, 1).await?;
        let onward = self.onward();
        let response = self.region.execute_in(way, &onward, self.remaining()).await?;
        drop(permit);
        if let (Action::Configure(..), Ok(answered)) = (&self.request.action, &response.result)
            && !is_stand_in
        {
            let (region, request, deadline) = (self.region, self.request, self.deadline);
            let waiting = region.wait_until_known(request, way.region, &answered.session, deadline);
            waiting.await?;
        }
        if self.is_object_write() {
            self.wait_for_write_back(&response).await?;
        }
        Ok(response)
    }

    /// Forwards a request so that it is ordered with the other requests in this region. The
    /// authority first waits for everything that this region has acknowledged (decision 0053).
    async fn forward_to_authority(&self, way: &Way) -> Result<Response, RegionError> {
        let key = self.request.partition_key().map(|(_, key)| key);
        let local = barrier(&self.request.namespace, key, self.remaining());
        let acknowledged = self.region.pass_barrier(local, self.admission).await?;
        // Across partitions, a timestamp is covered only by heartbeats of its region. A listing
        // therefore waits for this region alone, and does not depend on a third region being up.
        let is_needed = |region| region != way.region && (key.is_some() || region == self.region.region());
        let permit = self.acquire(Queue::ForwardedRequests, 1).await?;
        let mut onward = self.onward();
        for (region, stamp) in acknowledged.iter().filter(|(region, _)| is_needed(*region)) {
            onward.session.note(region, stamp);
        }
        let response = self.region.execute_in(way, &onward, self.remaining()).await?;
        drop(permit);
        self.wait_for_write_back(&response).await?;
        Ok(response)
    }

    fn is_object_write(&self) -> bool {
        matches!(&self.request.action, Action::Write(transaction) if transaction.is_for_objects())
    }

    /// Waits until this region shows the outcome of a write that another region has decided.
    ///
    /// # Errors
    /// Only for a successful object write, because its chunks are kept only if the row arrives.
    /// In all other cases the response is valid without the wait.
    async fn wait_for_write_back(&self, response: &Response) -> Result<(), RegionError> {
        let Ok(Answered {
            answer: Answer::Written(written),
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
            session: [(response.region, session.stamp(response.region))]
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
                committed: Committed::Here {
                    version: written.version(),
                    session: self.region.session_text(session),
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

    /// Waits for a stream or for call slots to another node of the region.
    async fn acquire_forwarding_permit(&self, asked: Asked) -> Result<Permit, RegionError> {
        let (queue, count) = match (asked, &self.request.action) {
            (Asked::ToWrite(_), Action::Write(transaction)) => (
                Queue::ForwardedWrites,
                1 + transaction.size_bytes() / limits::CALL_PLACE_BYTES,
            ),
            _ => (Queue::ForwardedRequests, 1),
        };
        self.acquire(queue, count).await
    }

    /// Forwards the request to another node in the region. For a listing, `part` selects the
    /// partitions.
    pub(super) async fn ask_node(
        &self,
        groups: &MultiRaft,
        node: NodeId,
        asked: Asked,
        part: Option<PartitionSet>,
    ) -> Result<Response, CallError> {
        let mut request = self.onward();
        request.origin.part = part;
        // The receiver may not have the latest namespace configuration yet.
        request.consistency = self.level;
        if let Action::Write(transaction) = &mut request.action {
            transaction.set_policy(self.policy());
        }
        if let Asked::ToWrite(_) = asked {
            // This node has already waited for the session's changes.
            request.session = SessionToken::default();
        }
        let tracer = &self.region.context().tracer;
        // The call gets its own span, which is the parent of the leader's spans.
        let call = match asked {
            Asked::ToWrite(partition) | Asked::AsLeader(partition) => request.trace.map(|trace| {
                let asked = WriteTrace::new(trace, tracer.now());
                (asked, tracer.call_of(&asked), partition)
            }),
            Asked::AsHolder => None,
        };
        request.trace = call.map(|(_, call, _)| call).or(request.trace);
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let answered = groups.call(node, asked, request, self.remaining()).await;
        if let Some((asked, call, partition)) = call {
            tracer.passed_on(&asked, call, node, partition);
        }
        let mut response: Response = decoded(&answered?)?;
        if let Ok(answered) = &mut response.result {
            answered.session.merge(&self.request.session);
        }
        Ok(response)
    }

    /// Forwards the request to the partition leader, or to any replica for an `eventual` read.
    /// Returns `None` if this node has become the leader.
    ///
    /// `is_ready` means that this node has already waited for the session, as for
    /// [`Target::Leader`].
    async fn ask_holder(
        &self,
        partition: PartitionId,
        is_ready: bool,
    ) -> Result<Option<Response>, RegionError> {
        let (region, groups, is_write) = (self.region, self.groups()?, self.request.is_write());
        let asked = if !is_write && self.level == Some(Consistency::Eventual) {
            Asked::AsHolder
        } else if is_ready && !region.needs_majority(self.request, self.level) {
            Asked::ToWrite(partition)
        } else {
            // The leader may have to wait for the session or for other regions.
            Asked::AsLeader(partition)
        };
        let mut in_vain = AskedInVain::new();
        loop {
            let node = if asked == Asked::AsHolder {
                // All nodes prefer the same replica, which varies by partition.
                let node = groups.left_to_ask(partition, &in_vain).first().copied();
                if node.is_none() && in_vain.is_empty() {
                    return Err(RegionError::NotHeld(Box::new([partition].into_iter().collect())));
                }
                node
            } else {
                let leading = timeout_at(self.deadline, groups.leader_of(partition)).await;
                let late = |_| self.late(&format!("partition {partition} had no leader"));
                Some(leading.map_err(late)??)
            };
            let is_own = node == Some(region.context().identity.node);
            if is_own && !self.remaining().is_zero() {
                return Ok(None);
            }
            if let Some(node) = node.filter(|_| !is_own) {
                let permit = self.acquire_forwarding_permit(asked).await?;
                let told = self.ask_node(groups, node, asked, None).await;
                drop(permit);
                if let Some(response) = answer_in(told, node, !self.request.is_read())? {
                    if is_write && response.region == region.region() {
                        // Wait for the local replica, to provide read-your-writes on this node. The
                        // write has succeeded even if the wait times out.
                        let shown = groups.wait_applied(partition, response.applied);
                        tokio::select! {
                            biased;
                            _ = timeout_at(self.deadline, shown) => {}
                            _ = self.wait_for_stopped_replicas() => {}
                        }
                    }
                    return Ok(Some(response));
                }
                in_vain.insert((node, partition));
            } else {
                // All nodes were tried, so start over.
                in_vain.clear();
            }
            if self.remaining().is_zero() {
                return Err(self.late(&format!(
                    "this node does not hold or lead partition {partition}, and no node that \
                     does responded"
                )));
            }
            sleep(POLL.min(self.remaining())).await;
        }
    }
}

/// Returns whether a response is consistent with the number of writes in the request.
fn is_answer_to(request: &Request, response: &Response) -> bool {
    let (Action::Write(transaction), Ok(answered)) = (&request.action, &response.result) else {
        return true;
    };
    let count = transaction.writes.len();
    match &answered.answer {
        Answer::Written(written) => match &written.outcome {
            Ok(answers) => answers.len() == count,
            Err(refused) => refused.position < count,
        },
        _ => false,
    }
}

/// Interprets the result of a forwarded call. Returns `None` if another node should be tried. A
/// write that may have been applied is never retried.
fn answer_in(
    told: Result<Response, CallError>,
    node: NodeId,
    is_write: bool,
) -> Result<Option<Response>, RegionError> {
    match told {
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
            Err(unanswered(reason, error.is_late, true))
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
        Applied, BatchRefusal, Operation, Precondition, Transaction, WriteEffect, WriteRefusal, WriteRequest,
    };
    use crate::model::vector::Dot;
    use crate::wire::requests::encode_answer;

    fn response(result: Result<Answered, RegionError>) -> Response {
        Response {
            region: "eu".parse().unwrap(),
            leader: Some("eu-1".parse().unwrap()),
            level: Some(Consistency::LocalQuorum),
            applied: RaftIndex(u64::MAX),
            result,
        }
    }

    fn refused(error: RegionError) -> Result<Response, CallError> {
        Ok(response(Err(error)))
    }

    fn written(outcome: Outcome, session: SessionToken) -> Response {
        let is_repeat = false;
        response(Ok(Answered {
            answer: Answer::Written(WriteResult { outcome, is_repeat }),
            session,
            staleness_ms: None,
            policy: ConflictPolicy::Lww,
        }))
    }

    /// Returns the largest possible write result: a counter update with maximum-length fields.
    fn largest_answer(region: RegionId) -> Applied {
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
        let refusal = WriteRefusal::PreconditionFailed { current };
        Err(BatchRefusal { position, refusal })
    }

    #[test]
    fn an_answer_about_another_number_of_writes_is_none() {
        let (shop, key) = ("shop".parse().unwrap(), Key::new("k").unwrap());
        let write = WriteRequest::new(shop, key, Precondition::None, Operation::ResetCounter);
        let action = Action::Write(Transaction::single(write));
        let request = Request::new("shop".parse().unwrap(), action);
        let answer = || largest_answer("eu".parse().unwrap());
        for (outcome, is_answer) in [
            (Ok(vec![answer()]), true),
            (Ok(Vec::new()), false),
            (Ok(vec![answer(), answer()]), false),
            (failed(0, None), true),
            (failed(1, None), false),
        ] {
            let response = written(outcome, SessionToken::default());
            assert_eq!(is_answer_to(&request, &response), is_answer, "{response:?}");
        }
    }

    #[test]
    fn what_became_of_the_largest_writes_fits_into_an_answer_between_nodes() {
        let region = |number: usize| -> RegionId {
            let name = "r".repeat(limits::LABEL_BYTES_MAX - 2);
            format!("{name}{number}").parse().unwrap()
        };
        let answer = largest_answer(region(10));
        let version = answer.version.unwrap().to_string();
        let siblings = vec![version; limits::CONTEXT_VERSIONS_MAX].join("+");
        let answers = vec![answer; limits::OPERATIONS_PER_REQUEST_MAX];
        for outcome in [Ok(answers), failed(0, Some(siblings))] {
            let regions = (10..10 + limits::REGIONS_MAX).map(region);
            let session = regions.map(|region| (region, Hlc(u64::MAX))).collect();
            let len = encode_answer(&written(outcome, session)).len();
            // Leave a few bytes for the envelope.
            let room = limits::CALL_ANSWER_BYTES_MAX - 64;
            assert!((room / 2..=room).contains(&len), "{len} bytes");
        }
    }

    #[test]
    fn a_write_is_sent_again_only_if_it_was_not_done() {
        let answer_in = |told, is_write| answer_in(told, "n2".parse().unwrap(), is_write);
        let not_held = || refused(RegionError::NotHeld(Box::default()));
        let not_leader = || refused(RegionError::NotLeader { leader: None });
        let lost = || Err(CallError::new("connection lost".to_owned(), true));
        for (told, is_write) in [
            (Err(CallError::new("not connected".to_owned(), false)), true),
            (not_leader(), true),
            (not_held(), true),
            (not_held(), false),
            (lost(), false),
        ] {
            assert!(answer_in(told, is_write).unwrap().is_none());
        }
        let error = answer_in(lost(), true).unwrap_err();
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
        let full = refused(RegionError::Overloaded("queue is full".to_owned()));
        assert!(answer_in(full, true).unwrap().is_some());
    }
}
