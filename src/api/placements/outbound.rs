//! Streams a request to a member region, and streams the response back.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Response, StatusCode, header};
use bytes::Bytes;
use futures_util::StreamExt as _;
use tokio::time::timeout;

use crate::admission::pools::Queue;
use crate::api::NativeApi;
use crate::api::access::Caller;
use crate::api::body::RequestBody;
use crate::api::placements::channel::{self, Incoming, Outgoing, Permits, Side};
use crate::api::placements::selection::PinKey;
use crate::api::placements::switching::{CATCH_UP_HEADER, PREVIOUS_MEMBER_HEADER};
use crate::api::placements::{EngineRouter, Remote, Routed};
use crate::api::problem::{HttpResult, Problem};
use crate::api::relay::{decode_headers, encode_headers};
use crate::api::s3::S3Port;
use crate::api::server::{CountedResponse, Encrypted, OpenEndedResponse};
use crate::auth::relay::{RelayCipher, StreamCipher};
use crate::coordinator::proxied_writes::{self, Access, ProxiedWrites, Served};
use crate::model::errors::RegionError;
use crate::model::feature_level::FeatureLevel;
use crate::model::hlc::WallTime;
use crate::model::ids::{Namespace, RegionId};
use crate::model::limits;
use crate::ports::clock::Clock as _;
use crate::ports::link::{Connection, Stream};
use crate::topology::peer_node::PeerNode;
use crate::wire::codec;
use crate::wire::messages::Message;
use crate::wire::relay::{ProxiedRequest, ProxiedResponse, ProxyFrame, RelayOutcome, RelayedRequest};
use crate::wire::requests::decode_response;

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

/// Returns the encryption context of a request, which prevents a replay to or from another node.
pub(super) fn request_context(from: PeerNode, to: PeerNode) -> Vec<u8> {
    format!("proxied request from {from} to {to}").into_bytes()
}

/// Executes an authenticated request in the best available region of `remote`.
pub(in crate::api) async fn proxy(
    engines: &EngineRouter,
    remote: &Remote,
    (caller, pin): (&Caller, Option<PinKey>),
    parts: &Parts,
    body: &mut RequestBody,
) -> HttpResult {
    let stopping = || RegionError::unavailable("this node is stopping: nothing was changed; try again");
    let global = engines.running(None).ok_or_else(stopping)?;
    let mut exchange = Exchange::prepare(&global.0.native, remote, caller, parts, body).await?;
    let result = Box::pin(exchange.run(remote, pin, body)).await;
    let counts = engines.counters.placements.get(remote.placement);
    match result {
        Ok(_) => counts.proxied.increment(),
        Err(_) => counts.failed.increment(),
    }
    result
}

/// Classifies a request. `body` is empty if the body is streamed.
fn access(parts: &Parts, body: &[u8]) -> Access {
    if parts.method.is_safe() {
        Access::Read
    } else if has_conditional_header(parts) || is_conditional_bulk_delete(parts, body) {
        Access::ConditionalWrite
    } else {
        Access::Write
    }
}

fn has_conditional_header(parts: &Parts) -> bool {
    let source = parts
        .headers
        .get("x-amz-copy-source")
        .and_then(|value| value.to_str().ok());
    let source = source.map(|source| format!("/{}", source.replace("%2F", "/")));
    let is_self_copy = source.is_some_and(|source| source.ends_with(parts.uri.path()));
    parts.headers.keys().any(|name| {
        let name = name.as_str();
        matches!(name, "if-match" | "if-none-match" | "if-unmodified-since")
            || name.starts_with("x-amz-if-match-")
            || (is_self_copy && name.starts_with("x-amz-copy-source-if-"))
    })
}

fn is_conditional_bulk_delete(parts: &Parts, body: &[u8]) -> bool {
    let mut parameters = parts.uri.query().unwrap_or_default().split('&');
    parameters.any(|parameter| matches!(parameter, "delete" | "delete="))
        && ["<ETag>", "<Size>", "<LastModifiedTime>"]
            .into_iter()
            .any(|tag| String::from_utf8_lossy(body).contains(tag))
}

