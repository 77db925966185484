//! Connects this crate to the scenarios in `tests/integrations/cases/clients.py`.
//!
//! The argument is the configuration. Each input line is a call, and each output line is its
//! result. All are JSON, in which bytes are Latin-1 text. `client_drivers.py` has the Python
//! equivalent.

use std::time::Duration;

use atoll_client::RecordKind::{BoundedCounters, Counters, Flags, Maps, Registers, Sets, SortedSets};
use atoll_client::{
    Client, ClientError, Config, Credentials, Entry, EntryValue, Event, NameRange, Namespace, RecordKind,
    ScoreRange, Sibling, Start, Stream, Target, WatchOptions, Write, WriteResult,
};
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let settings: Value = serde_json::from_str(&std::env::args().nth(1).ok_or("no configuration")?)?;
    let from_file =
        |path: String| Credentials::provider(move || std::future::ready(std::fs::read_to_string(&path)));
    let config = Config {
        credentials: typed::<Option<_>>(&settings["token_file"]).map(from_file),
        consistency: typed(&settings["consistency"]),
        preferred_region: typed(&settings["preferred_region"]),
        timeout: Duration::from_secs(typed(&settings["timeout"])),
        ca_file: typed(&settings["ca_file"]),
    };
    let client = Client::new(typed::<Vec<String>>(&settings["endpoints"]), config)?;
    let mut events = stream::empty().boxed();
    for line in std::io::stdin().lines() {
        let call: Value = serde_json::from_str(&line?)?;
        let mut client = client.clone();
        if let Some(region) = call["region"].as_str() {
            client = client.in_region(region);
        }
        if let Some(token) = call["session"].as_str() {
            client = client.with_session(token);
        }
        if let Some(level) = typed(&call["consistency"]) {
            client = client.with_consistency(level);
        }
        let namespace = client.namespace(text(&settings["namespace"]));
        let result = match run(&client, &namespace, &call, &mut events).await {
            Ok(result) => json!({ "result": result }),
            Err(ClientError::OutcomeUnknown {
                region,
                idempotency_key,
                ..
            }) => {
                json!({ "code": "outcome_unknown", "region": region, "key": idempotency_key })
            }
            Err(ClientError::MergeFailed { reason, .. }) => json!({ "code": reason }),
            Err(ClientError::Path(_) | ClientError::Setup(_) | ClientError::InvalidNumber { .. }) => {
                json!({ "code": "invalid_name" })
            }
            Err(error) => {
                json!({ "code": error.code().unwrap_or("unreachable"), "message": error.to_string() })
            }
        };
        println!("{result}");
    }
    Ok(())
}

