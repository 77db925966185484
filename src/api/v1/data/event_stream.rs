//! Sends a change feed as an HTTP response body.
//!
//! The body reads one page whenever the connection can take more data, so a slow client buffers
//! nothing on the server. Credentials and policies are checked again for every page.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use atoll_coordinator::request::Admitter;
use atoll_core::model::records::RecordId;
use atoll_core::model::security::Grant;
use atoll_core::model::security::policy::RequestContext;
use atoll_core::model::services::{Event, Selector, Value};
use atoll_runtime::admission::Queue;
use atoll_services::cdc::feed::{ChangeJson, Feed};
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::access::{self, Caller};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::{Reveals, Viewer};
use crate::server::OpenEndedResponse;
use crate::state::{DataApi, Security};

/// Maximum time between an event and the next checkpoint. A cursor is much larger than most events,
/// so a busy feed does not send a cursor with each event.
const CHECKPOINT_DELAY: Duration = Duration::from_millis(100);

/// The framing of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    JsonLines,
    ServerSentEvents,
}

impl Format {
    pub(super) fn accepted_by(headers: &HeaderMap) -> Self {
        let mut accepted = headers
            .get_all(header::ACCEPT)
            .iter()
            .flat_map(HeaderValue::to_str);
        if accepted.any(|types| types.contains(Self::ServerSentEvents.content_type())) {
            Self::ServerSentEvents
        } else {
            Self::JsonLines
        }
    }

    fn content_type(self) -> &'static str {
        match self {
            Self::JsonLines => "application/jsonl",
            Self::ServerSentEvents => "text/event-stream",
        }
    }

    /// Appends an event. Server-Sent Events have no `event` field, so `onmessage` receives them all.
    fn append(self, output: &mut Vec<u8>, id: Option<&str>, event: &impl Serialize) {
        if self == Self::ServerSentEvents {
            output.extend(id.map(|id| format!("id: {id}\n")).unwrap_or_default().bytes());
            output.extend(b"data: ");
        }
        serde_json::to_writer(&mut *output, event).expect("events have only string keys");
        output.extend(
            if self == Self::ServerSentEvents {
                "\n\n"
            } else {
                "\n"
            }
            .bytes(),
        );
    }
}

/// The client of a feed.
pub(super) struct Subscriber {
    security: Arc<Security>,
    caller: Caller,
    authorization: Option<HeaderValue>,
    context: RequestContext,
    selector: Selector,
    reveals: Reveals,
}

impl Subscriber {
    pub(super) fn new(api: &DataApi, http: &HttpRequest<'_>, selector: Selector) -> Self {
        Self {
            security: Arc::clone(&api.security),
            caller: http.caller.clone(),
            authorization: http.headers.get(header::AUTHORIZATION).cloned(),
            context: http.context.cloned().unwrap_or_default(),
            selector,
            reveals: http.endpoint.reveals,
        }
    }

    /// Checks that the client's credentials are still valid and allow it to list the selected keys.
    /// Returns the client's current grant.
    pub(super) fn authorize_feed(&self) -> Result<Grant, Problem> {
        let grant = access::reauthenticate(&self.security, &self.caller, self.authorization.as_ref())?;
        self.viewer(&grant)
            .require_listing(&self.selector.namespace, self.selector.record_type)?;
        Ok(grant)
    }

    fn viewer<'a>(&'a self, grant: &'a Grant) -> Viewer<'a> {
        Viewer {
            authorizer: &self.security.authorizer,
            reveals: self.reveals,
            principal: self.caller.principal,
            grant,
            context: Some(&self.context),
            prefix: &self.selector.prefix,
            is_administrative: false,
        }
    }