/// An admitted request that is being proxied.
struct Exchange<'a> {
    api: &'a NativeApi,
    proxied: ProxiedRequest,
    access: Access,
    bucket: Option<Namespace>,
    /// The writes that this region had proxied to the bucket before the request.
    earlier_writes: ProxiedWrites,
    permits: Arc<Permits>,
}

impl<'a> Exchange<'a> {
    async fn prepare(
        api: &'a NativeApi,
        remote: &Remote,
        caller: &Caller,
        parts: &Parts,
        body: &mut RequestBody,
    ) -> Result<Self, Problem> {
        let admission = api.data.admitter.admit(0, caller.usage.as_ref())?;
        let acquire = |queue: Queue| admission.try_acquire(queue).ok_or_else(|| queue.exhausted());
        let queues = vec![
            acquire(Queue::ProxiedRequests)?,
            acquire(Queue::ForwardedRequests)?,
        ];
        let (mut headers, is_s3_port) = (parts.headers.clone(), parts.extensions.get::<S3Port>().is_some());
        if api.security.access.rules.auth_key.is_none() && !is_s3_port {
            headers.remove(header::AUTHORIZATION);
            headers.remove(header::COOKIE);
        }
        // Sending a small body with the head saves a round trip.
        let length = body.declared_bytes();
        let is_small = length.is_some_and(|length| length <= limits::SMALL_BODY_BYTES_MAX as u64);
        let is_streamed = body.is_unread() && (!is_small || headers.contains_key(header::EXPECT));
        let body = match is_streamed {
            true => Bytes::new(),
            false => {
                body.read(&admission, "the body", limits::SMALL_BODY_BYTES_MAX)
                    .await?
            }
        };
        let access = access(parts, &body);
        let request = RelayedRequest {
            method: parts.method.to_string(),
            uri: parts.uri.to_string(),
            headers: encode_headers(&headers),
            body,
            address: parts.extensions.get::<IpAddr>().copied(),
            is_encrypted: parts.extensions.get::<Encrypted>().is_some(),
        };
        Ok(Self {
            api,
            proxied: ProxiedRequest {
                engine: remote.engine,
                request,
                principal: caller.principal,
                is_s3_port,
                is_streamed,
                length,
                stream_key: None,
            },
            access,
            bucket: remote.bucket.clone(),
            earlier_writes: ProxiedWrites::default(),
            permits: Arc::new(Permits {
                admission,
                _queues: queues,
            }),
        })
    }

    /// Returns the bucket of an S3 request, if the feature level supports barriers.
    fn ordered_bucket(&self) -> Option<&Namespace> {
        let level = self.api.data.relay.router.peers.levels.active();
        self.bucket.as_ref().filter(|_| level >= FeatureLevel::V3)
    }

    /// Loads the bucket's earlier writes, and returns the members in order of preference.
    async fn select_members(&mut self, remote: &Remote) -> Result<Vec<RegionId>, RegionError> {
        let api = self.api;
        if let Some(bucket) = self.ordered_bucket() {
            let loaded = proxied_writes::load(&api.cluster.iam, bucket).await;
            self.earlier_writes = loaded.map_err(|error| {
                RegionError::unavailable(format!(
                    "this region cannot select a member of the placement ({error}): nothing was \
                     changed; try again, or use a member region"
                ))
            })?;
        }
        let preferred = self.earlier_writes.preferred_member(api.data.clock.now());
        let mut members = api.engines.rank(remote);
        members.sort_by_key(|member| Some(*member) != preferred);
        Ok(members)
    }

    /// Sets the header that makes `member` catch up with the members that served earlier requests.
    fn set_switch_header(&mut self, member: RegionId, now: WallTime) {
        let earlier = &self.earlier_writes;
        let switch = self
            .bucket
            .as_ref()
            .and_then(|bucket| earlier.switch_to(member, bucket, now));
        // The writes that precede a bucket's first conditional write are not recorded.
        let is_first_release = self.bucket.is_some()
            && self.access == Access::ConditionalWrite
            && *earlier == ProxiedWrites::default();
        let headers = &mut self.proxied.request.headers;
        headers.retain(|(name, _)| name != CATCH_UP_HEADER && name != PREVIOUS_MEMBER_HEADER);
        if let Some(switch) = switch {
            let value = serde_json::to_string(&switch).expect("names and numbers are valid JSON");
            headers.push((PREVIOUS_MEMBER_HEADER.to_owned(), value.into()));
        } else if is_first_release || self.api.engines.last_members.get(self.proxied.engine) != Some(member) {
            headers.push((CATCH_UP_HEADER.to_owned(), "true".into()));
        }
    }

