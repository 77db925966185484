//! `atoll watch`: prints the change feed of a namespace.

use std::time::Duration;

use atoll_client::node::backoff;
use atoll_client::node::feed::rejection;
use atoll_client::node::types::RecordKind;
use atoll_core::model::ids::{ConsumerName, Namespace};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::{Instant, sleep};

use crate::client::{Client, RequestPath};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::{args, text};

/// Requested interval between heartbeats, well below the timeout for a stalled feed.
const HEARTBEAT_MS: &str = "3000";

const VALUE_CHARS_MAX: usize = 120;
/// Minimum interval between updates of a named consumer.
const STORE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between updates of a named consumer whose namespace does not change.
const IDLE_STORE_INTERVAL: Duration = Duration::from_secs(30);

/// Arguments of `watch`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll watch shop --prefix cart/
  atoll watch shop --from 10m --no-follow
  atoll watch shop --from snapshot --consumer indexer --json
The command reconnects after failures, to each --endpoint in turn. Events can repeat after that.")]
pub(crate) struct WatchArgs {
    /// Namespace or bucket
    namespace: Namespace,
    /// Show only keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Show only records of this type
    #[arg(long, value_parser = type_parser())]
    r#type: Option<String>,
    /// Start from `now`, a `snapshot` of all records, a UTC time, or a duration ago such as `10m`
    #[arg(long, value_name = "START", default_value = "now", value_parser = args::absolute_time)]
    from: String,
    /// Resume from the cursor of a checkpoint, which --json prints
    #[arg(long, conflicts_with_all = ["from", "consumer"])]
    cursor: Option<String>,
    /// Store the position in the cluster under this name, and resume from there if it exists
    #[arg(long, value_name = "NAME")]
    consumer: Option<ConsumerName>,
    /// Exit after the changes that exist now
    #[arg(long)]
    no_follow: bool,
}

/// The fields that determine how a line is handled.
#[derive(Deserialize)]
struct Line {
    cursor: Option<String>,
    /// Set for an error.
    status: Option<u16>,
}

/// Accepts `object` and the record types of the other commands, and returns the name in the API.
fn type_parser() -> impl TypedValueParser<Value = String> {
    let records = RecordKind::value_variants()
        .iter()
        .filter_map(ValueEnum::to_possible_value);
    let types = records.chain([PossibleValue::new("object").alias("objects")]);
    PossibleValuesParser::new(types).map(|name| name.trim_end_matches('s').replace('-', "_"))
}

/// Runs `watch`.
pub(crate) async fn run(mut args: WatchArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let nodes = context.connection.nodes();
    let mut has_connected = false;
    let mut failures = 0;
    for node in nodes.iter().cycle() {
        let client = Client::new(node.clone(), &context.connection.options)?;
        let cursor = args.cursor.clone();
        let result = follow(&client, &mut args, &mut has_connected, context).await;
        failures = if args.cursor == cursor { failures + 1 } else { 0 };
        match result {
            Ok(()) if args.no_follow => break,
            Ok(()) => {}
            Err(CliError::Client(error))
                if error.is_temporary() && (has_connected || failures < nodes.len() as u32) =>
            {
                note(&format!("warning: {error}; reconnecting"));
            }
            Err(error) => return Err(error),
        }
        sleep(backoff::delay(failures + 1, None, backoff::jitter())).await;
    }
    Ok(CommandOutcome::Success)
}

