//! Streams a request to a member region, and streams the response back.

use std::sync::Arc;
use std::time::Duration;

use atoll_coordinator::IamRecords;
use atoll_coordinator::consistency::proxied::record::{Dependencies, DependencyUpdate, record_id};
use atoll_coordinator::consistency::{BucketAccess, FAILOVER_ADVICE};
use atoll_core::format::{ProxiedRequest, ProxiedResponse, codec};
use atoll_core::model::cluster::FeatureLevel;
use atoll_core::model::cluster::placement::PlacementName;
use atoll_core::model::ids::RegionId;
use atoll_core::model::records::RecordId;
use atoll_core::model::{RequestError, limits};
use atoll_runtime::admission::Queue;
use atoll_runtime::env::{Clock as _, Connection};
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Response, header};
use bytes::Bytes;
use futures_util::StreamExt as _;

use crate::NativeApi;
use crate::access::Caller;
use crate::body::RequestBody;
use crate::peer_http::channel::{Incoming, Permits};
use crate::peer_http::client::{self, PeerHttpError, upload};
use crate::placements::selection::PinKey;
use crate::placements::switching::{CATCH_UP_HEADER, DEPENDENCIES_HEADER, take_dependencies};
use crate::placements::{EngineRouter, Remote, Routed};
use crate::problem::{HttpResult, Problem};
use crate::s3::S3Port;
use crate::server::{CountedResponse, OpenEndedResponse};

/// Time for a member to accept a request, which takes one round trip. After that, the member's own
/// timeouts and the connection's idle timeout apply.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that an attempt produced no response.
enum Failure {
    /// The member did not execute the request, and the body is still available.
    NotExecuted(&'static str),
    /// The member may have executed the request.
    Interrupted,
    /// The client's body was truncated or too slow, the member is overloaded, or this region
    /// could not record the request.
    Final(Problem),
}

impl From<PeerHttpError> for Failure {
    fn from(error: PeerHttpError) -> Self {
        match error {
            PeerHttpError::NotServing => Self::NotExecuted(
                "its nodes are unhealthy, starting, stopping, resyncing or missing recent writes",
            ),
            PeerHttpError::Overloaded => Self::Final(Queue::ProxiedRequests.exhausted().into()),
            PeerHttpError::KeyMismatch => Self::NotExecuted("the nodes do not have the same auth.key"),
            PeerHttpError::NoResponse(error) if error.may_have_run || error.is_timeout => Self::Interrupted,
            PeerHttpError::NoResponse(_) => Self::NotExecuted("the link is down"),
        }
    }
}

/// Executes an authenticated request in the best available region of `remote`. Unless `is_write`,
/// an interrupted request is repeated in the next region.
pub(crate) async fn proxy(
    engines: &EngineRouter,
    remote: &Remote,
    caller: &Caller,
    pin: Option<PinKey>,
    is_write: bool,
    parts: &Parts,
    body: &mut RequestBody,
) -> HttpResult {
    let stopping = || RequestError::unavailable("this node is stopping: nothing was changed; try again");
    let global = engines.running(None).ok_or_else(stopping)?;
    let mut exchange = Exchange::prepare(&global.native, remote, caller, is_write, parts, body).await?;
    let result = Box::pin(exchange.run(remote, pin, body)).await;
    let counts = engines.counters.placements.get(remote.placement);
    match result {
        Ok(_) => counts.proxied.increment(),
        Err(_) => counts.failed.increment(),
    }
    result
}

/// An admitted request that is being proxied.
struct Exchange<'a> {
    api: &'a NativeApi,
    engines: &'a EngineRouter,
    iam: &'a Arc<IamRecords>,
    proxied: ProxiedRequest,
    is_write: bool,
    /// For an S3 request, the record of the bucket's dependencies and their value before the request.
    tracked: Option<(RecordId, Dependencies)>,
    permits: Arc<Permits>,
}

