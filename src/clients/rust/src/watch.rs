//! Change feeds that resume from their last checkpoint.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::attempts::Attempts;
use crate::node::feed::{FeedResponse, operation, rejection};
use crate::node::{Request, backoff};
use crate::router::Router;
use crate::session::Scope;
use crate::values::from_base64;
use crate::{ClientError, Namespace, Stream};

/// Number of missed heartbeats after which a feed counts as broken.
const MISSED_HEARTBEATS_MAX: u128 = 3;

/// The starting point of a watch.
#[derive(Debug, Clone, Default)]
pub enum Start {
    #[default]
    Now,
    /// All existing records, followed by the later changes.
    Snapshot,
    /// A past time in UTC (RFC 3339).
    Time(String),
    /// The cursor of an [`Event::Checkpoint`] from any region.
    Cursor(String),
    /// The cursor that [`Namespace::store_cursor`] stored under this name.
    Consumer(String),
}

/// Options of [`Namespace::watch`]. A cursor does not record the filters.
#[derive(Debug, Clone, Default)]
pub struct WatchOptions {
    pub start: Start,
    /// Selects keys by prefix.
    pub prefix: Option<String>,
    /// Selects `register`, `counter`, `bounded_counter`, `set`, `map`, `sorted_set`, `flag` or
    /// `object`.
    pub record_type: Option<String>,
    /// Ends the stream after the changes that exist now.
    pub until_caught_up: bool,
}

/// An event in a change feed.
#[derive(Debug, Clone, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    Change(Box<Change>),
    /// A position from which the feed can resume. A consumer that stores its position must store
    /// each checkpoint before it applies later events, because a reconnect can rewind the cursor.
    Checkpoint {
        cursor: String,
        /// Whether the initial snapshot is still in progress.
        snapshot: bool,
    },
}

/// The resulting value of one register, counter, flag, member, map field or object version.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct Change {
    /// `put` or `delete`, or `expire` if the TTL of a whole collection changed. In that case,
    /// `details` has `expires_at` unless the TTL was removed.
    pub op: String,
    #[serde(rename = "type")]
    pub record_type: String,
    pub key: String,
    /// The member, map field or object version ID.
    #[serde(alias = "member", alias = "field", alias = "version_id")]
    pub part: Option<String>,
    /// A register's text, a counter's total, a flag's state, a field's JSON or a member's score.
    #[serde(default, alias = "score")]
    pub value: Value,
    /// Replaces `value` for a binary register.
    #[serde(default, rename = "value_base64", deserialize_with = "from_base64")]
    pub binary: Option<Bytes>,
    /// The remaining fields, such as `region`, `time`, `conflict`, `siblings` and `object`.
    #[serde(flatten)]
    pub details: Map<String, Value>,
}

struct Watch {
    router: Arc<Router>,
    namespace: Namespace,
    options: WatchOptions,
    /// The open response and the index of its endpoint.
    feed: Option<(FeedResponse, usize)>,
    lines: VecDeque<String>,
    /// Number of reconnects since the last change.
    reconnects: u32,
}

pub(crate) fn events(namespace: Namespace, options: WatchOptions) -> Stream<Event> {
    let watch = Watch {
        router: Arc::clone(&namespace.client.router),
        namespace,
        options,
        feed: None,
        lines: VecDeque::new(),
        reconnects: 0,
    };
    stream::try_unfold(watch, |mut watch| async {
        Ok(watch.next().await?.map(|event| (event, watch)))
    })
    .boxed()
}

impl Watch {
    async fn next(&mut self) -> Result<Option<Event>, ClientError> {
        loop {
            let (mut feed, index) = match self.feed.take() {
                Some(open) => open,
                None => self.open().await?,
            };
            match self.read(&mut feed, index).await {
                Ok(Some(event)) => {
                    match &event {
                        Event::Checkpoint { cursor, .. } => {
                            self.options.start = Start::Cursor(cursor.clone());
                        }
                        Event::Change(_) => self.reconnects = 0,
                    }
                    self.feed = Some((feed, index));
                    return Ok(Some(event));
                }
                Ok(None) if self.options.until_caught_up => return Ok(None),
                Ok(None) => {}
                // A feed ends when its token expires. Reconnecting obtains a new token.
                Err(error) if error.is_temporary() || error.code() == Some("unauthenticated") => {
                    self.router.report(index, &error);
                    // A stalled node may still accept a new feed.
                    if error.code() == Some("unavailable") {
                        self.router.avoid(index);
                    }
                }
                Err(error) => return Err(error),
            }
            tokio::time::sleep(backoff::delay(self.reconnects, None, backoff::jitter())).await;
            self.reconnects += 1;
        }
    }

    async fn read(&mut self, feed: &mut FeedResponse, index: usize) -> Result<Option<Event>, ClientError> {
        #[derive(Deserialize)]
        struct Failure {
            status: u16,
        }
        if self.lines.is_empty() {
            let text = feed.next_lines().await?.unwrap_or_default();
            self.lines.extend(text.lines().map(str::to_owned));
        }
        let Some(line) = self.lines.pop_front() else {
            return Ok(None);
        };
        let node = self.router.node(index);
        node.parse(line.as_bytes(), &operation)
            .map_err(|error| match serde_json::from_str(&line) {
                Ok(Failure { status }) => rejection(status, line.as_bytes()),
                Err(_) => error,
            })
    }

    async fn open(&self) -> Result<(FeedResponse, usize), ClientError> {
        let client = &self.namespace.client;
        let options = &self.options;
        let stall_timeout = client.config.attempt_timeout().max(Duration::from_secs(1));
        let (name, start) = match &options.start {
            Start::Now => ("from", "now"),
            Start::Snapshot => ("from", "snapshot"),
            Start::Time(time) => ("from", time.as_str()),
            Start::Cursor(cursor) => ("cursor", cursor.as_str()),
            Start::Consumer(consumer) => ("consumer", consumer.as_str()),
        };
        let path = self
            .namespace
            .path(["changes"])?
            .query(name, start)
            .query(
                "heartbeat_ms",
                &(stall_timeout.as_millis() / MISSED_HEARTBEATS_MAX).to_string(),
            )
            .query_optional("prefix", options.prefix.as_deref())
            .query_optional("type", options.record_type.as_deref())
            .query_optional("follow", options.until_caught_up.then_some("false"));
        let request = Request::get(path);
        let mut attempts = Attempts::start(client, &request, None).await?;
        loop {
            let request = attempts.prepare(&request, &Scope::None).await?;
            match self
                .router
                .node(attempts.index)
                .stream(request, stall_timeout)
                .await
            {
                Ok(feed) => return Ok((feed, attempts.index)),
                Err(error) => attempts.retry(error).await?,
            }
        }
    }
}
