//! Connects this crate to the scenarios in `tests/integrations/cases/clients.py`.
//!
//! The argument is the configuration. Each input line is a call, and each output line is its
//! result. All are JSON, in which bytes are Latin-1 text. `client_drivers.py` has the Python
//! equivalent.

use std::time::Duration;

use atoll_client::RecordKind::{BoundedCounters, Counters, Flags, Maps, Registers, Sets};
use atoll_client::{
    Client, ClientError, Config, Credentials, Event, Namespace, RecordKind, Sibling, Start, Stream,
    WatchOptions, Write,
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
            Err(ClientError::Path(_) | ClientError::Setup(_)) => json!({ "code": "invalid_name" }),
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
            results.iter().map(|result| json!(result.value)).collect()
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
        "keys" => collect(namespace.keys(kind(first), second), |listed| json!(listed.key)).await?,
        "members" => collect(namespace.members(first), Value::from).await?,
        "fields" => collect(namespace.fields::<Value>(first), |field| json!(field)).await?,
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
        Event::Change(change) => {
            let value = change.binary.map_or(change.value, |bytes| latin1(&bytes).into());
            json!([change.op, change.key, change.part, value])
        }
    }
}

/// Converts `[constructor, key, value, options]`.
fn write(parts: &Value) -> Write {
    let key = text(&parts[1]);
    let value = &parts[2];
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
        "set_flag" => Write::set_flag(key, typed(value)),
        "delete" => Write::delete(kind(key), text(value)),
        other => panic!("unknown write {other}"),
    };
    let options = parts[3].as_object().into_iter().flatten();
    options.fold(write, |write, (name, arguments)| match name.as_str() {
        "context" => write.context(text(&arguments[0])),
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
    let mut kinds = [Registers, Counters, Sets, Maps, Flags, BoundedCounters].into_iter();
    kinds
        .find(|kind| kind.plural().starts_with(name))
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