    /// Records for all nodes of this region that `member` has executed the request.
    async fn record(&self, member: RegionId, sent_at: WallTime) -> Result<(), Failure> {
        let Some(bucket) = self.ordered_bucket() else {
            return Ok(());
        };
        let served = Served {
            member,
            access: self.access,
            sent_at,
            earlier: &self.earlier_writes,
        };
        let recorded = proxied_writes::record(&self.api.cluster.iam, bucket, &served).await;
        recorded.map_err(|error| {
            Failure::Final(Problem::from(RegionError::Unavailable {
                reason: format!(
                    "{member} executed the request, but this region could not record that ({}): \
                     read the data to check, or use {member}",
                    error.describe_as_step()
                ),
                outcome_unknown: self.access != Access::Read,
            }))
        })
    }

    /// Tries the nodes in order, until one responds or a repetition would be unsafe.
    async fn run(&mut self, remote: &Remote, pin: Option<PinKey>, body: &mut RequestBody) -> HttpResult {
        let (api, placement) = (self.api, remote.placement);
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
            if has_left && api.data.relay.router.peers.levels.active() >= FeatureLevel::V3 {
                earlier = remote.regions.first().copied();
            }
            connections.retain(|connection| connection.peer().region == earlier.unwrap_or(best));
        }
        let mut cause = "the links are down or paused";
        for connection in connections {
            let result = self.attempt(connection.as_ref(), body).await;
            let is_rejected = matches!(result, Err(Failure::NotExecuted(_)));
            api.engines
                .rejections
                .record((placement, connection.peer().region), is_rejected);
            cause = match result {
                Ok(response) => return Ok(response),
                Err(Failure::Final(problem)) => return Err(problem),
                Err(Failure::NotExecuted(cause)) => cause,
                Err(Failure::Interrupted) if self.access != Access::Read => {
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
        let checker = &api.cluster.inspector.status.checker;
        for member in self.earlier_writes.members() {
            checker
                .monitor
                .on_failover_blocked(placement, member, checker.clock.tick());
        }
        let regions: Vec<_> = remote.regions.iter().map(RegionId::as_str).collect();
        Err(Problem::from(RegionError::unavailable(format!(
            "placement {placement} cannot be reached from {} because {cause}: nothing was changed; \
             try again, or send the request to {}{}",
            api.data.identity.region,
            regions.join(" or "),
            self.earlier_writes.failover_advice()
        ))))
    }

    async fn attempt(
        &mut self,
        connection: &dyn Connection,
        body: &mut RequestBody,
    ) -> Result<Response<Body>, Failure> {
        let member = connection.peer().region;
        let sent_at = self.api.data.clock.now();
        self.set_switch_header(member, sent_at);
        let stream = timeout(ACCEPT_TIMEOUT, self.send_head(connection)).await;
        let stream = stream.map_err(|_| Failure::Interrupted)??;
        let (cipher, permits) = (
            StreamCipher::new(self.proxied.stream_key),
            Arc::clone(&self.permits),
        );
        let (outgoing, mut incoming) = channel::open(stream, cipher, Side::Proxy, permits);
        let head = tokio::select! {
            biased;
            head = incoming.response() => head,
            Err(problem) = upload(&outgoing, body), if self.proxied.is_streamed => return Err(Failure::Final(problem)),
        };
        if head.is_some() {
            self.api.engines.last_members.set(self.proxied.engine, member);
        }
        if head
            .as_ref()
            .is_some_and(|head| matches!(head.status, 200..=299 | 412))
        {
            Box::pin(self.record(member, sent_at)).await?;
        }
        head.and_then(|head| self.response(head, incoming))
            .ok_or(Failure::Interrupted)
    }

    /// Returns the stream on which the member has accepted the request.
    async fn send_head(&mut self, connection: &dyn Connection) -> Result<Stream, Failure> {
        let api = self.api;
        let context = request_context(api.data.relay.local(), connection.peer().into());
        // During a rotation of `auth.key`, the member may have only some of this node's versions.
        for cipher in RelayCipher::all(api.security.access.rules.auth_key.as_deref()) {
            self.proxied.stream_key = cipher.new_stream_key();
            let message = Message::Proxy(cipher.seal(&context, codec::encode(&self.proxied)).into());
            let opened = connection.open_stream().await;
            let mut stream = opened.map_err(|_| Failure::NotExecuted("the link is down"))?;
            stream
                .sender
                .send(message.encode())
                .await
                .map_err(|_| Failure::Interrupted)?;
            let frame = stream.receiver.receive().await.ok().flatten();
            match frame
                .and_then(|frame| decode_response(&frame).ok())
                .ok_or(Failure::Interrupted)?
            {
                RelayOutcome::Response(_) => return Ok(stream),
                RelayOutcome::NotServing => {
                    return Err(Failure::NotExecuted(
                        "its nodes are unhealthy, starting, stopping, resyncing or missing recent writes",
                    ));
                }
                RelayOutcome::Overloaded => {
                    return Err(Failure::Final(Queue::ProxiedRequests.exhausted().into()));
                }
                RelayOutcome::KeyMismatch => {}
            }
        }
        Err(Failure::NotExecuted("the nodes do not have the same auth.key"))
    }

    /// Builds the client's response. The member cannot set cookies or affect the connection.
    fn response(&self, head: ProxiedResponse, incoming: Incoming) -> Option<Response<Body>> {
        let mut response = Response::new(incoming.into_body(head.length));
        if head.is_open_ended {
            // A change feed would otherwise delay the shutdown of this node.
            let admissions = Arc::clone(&self.api.data.admitter.admissions);
            let stopped = async move { admissions.stopped().await };
            response = response.map(|body| Body::from_stream(body.into_data_stream().take_until(stopped)));
            response.extensions_mut().insert(OpenEndedResponse);
        }
        *response.status_mut() = StatusCode::from_u16(head.status)
            .ok()
            .filter(|status| !status.is_informational())?;
        *response.headers_mut() = decode_headers(head.headers, |name| {
            !matches!(
                name,
                "connection" | "keep-alive" | "set-cookie" | "transfer-encoding" | "upgrade"
            )
        })?;
        response.extensions_mut().insert(CountedResponse);
        response.extensions_mut().insert(Routed::Remotely);
        Some(response)
    }
}

/// Sends the client's body once the member requests it. The first read triggers `100 Continue`.
async fn upload(outgoing: &Outgoing, body: &mut RequestBody) -> Result<(), Problem> {
    let mut sent = outgoing.wait_for_credit().await;
    while sent.is_some() {
        let Some(data) = body.next_frame("the body").await? else {
            outgoing.send(ProxyFrame::End).await;
            break;
        };
        sent = outgoing.send_data(data).await;
    }
    Ok(())
}

fn unknown_outcome(subject: &str, region: RegionId) -> Problem {
    Problem::from(RegionError::Unavailable {
        reason: format!(
            "{subject} may have been applied in {region}, which is unavailable: read the data to \
             check, or retry here with the same idempotency key when that region returns"
        ),
        outcome_unknown: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_on_the_target_make_a_write_conditional() {
        for (uri, name, body, is_conditional) in [
            ("/b/k", "x-amz-if-match-size", "", true),
            ("/b/source", "x-amz-copy-source-if-match", "", true),
            ("/b/k", "x-amz-copy-source-if-match", "", false),
            ("/b?delete", "accept", "<ETag>1</ETag>", true),
            ("/b?delete", "accept", "<Key>k</Key>", false),
            ("/b/k?uploadId=1", "accept", "<ETag>1</ETag>", false),
        ] {
            let request = axum::http::Request::post(uri)
                .header(name, "1")
                .header("x-amz-copy-source", "b/source");
            let (parts, ()) = request.body(()).unwrap().into_parts();
            let found = access(&parts, body.as_bytes());
            assert_eq!(
                found == Access::ConditionalWrite,
                is_conditional,
                "{uri} {name} {body}"
            );
        }
    }
}