/// Prints one response, and keeps `args.cursor` at its last checkpoint.
async fn follow(
    client: &Client,
    args: &mut WatchArgs,
    has_connected: &mut bool,
    context: &mut Context,
) -> Result<(), CliError> {
    let namespace = RequestPath::new("/v1/data").segment(args.namespace.as_str())?;
    let consumer = args
        .consumer
        .map(|name| namespace.clone().segment("consumers")?.segment(name.as_str()))
        .transpose()?;
    let path = namespace
        .segment("changes")?
        .query("heartbeat_ms", HEARTBEAT_MS)
        .query_optional("prefix", args.prefix.as_deref())
        .query_optional("type", args.r#type.as_deref())
        .query_optional("follow", args.no_follow.then_some("false"));
    let mut response = match (&args.cursor, args.consumer) {
        (Some(cursor), _) => client.open_feed(path.query("cursor", cursor)).await?,
        (None, None) => client.open_feed(path.query("from", &args.from)).await?,
        (None, Some(name)) => match client
            .open_feed(path.clone().query("consumer", name.as_str()))
            .await
        {
            Err(error) if error.is_not_found() => client.open_feed(path.query("from", &args.from)).await?,
            opened => opened?,
        },
    };
    *has_connected = true;
    let mut stored_at = None;
    let mut interval = IDLE_STORE_INTERVAL;
    while let Some(lines) = response.next_lines().await? {
        for line in lines.lines() {
            let parsed = serde_json::from_str(line)
                .map_err(|error| CliError::Input(format!("the feed has an invalid line: {error}")));
            let Line { cursor, status } = parsed?;
            if let Some(status) = status {
                return Err(rejection(status, line.as_bytes()).into());
            }
            if context.connection.json {
                context.output.raw_line(&text::json_line(line))?;
            } else if cursor.is_none() {
                context.output.line(&text::escape(&describe(line)))?;
            }
            let Some(cursor) = cursor else {
                interval = STORE_INTERVAL;
                continue;
            };
            context.output.flush()?;
            args.cursor = Some(cursor.clone());
            let is_due = args.no_follow || stored_at.is_none_or(|at: Instant| at.elapsed() >= interval);
            if is_due && let Some(consumer) = &consumer {
                client.store_cursor(consumer.clone(), cursor).await?;
                stored_at = Some(Instant::now());
                interval = IDLE_STORE_INTERVAL;
            }
        }
        context.output.flush()?;
    }
    Ok(())
}

/// Formats a change event for people.
fn describe(line: &str) -> String {
    // `Value` misreads an object with the reserved key of `serde_json`, which `RawValue` rejects.
    if serde_json::from_str::<&RawValue>(line).is_err() {
        return line.to_owned();
    }
    let event: Value = serde_json::from_str(line).unwrap_or_default();
    let field = |name: &str| event[name].as_str().map(str::to_owned);
    let part = field("member")
        .or(field("field"))
        .or(field("version_id").filter(|id| id != "null"));
    let value = match (event.get("value").or(event.get("score")), event.get("object")) {
        _ if event["op"] == "expire" => {
            Some(field("expires_at").map_or("(TTL removed)".to_owned(), |time| format!("at {time}")))
        }
        (Some(Value::String(value)), _) => {
            Some(format!("= {}", text::preview(value.as_bytes(), VALUE_CHARS_MAX)))
        }
        (Some(value), _) => Some(format!(
            "= {}",
            text::preview_json(value.to_string().as_bytes(), VALUE_CHARS_MAX)
        )),
        (_, Some(object)) if object["delete_marker"] == true => Some("(delete marker)".to_owned()),
        (_, Some(object)) => Some(format!("({} bytes)", object["size"])),
        _ => field("value_base64").map(|_| "(binary)".to_owned()),
    };
    let source = field("time").or(Some("snapshot".to_owned()));
    let part = part.map(|part| format!("[{part}]"));
    let conflict = field("conflict").map(|outcome| format!("(conflict: {outcome})"));
    let words = [
        source,
        field("region"),
        field("op"),
        field("type"),
        field("key"),
        part,
        value,
        conflict,
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_with_a_reserved_key_is_shown_unchanged() {
        assert_eq!(
            describe(r#"{"key":"k","value":{"a":1}}"#),
            r#"snapshot k = {"a":1}"#
        );
        let reserved = r#"{"key":"k","value":{"$serde_json::private::RawValue":"1"}}"#;
        assert_eq!(describe(reserved), reserved);
    }
}