    /// Returns whether the client could obtain the event's key and value with ordinary requests.
    fn may_read(&self, grant: &Grant, Event { row, value, .. }: &Event) -> Result<bool, Problem> {
        let tags: &[(String, String)] = match value {
            Some(Value::Object(object)) => &object.tags,
            _ => &[],
        };
        // Policies refer to the namespace without its generation.
        let record = RecordId::new(
            self.selector.namespace.clone(),
            row.record.record_type,
            row.record.key.clone(),
        );
        let version = row.sub_key.as_ref().map(|id| id.as_str());
        self.viewer(grant).may_see(&record, version, tags)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct StreamOptions {
    pub(super) format: Format,
    /// Whether the stream waits for new changes once it has caught up.
    pub(super) follows: bool,
    /// Interval between the checkpoints of an idle feed.
    pub(super) heartbeat: Duration,
}

/// The state of one response body.
pub(super) struct EventStream {
    feed: Feed,
    subscriber: Subscriber,
    admitter: Arc<Admitter>,
    options: StreamOptions,
    checkpoint_due: Instant,
    is_finished: bool,
}

impl EventStream {
    pub(super) fn respond(
        feed: Feed,
        subscriber: Subscriber,
        admitter: Arc<Admitter>,
        options: StreamOptions,
    ) -> HttpResult {
        let mut events = Box::new(Self {
            feed,
            subscriber,
            admitter,
            options,
            checkpoint_due: Instant::now(),
            is_finished: false,
        });
        // The feed may have rewound its cursor, and the client must store that before any event.
        let first = events.checkpoint()?;
        let rest = stream::unfold(events, |mut events| async {
            let chunk = events
                .next_chunk()
                .await
                .transpose()?
                .unwrap_or_else(|problem| events.fail(&problem));
            Some((chunk, events))
        });
        let body = Body::from_stream(stream::iter([first]).chain(rest).map(Ok::<_, Infallible>));
        let mut response = responses::raw(
            StatusCode::OK,
            HeaderValue::from_static(options.format.content_type()),
            body,
        );
        response.extensions_mut().insert(OpenEndedResponse);
        response.headers_mut().insert(
            header::CACHE_CONTROL,
            HeaderValue::from_static("no-store, no-transform"),
        );
        // Keeps nginx from buffering the stream.
        response
            .headers_mut()
            .insert("x-accel-buffering", HeaderValue::from_static("no"));
        Ok(response)
    }

    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Problem> {
        while !self.is_finished {
            if Instant::now() >= self.checkpoint_due || (!self.options.follows && self.feed.has_caught_up()) {
                return self.checkpoint().map(Some);
            }
            tokio::select! {
                biased;
                () = self.admitter.admissions.stopped() => {
                    return Err(Problem::unavailable("this node is stopping or reloading: resume from the last cursor"));
                }
                () = self.feed.changed() => {}
                () = sleep_until(self.checkpoint_due) => {
                    self.feed.check_progress()?;
                    continue;
                }
            }
            let chunk = Box::pin(self.read()).await?;
            if !chunk.is_empty() {
                self.checkpoint_due = self.checkpoint_due.min(Instant::now() + CHECKPOINT_DELAY);
                return Ok(Some(chunk));
            }
        }
        Ok(None)
    }

    async fn read(&mut self) -> Result<Bytes, Problem> {
        let admission = self
            .admitter
            .admit_client(0, self.subscriber.caller.usage.as_ref())?;
        let _permit = admission.acquire(Queue::Scans).await;
        let events = self.feed.read().await?;
        let grant = self.subscriber.authorize_feed()?;
        let mut output = Vec::new();
        let namespace = grant
            .name_of(&self.subscriber.selector.namespace)
            .unwrap_or_default();
        for event in &events {
            if self.subscriber.may_read(&grant, event)? {
                self.options.format.append(
                    &mut output,
                    None,
                    &ChangeJson::new(event, namespace, self.feed.placement()),
                );
            }
        }
        Ok(admission.count_response(output.into())?)
    }

    fn checkpoint(&mut self) -> Result<Bytes, Problem> {
        self.subscriber.authorize_feed()?;
        let checkpoint = self.feed.checkpoint()?;
        let mut output = Vec::new();
        self.options
            .format
            .append(&mut output, Some(&checkpoint.cursor), &checkpoint);
        let has_caught_up = self.feed.has_caught_up();
        self.checkpoint_due = Instant::now()
            + if has_caught_up {
                self.options.heartbeat
            } else {
                CHECKPOINT_DELAY
            };
        self.is_finished = has_caught_up && !self.options.follows;
        output.shrink_to_fit();
        Ok(self.feed.memory.count(output.into())?)
    }

    /// Returns the event that ends a failed stream, whose status code has already been sent.
    fn fail(&mut self, problem: &Problem) -> Bytes {
        let code = problem.code();
        let mut output = Vec::new();
        let event = json!({"event": "error", "status": code.status().as_u16(), "code": code.name(), "detail": problem.detail()});
        self.options.format.append(&mut output, None, &event);
        self.is_finished = true;
        output.into()
    }
}
