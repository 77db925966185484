//! Endpoints for change feeds and their named consumers.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use atoll_client::admin::consumers::Consumers;
use atoll_core::format::consumer::{ConsumerId, PARSED_BYTES_PER_CHARACTER};
use atoll_core::model::ids::{ConsumerName, Namespace};
use atoll_core::model::records::RecordType;
use atoll_core::model::security::policy::Permission;
use atoll_core::model::services::Selector;
use atoll_core::model::time::WallTime;
use atoll_runtime::admission::{Admission, Budget, Reservation};
use atoll_runtime::env::Clock as _;
use atoll_services::cdc::feed::{Feed, FeedStart};
use axum::http::HeaderName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::endpoints::Parameter::{Choice, Number, Text};
use crate::endpoints::Verb::{Delete, Get, Put};
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::reveals::{Reveals, Viewer};
use crate::state::DataApi;
use crate::v1::cluster::consumers::describe_consumers;
use crate::v1::data::event_stream::{EventStream, Format, StreamOptions, Subscriber};
use crate::{body, headers, path, responses};

const CURSOR_BODY_BYTES_MAX: usize = 128 * 1024;
const HEARTBEAT_MS_MIN: u64 = 100;
const HEARTBEAT_MS_DEFAULT: u64 = 10_000;
const HEARTBEAT_MS_MAX: u64 = 30_000;
const CLIENT_CLOCK_MARGIN: Duration = Duration::from_secs(1);

const TYPES: &[&str] = &[
    "register",
    "counter",
    "set",
    "map",
    "sorted_set",
    "flag",
    "bounded_counter",
    "object",
];
static LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");

pub(super) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Get,
        "/v1/data/{namespace}/changes",
        "Streams the changes to a namespace as JSON Lines, or as Server-Sent Events if the client \
         accepts `text/event-stream`.",
        Handler::Feeds("feed.read", |api, http| Box::pin(stream(api, http))),
        Reveals::Values,
        EngineChoice::Namespace,
    )
    .query(&[
        Text(
            "from",
            "Starts from `now` (the default), a `snapshot` of all records, or an RFC 3339 time",
        ),
        Text(
            "cursor",
            "Resumes after the checkpoint with this cursor, which may be from any region",
        ),
        Text(
            "consumer",
            "Resumes from the cursor that is stored under this name",
        ),
        Text("prefix", "Returns only changes to keys with this prefix"),
        Choice("type", "Returns only changes to records of this type", TYPES),
        Choice(
            "follow",
            "With `false`, ends the stream once it has caught up",
            &["true", "false"],
        ),
        Number(
            "heartbeat_ms",
            "Interval between checkpoints of an idle feed, from 100 to 30000. Defaults to 10000",
        ),
    ])
    .headers(&[Text(
        "Last-Event-ID",
        "A cursor. Takes precedence over `from`, `cursor` and `consumer`",
    )])
    .responses(
        200,
        "Change events and checkpoints",
        BodyContentType::Other("application/jsonl"),
    )
    .responses(
        410,
        "Changes after the cursor or time were erased or are no longer retained",
        BodyContentType::Other("application/problem+json"),
    ),
    Endpoint::new(
        Get,
        "/v1/data/{namespace}/consumers",
        "Lists the named consumers of a namespace's change feed.",
        Handler::Feeds("consumer.list", |api, http| Box::pin(list_consumers(api, http))),
        Reveals::Settings,
        EngineChoice::Namespace,
    )
    .responses(200, "The consumers", json::<Consumers>()),
    Endpoint::new(
        Put,
        "/v1/data/{namespace}/consumers/{consumer}",
        "Stores a cursor under a name. All regions retain the changes that follow the cursor.",
        Handler::Feeds("consumer.put", |api, http| Box::pin(put_consumer(api, http))),
        Reveals::Nothing,
        EngineChoice::Namespace,
    )
    .request_body("a cursor", CURSOR_BODY_BYTES_MAX, json::<StoredCursor>())
    .responses(204, "The cursor was stored", BodyContentType::Empty),
    Endpoint::new(
        Delete,
        "/v1/data/{namespace}/consumers/{consumer}",
        "Deletes a named consumer.",
        Handler::Feeds("consumer.delete", |api, http| {
            Box::pin(delete_consumer(api, http))
        }),
        Reveals::Nothing,
        EngineChoice::Namespace,
    )
    .responses(204, "The consumer was deleted", BodyContentType::Empty),
];

/// The position of a named consumer.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct StoredCursor {
    /// The cursor of the last checkpoint that the consumer has processed.
    cursor: String,
}

/// Parses an RFC 3339 time in UTC that is not later than `now`.
pub(crate) fn parse_past_time(text: &str, now: WallTime) -> Result<WallTime, String> {
    let time = humantime::parse_rfc3339(text)
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    match time.map(|time| WallTime::default().plus(time)) {
        // Allows for a client whose clock is slightly ahead.
        Some(time) if time <= now.plus(CLIENT_CLOCK_MARGIN) => Ok(time),
        Some(_) => Err(format!(
            "{text} is in the future: check the time zone, which must be UTC"
        )),
        None => Err(format!(
            "{text:?} is not a time: use RFC 3339 in UTC, such as 2027-01-31T12:00:00Z"
        )),
    }
}