impl<'a> Exchange<'a> {
    async fn prepare(
        api: &'a NativeApi,
        remote: &Remote,
        caller: &Caller,
        is_write: bool,
        parts: &Parts,
        body: &mut RequestBody,
    ) -> Result<Self, Problem> {
        let admission = api.data.admitter.admit_client(0, caller.usage.as_ref())?;
        let acquire = |queue: Queue| admission.try_acquire(queue).ok_or_else(|| queue.exhausted());
        let queues = vec![
            acquire(Queue::ProxiedRequests)?,
            acquire(Queue::ForwardedRequests)?,
        ];
        // Sending a small body with the head saves a round trip.
        let length = body.declared_bytes();
        let is_small = length.is_some_and(|length| length <= limits::SMALL_BODY_BYTES_MAX as u64);
        let is_streamed = body.is_unread() && (!is_small || parts.headers.contains_key(header::EXPECT));
        let body = if is_streamed {
            Bytes::new()
        } else {
            body.read(&admission, "the body", limits::SMALL_BODY_BYTES_MAX)
                .await?
        };
        Ok(Self {
            api,
            engines: &api.engines,
            iam: &api.cluster.iam,
            proxied: ProxiedRequest {
                engine: remote.engine,
                request: client::encode_request(&api.security, parts, body),
                principal: caller.principal,
                is_s3_port: parts.extensions.get::<S3Port>().is_some(),
                is_streamed,
                length,
                stream_key: None,
            },
            is_write,
            tracked: None,
            permits: Arc::new(Permits {
                admission,
                _queues: queues,
            }),
        })
    }

    /// Adds the bucket's dependencies to an S3 request, and returns the members in order of preference.
    async fn select_members(&mut self, remote: &Remote) -> Result<Vec<RegionId>, RequestError> {
        let api = self.api;
        let mut members = api.engines.rank(remote);
        let has_barriers = api.data.relay.active_level() >= FeatureLevel::V3;
        let access = remote.access.as_deref().filter(|_| has_barriers);
        let Some((placement, access)) = remote.engine.zip(access) else {
            return Ok(members);
        };
        let id = record_id(placement, &access.bucket, api.region);
        let loaded = Dependencies::load(&api.cluster.iam, &id).await;
        let dependencies = loaded.map_err(|error| {
            RequestError::unavailable(format!(
                "this region cannot select a member of the placement ({error}): nothing was \
                 changed; try again, or use a member region"
            ))
        })?;
        if dependencies.is_ordered {
            members.sort_by_key(|member| Some(*member) != dependencies.holder);
        }
        let access = BucketAccess {
            dependencies,
            ..access.clone()
        };
        let headers = &mut self.proxied.request.headers;
        headers.push((DEPENDENCIES_HEADER.to_owned(), codec::encode(&access).into()));
        self.tracked = Some((id, access.dependencies));
        Ok(members)
    }

    /// Sets the header that makes `member` catch up if another member served the preceding request.
    fn set_switch_header(&mut self, member: RegionId) {
        let headers = &mut self.proxied.request.headers;
        headers.retain(|(name, _)| name != CATCH_UP_HEADER);
        if self.engines.last_members.get(self.proxied.engine) != Some(member) {
            headers.push((CATCH_UP_HEADER.to_owned(), "true".into()));
        }
    }

    /// Reports to the health monitor that the members may have rejected the request because of its
    /// dependencies. Returns the remedy, or `None` if the request has no dependencies.
    fn report_blocked_failover(&self, placement: PlacementName) -> Option<String> {
        let (_, dependencies) = self.tracked.as_ref()?;
        let checker = &self.api.health_checker;
        for (_, change) in dependencies.frontier.iter() {
            checker
                .monitor
                .on_failover_blocked(placement, change.replica.region, checker.clock.tick());
        }
        (!dependencies.frontier.is_empty()).then(|| format!(". {FAILOVER_ADVICE}"))
    }

    /// Records the dependencies of a response for all nodes of this region.
    async fn record(&self, member: RegionId, head: &mut ProxiedResponse) -> Result<(), Failure> {
        let update = take_dependencies::<DependencyUpdate>(&mut head.headers)
            .map_err(|_| Failure::Interrupted)?
            .unwrap_or_default();
        let Some((id, earlier)) = &self.tracked else {
            return Ok(());
        };
        if !update.is_needed_after(earlier) {
            return Ok(());
        }
        let recorded = self.engines.recorder.record(self.iam, id, &update).await;
        recorded.map_err(|error| {
            Failure::Final(Problem::from(RequestError::Unavailable {
                reason: format!(
                    "{member} executed the request, but this region could not record that ({}): \
                     read the data to check, or use {member}",
                    error.describe_as_step()
                ),
                outcome_unknown: self.is_write,
            }))
        })
    }