#[allow(clippy::too_many_lines, reason = "one match arm per operation")]
async fn run(
    client: &Client,
    namespace: &Namespace,
    call: &Value,
    events: &mut Stream<Event>,
) -> Result<Value, ClientError> {
    let arguments = &call["arguments"];
    let first = text(&arguments[0]);
    let second = text(&arguments[1]);
    let writes = || Vec::from_iter(typed::<Vec<Value>>(arguments).iter().map(write));
    let reverse = call["reverse"] == true;
    let range = NameRange {
        start: call["start"].as_str(),
        end: call["end"].as_str(),
        reverse,
    };
    Ok(match text(&call["method"]) {
        "session_token" => json!(client.session_token()),
        "configure" => json!(namespace.configure(&arguments[0]).await?),
        "store_cursor" => json!(namespace.store_cursor(first, second).await?),
        "delete_consumer" => json!(namespace.delete_consumer(first).await?),
        "write" => {
            let results = match call["key"].as_str() {
                Some(key) => namespace.batch_with_key(&writes(), key).await?,
                None => namespace.batch(&writes()).await?,
            };
            let outcome = |(index, result): (usize, &WriteResult)| match text(&arguments[index][0]) {
                "expire" | "persist" => json!(result.version.is_some()),
                "increment_fields" | "increment_scores" => json!(result.values),
                _ => json!(result.value),
            };
            results.iter().enumerate().map(outcome).collect()
        }
        "concurrently" => json!(
            try_join_all(writes().into_iter().map(|write| namespace.write(write)))
                .await?
                .len()
        ),
        "get" => json!(namespace.get(first).await?.map(|found| (
            latin1(&found.value),
            found.etag,
            found.content_type,
            found.siblings.len()
        ))),
        "merged_by" => json!(namespace.get(first).await?.map(|found| found.merged_by)),
        "get_siblings" => json!(
            namespace
                .get_siblings(first)
                .await?
                .map(|found| found.siblings.len())
        ),
        "bounded_counter" => json!(namespace.bounded_counter(first).await?.map(|found| found.value)),
        "resolve" => json!(namespace.resolve(first, merge).await?.as_deref().map(latin1)),
        "counter" => json!(namespace.counter(first).await?.value),
        "flag" => json!(namespace.flag(first).await?.map(|flag| flag.value)),
        "contains" => json!(namespace.contains(first, second).await?),
        "field" => json!(
            namespace
                .field::<Value>(first, second)
                .await?
                .map(|field| (field.value, field.etag))
        ),
        "keys" => {
            collect(namespace.keys_in(kind(first), second, range), |listed| {
                json!(listed.key)
            })
            .await?
        }
        "members" => collect(namespace.members_in(first, range), Value::from).await?,
        "fields" => collect(namespace.fields_in::<Value>(first, range), |field| json!(field)).await?,
        "entries" => {
            collect(namespace.entries(kind(first), second, range), |(key, found)| {
                json!([key, entry(found)])
            })
            .await?
        }
        "read_many" => {
            let records = arguments.as_array().into_iter().flatten();
            let targets = Vec::from_iter(records.map(|record| target(&record[0], &record[1], &record[2])));
            let entries = namespace.read_many(&targets).await?;
            entries.into_iter().map(|found| found.map(entry)).collect()
        }
        "size" => {
            let size = namespace.size(kind(first), second).await?;
            json!([size.size, size.expires_at.is_some()])
        }
        "score" => json!(namespace.score(first, second).await?.map(|found| found.value)),
        "scores" => {
            let bound = |name: &str| (!call[name].is_null()).then(|| float(&call[name]));
            let range = ScoreRange {
                min: bound("min"),
                max: bound("max"),
                reverse,
            };
            let members = namespace.scores(first, range, typed(&call["limit"]));
            collect(members, |found| json!([found.member, found.score])).await?
        }
        "search" => {
            collect(namespace.search(first, second), |found| {
                json!([found.key, found.size, found.tags])
            })
            .await?
        }
        "watch" => {
            let start = match first {
                "snapshot" => Start::Snapshot,
                "cursor" => Start::Cursor(second.to_owned()),
                "consumer" => Start::Consumer(second.to_owned()),
                _ => Start::Now,
            };
            *events = namespace.watch(WatchOptions {
                start,
                prefix: typed(&call["prefix"]),
                record_type: None,
                until_caught_up: call["until_caught_up"] == true,
            });
            Value::Null
        }
        "next_event" => json!(events.try_next().await?.map(event)),
        other => panic!("unknown method {other}"),
    })
}

fn event(event: Event) -> Value {
    match event {
        Event::Checkpoint { cursor, .. } => json!(cursor),
        Event::Change(change) if change.op == "expire" => {
            json!([
                change.op,
                change.key,
                change.part,
                change.details.contains_key("expires_at")
            ])
        }
        Event::Change(change) => {
            let value = change.binary.map_or(change.value, |bytes| latin1(&bytes).into());
            json!([change.op, change.key, change.part, value])
        }
    }
}