async fn start(
    api: &DataApi,
    http: &HttpRequest<'_>,
    namespace: &Namespace,
    admission: &Admission,
) -> Result<FeedStart, Problem> {
    let resume = |text: &str| -> Result<FeedStart, Problem> {
        admission.count_body(text.len() * PARSED_BYTES_PER_CHARACTER)?;
        Ok(FeedStart::Cursor(api.feeds.decode_cursor(namespace, text)?))
    };
    // A reconnecting `EventSource` repeats its original query.
    if let Some(id) = headers::single(http.headers, &LAST_EVENT_ID)?.filter(|id| !id.is_empty()) {
        return resume(headers::text(&LAST_EVENT_ID, id)?);
    }
    Ok(
        match ["from", "cursor", "consumer"].map(|name| http.query.text(name)) {
            [None | Some("now"), None, None] => FeedStart::Now,
            [Some("snapshot"), None, None] => FeedStart::Snapshot,
            [Some(time), None, None] => {
                FeedStart::Time(parse_past_time(time, api.clock.now()).map_err(|error| {
                    Problem::invalid(format!(
                        "the query parameter \"from\" is not `now`, `snapshot` or a past time: {error}"
                    ))
                })?)
            }
            [None, Some(cursor), None] => resume(cursor)?,
            [None, None, Some(name)] => {
                FeedStart::Cursor(api.feeds.stored_cursor(namespace, path::name(name)?).await?)
            }
            _ => {
                return Err(Problem::invalid(
                    "the query has several starting points: pass only one of \"from\", \"cursor\" and \"consumer\"",
                ));
            }
        },
    )
}

fn selector(http: &HttpRequest<'_>) -> Result<Selector, Problem> {
    let record_type = http.query.text("type").map(|name| {
        let found = RecordType::ALL
            .into_iter()
            .find(|found| found.name() == name && TYPES.contains(&name));
        found.ok_or_else(|| {
            Problem::invalid(format!(
                "{name:?} is not a record type: use one of {}",
                TYPES.join(", ")
            ))
        })
    });
    Ok(Selector {
        namespace: http.namespace()?.clone(),
        prefix: http.query.key_text("prefix")?.unwrap_or_default().to_owned(),
        record_type: record_type.transpose()?,
    })
}

/// Estimates the memory that the request occupies while its feed is open. The head remains in the
/// connection's buffer, and the subscriber has copies of its values.
fn retained_bytes(http: &HttpRequest<'_>) -> usize {
    let headers = http
        .headers
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len());
    let query = ["from", "cursor", "consumer", "prefix", "heartbeat_ms"]
        .map(|name| http.query.text(name).map_or(0, str::len));
    2 * headers.chain(query).sum::<usize>()
}

async fn stream(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let heartbeat_ms = http.query.number("heartbeat_ms")?.unwrap_or(HEARTBEAT_MS_DEFAULT);
    if !(HEARTBEAT_MS_MIN..=HEARTBEAT_MS_MAX).contains(&heartbeat_ms) {
        return Err(Problem::invalid(
            "the query parameter \"heartbeat_ms\" must be from 100 to 30000",
        ));
    }
    let options = StreamOptions {
        format: Format::accepted_by(http.headers),
        follows: http.query.text("follow").is_none() || http.query.flag("follow")?,
        heartbeat: Duration::from_millis(heartbeat_ms),
    };
    let selector = selector(http)?;
    let subscriber = Subscriber::new(api, http, selector.clone());
    subscriber.authorize_feed()?;
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let start = start(api, http, &selector.namespace, &admission).await?;
    let memory = Reservation::new(&admission, Budget::FeedBytes);
    let feed = Box::pin(Feed::open(
        &api.feeds,
        selector,
        start,
        memory,
        retained_bytes(http),
    ))
    .await?;
    EventStream::respond(feed, subscriber, Arc::clone(&api.admitter), options)
}

/// Returns the namespace, if the client has `permission` on it.
fn authorize(api: &DataApi, http: &HttpRequest<'_>, permission: Permission) -> Result<Namespace, Problem> {
    Viewer::new(&api.authorizer, http).require(permission, http.namespace()?, None)?;
    http.namespace().cloned()
}

async fn list_consumers(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let namespace = http.namespace()?.clone();
    let found = api
        .feeds
        .statuses(move |id| matches!(id, ConsumerId::Feed(other, _) if *other == namespace))
        .await?;
    let mut list = describe_consumers(found);
    for consumer in &mut list.consumers {
        consumer.name = consumer.name.rsplit('/').next().unwrap_or_default().to_owned();
        // The logs are shared, so their size would reveal the activity of other tenants.
        if http.tenant().is_some() {
            consumer.retained_bytes = None;
        }
    }
    Ok(responses::json(&list))
}

async fn put_consumer(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let namespace = authorize(api, http, Permission::ManageConsumer)?;
    let StoredCursor { cursor } = body::parse_object(http.body)?;
    let _admission = api.admitter.admit(
        cursor.len() * PARSED_BYTES_PER_CHARACTER,
        http.caller.usage.as_ref(),
    )?;
    api.feeds
        .store_cursor(&namespace, path::name(http.params[1])?, &cursor)
        .await?;
    Ok(responses::no_content())
}

async fn delete_consumer(api: &DataApi, http: &HttpRequest<'_>) -> HttpResult {
    let name: ConsumerName = path::name(http.params[1])?;
    let id = ConsumerId::Feed(authorize(api, http, Permission::ManageConsumer)?, name);
    api.feeds.delete_consumer(id.to_string()).await?;
    Ok(responses::no_content())
}