    /// Tries the nodes in order, until one responds or a repetition would be unsafe.
    async fn run(&mut self, remote: &Remote, pin: Option<PinKey>, body: &mut RequestBody) -> HttpResult {
        let api = self.api;
        let placement = remote.placement;
        let mut connections = Vec::new();
        for region in Box::pin(self.select_members(remote)).await? {
            connections.extend(api.engines.connections(region));
        }
        let mut earlier = None;
        if let Some((pin, best)) = pin.zip(connections.first().map(|best| best.peer().region)) {
            earlier = pin.pin(&api.data, best, &self.permits.admission).await?;
            // A region that has left the placement has handed its outcomes to the members. All
            // further retries go to the same member.
            let definition = api.engines.definition(placement);
            let has_left = earlier
                .zip(definition)
                .is_some_and(|(region, found)| !found.is_linked(&region));
            if has_left && api.data.relay.active_level() >= FeatureLevel::V3 {
                earlier = remote.regions.first().copied();
            }
            connections.retain(|connection| connection.peer().region == earlier.unwrap_or(best));
        }
        let mut cause = "the links are down or paused";
        for connection in &connections {
            let result = self.attempt(connection.as_ref(), body).await;
            let attempted = (placement, connection.peer().region);
            if matches!(result, Err(Failure::NotExecuted(_))) {
                api.engines.rejections.record(attempted);
            } else {
                api.engines.rejections.clear(attempted);
            }
            cause = match result {
                Ok(response) => return Ok(response),
                Err(Failure::Final(problem)) => return Err(problem),
                Err(Failure::NotExecuted(cause)) => cause,
                Err(Failure::Interrupted) if self.is_write => {
                    return Err(unknown_outcome("the request", connection.peer().region));
                }
                Err(Failure::Interrupted) if self.proxied.is_streamed => break,
                Err(Failure::Interrupted) => "the link failed",
            };
        }
        if let Some(region) = earlier {
            return Err(unknown_outcome(
                "an earlier attempt with this idempotency key",
                region,
            ));
        }
        let advice = connections
            .first()
            .and_then(|_| self.report_blocked_failover(placement));
        let regions: Vec<_> = remote.regions.iter().map(RegionId::as_str).collect();
        Err(Problem::from(RequestError::unavailable(format!(
            "placement {placement} cannot be reached from {} because {cause}: nothing was changed; \
             try again, or send the request to {}{}",
            api.region,
            regions.join(" or "),
            advice.unwrap_or_default()
        ))))
    }

    async fn attempt(
        &mut self,
        connection: &dyn Connection,
        body: &mut RequestBody,
    ) -> Result<Response<Body>, Failure> {
        let member = connection.peer().region;
        self.set_switch_header(member);
        let permits = Arc::clone(&self.permits);
        let (outgoing, mut incoming) =
            client::send(self.api, connection, &mut self.proxied, permits, ACCEPT_TIMEOUT).await?;
        let head = tokio::select! {
            biased;
            head = incoming.response() => head,
            Err(problem) = upload(&outgoing, body), if self.proxied.is_streamed => return Err(Failure::Final(problem)),
        };
        let mut head = head.ok_or(Failure::Interrupted)?;
        self.engines.last_members.set(self.proxied.engine, member);
        Box::pin(self.record(member, &mut head)).await?;
        self.response(head, incoming).ok_or(Failure::Interrupted)
    }

    /// Builds the client's response. The member cannot set cookies or affect the connection.
    fn response(&self, head: ProxiedResponse, incoming: Incoming) -> Option<Response<Body>> {
        let keep = |name: &str| {
            !matches!(
                name,
                "connection" | "keep-alive" | "set-cookie" | "transfer-encoding" | "upgrade"
            )
        };
        let body = incoming.into_body(head.length);
        let mut response = client::build_response(head.status, head.headers, keep, body)?;
        if head.is_open_ended {
            // A change feed would otherwise delay the shutdown of this node.
            let admissions = Arc::clone(&self.api.admissions);
            let stopped = async move { admissions.stopped().await };
            response = response.map(|body| Body::from_stream(body.into_data_stream().take_until(stopped)));
            response.extensions_mut().insert(OpenEndedResponse);
        }
        response.extensions_mut().insert(CountedResponse);
        response.extensions_mut().insert(Routed::Remotely);
        Some(response)
    }
}

fn unknown_outcome(subject: &str, region: RegionId) -> Problem {
    Problem::from(RequestError::Unavailable {
        reason: format!(
            "{subject} may have been applied in {region}, which is unavailable: read the data to \
             check, or retry here with the same idempotency key when that region returns"
        ),
        outcome_unknown: true,
    })
}