/// Returns `[value, etag, has_ttl, sibling_count]`.
fn entry(entry: Entry) -> Value {
    let (value, siblings) = match entry.value {
        EntryValue::Register(register) => (json!(latin1(&register.value)), register.siblings.len()),
        EntryValue::Counter(value) => (json!(value), 0),
        EntryValue::Flag(enabled) => (json!(enabled), 0),
        EntryValue::Member => (json!(true), 0),
        EntryValue::Field(value) => (value, 0),
        EntryValue::Score(score) => (json!(score), 0),
        other => panic!("unknown value {other:?}"),
    };
    json!([value, entry.etag, entry.expires_at.is_some(), siblings])
}

fn target<'a>(type_name: &Value, key: &'a Value, part: &'a Value) -> Target<'a> {
    Target {
        kind: kind(text(type_name)),
        key: text(key),
        part: part.as_str(),
    }
}

/// Converts a number, or a string such as `NaN`.
fn float(value: &Value) -> f64 {
    text(value).parse().unwrap_or_else(|_| typed(value))
}

/// Converts `[constructor, key, value, options]`.
fn write(parts: &Value) -> Write {
    let key = text(&parts[1]);
    let value = &parts[2];
    let scores = || {
        typed::<Map<_, _>>(value)
            .into_iter()
            .map(|(member, score)| (member, float(&score)))
    };
    let write = match text(&parts[0]) {
        "put" => Write::put(key, Vec::from_iter(text(value).chars().map(|c| c as u8))),
        "put_json" => Write::put_json(key, value).expect("JSON values serialize"),
        "increment" => Write::increment(key, typed(value)),
        "create_bounded" => Write::create_bounded(key, typed(&value[0]), typed(&value[1])),
        "add_bounded" => Write::add_bounded(key, typed(value)),
        "add_members" => Write::add_members(key, typed::<Vec<String>>(value)),
        "remove_members" => Write::remove_members(key, typed::<Vec<String>>(value)),
        "set_fields" => Write::set_fields(key, typed::<Map<_, _>>(value)),
        "remove_fields" => Write::remove_fields(key, typed::<Vec<String>>(value)),
        "increment_fields" => Write::increment_fields(key, typed::<Map<_, _>>(value)),
        "set_scores" => Write::set_scores(key, scores()),
        "increment_scores" => Write::increment_scores(key, scores()),
        "remove_scores" => Write::remove_scores(key, typed::<Vec<String>>(value)),
        "expire" => Write::expire(
            target(&parts[1], value, &parts[3]["part"][0]),
            typed(&parts[3]["ttl_seconds"][0]),
        ),
        "persist" => Write::persist(target(&parts[1], value, &parts[3]["part"][0])),
        "set_flag" => Write::set_flag(key, typed(value)),
        "delete" => Write::delete(kind(key), text(value)),
        other => panic!("unknown write {other}"),
    };
    let options = parts[3].as_object().into_iter().flatten();
    options.fold(write, |write, (name, arguments)| match name.as_str() {
        "context" => write.context(text(&arguments[0])),
        "part" => write,
        "if_absent" => write.if_absent(),
        "if_match" => write.if_match(text(&arguments[0])),
        "ttl_seconds" => write.ttl_seconds(typed(&arguments[0])),
        other => panic!("unknown option {other}"),
    })
}

fn merge(siblings: &[Sibling]) -> Vec<u8> {
    let mut bytes: Vec<u8> = siblings
        .iter()
        .flat_map(|sibling| sibling.value.clone())
        .collect();
    bytes.sort_unstable();
    bytes
}

async fn collect<T>(items: Stream<T>, convert: fn(T) -> Value) -> Result<Value, ClientError> {
    items.map_ok(convert).try_collect().await.map(Value::Array)
}

fn kind(name: &str) -> RecordKind {
    let mut kinds = [
        Registers,
        Counters,
        Sets,
        Maps,
        SortedSets,
        Flags,
        BoundedCounters,
    ]
    .into_iter();
    kinds
        .find(|kind| kind.singular() == name)
        .expect("scenarios use valid record types")
}

fn typed<T: DeserializeOwned>(value: &Value) -> T {
    T::deserialize(value).expect("scenarios pass arguments of the right type")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}
