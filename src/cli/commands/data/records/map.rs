//! `atoll map`: maps whose fields hold JSON.

use std::collections::BTreeMap;
use std::ffi::OsString;

use atoll_client::node::types::RecordKind::Maps;
use atoll_core::model::ids::SubKey;
use atoll_core::model::limits;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::args::{RecordArgs, ValueSource, parse_sub_key};
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::pages::Paginator;
use crate::{text, units};

/// Number of characters of an invalid value that its error message shows.
const VALUE_CHARS_SHOWN: usize = 60;

/// Subcommands of `map`.
#[derive(Debug, Subcommand)]
pub(crate) enum MapCommand {
    /// Write a field
    #[command(after_help = "Examples:
  atoll map set users alice age 42
  atoll map set users alice name '\"Alice\"'          strings need JSON quotes
  atoll map set users alice address @address.json")]
    Set(MapSetArgs),
    /// Print a field's JSON
    Get {
        #[command(flatten)]
        record: RecordArgs,
        /// Field name
        #[arg(value_parser = parse_sub_key, allow_negative_numbers = true)]
        field: SubKey,
    },
    /// Remove fields
    Remove {
        #[command(flatten)]
        record: RecordArgs,
        /// Field names
        #[arg(required = true, value_parser = parse_sub_key, allow_negative_numbers = true)]
        fields: Vec<SubKey>,
    },
    /// Delete the whole map; fields written concurrently in other regions remain
    #[command(alias = "drop")]
    Delete {
        #[command(flatten)]
        record: RecordArgs,
    },
    /// List the fields in byte order: field, tab, JSON; with --json one object per line
    Fields(FieldsArgs),
}

/// Arguments of `map set`.
#[derive(Debug, Args)]
pub(crate) struct MapSetArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// Field name, up to 1024 bytes of UTF-8
    #[arg(value_parser = parse_sub_key, allow_negative_numbers = true)]
    field: SubKey,
    /// The value as JSON; `-` reads it from stdin, `@FILE` from a file
    #[arg(allow_negative_numbers = true)]
    value: OsString,
    /// Expire the field after this time, such as 90s or 7d
    #[arg(long = "ttl", alias = "ttl-seconds", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
    ttl_seconds: Option<u64>,
}

/// Arguments of `map fields`.
#[derive(Debug, Args)]
pub(crate) struct FieldsArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// Start the listing after this field
    #[arg(long, value_name = "FIELD")]
    after: Option<String>,
    /// Maximum number of fields to list [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
}

/// Fields to write or remove.
#[derive(Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum MapChange<'a> {
    Set(BTreeMap<&'a str, &'a RawValue>),
    Remove(&'a [SubKey]),
}

/// The numbers of fields that a map update set and removed. The counts are absent if the access key
/// is not allowed to read the map.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct MapChanged {
    /// Number of fields written.
    set: Option<u64>,
    /// Number of existing fields that were removed.
    removed: Option<u64>,
}

/// A page of fields.
#[derive(Debug, Deserialize)]
struct FieldsPage {
    /// Field names and their raw JSON values.
    fields: BTreeMap<String, Box<RawValue>>,
    /// Cursor for the next page.
    next: Option<String>,
}

/// Runs `map`.
pub(crate) async fn run(command: MapCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        MapCommand::Set(args) => set(args, context).await,
        MapCommand::Get { record, field } => {
            let client = context.connection.client()?;
            let value: Option<Box<RawValue>> = client
                .read_record("get a field of", Maps, record.name(), Some(field.as_str()))
                .await?;
            let Some(value) = value else {
                let key = text::escape(record.key.as_str());
                let field = text::escape(field.as_str());
                note(&format!(
                    "error: no field \"{field}\" in map \"{key}\" of {}",
                    record.namespace
                ));
                missing::explain_record(&client, record.name(), Maps).await;
                return Ok(CommandOutcome::Negative);
            };
            context.output.json(&value)?;
            Ok(CommandOutcome::Success)
        }
        MapCommand::Remove { record, fields } => {
            let changed = send(&record, &MapChange::Remove(&fields), None, context).await?;
            if context.connection.json {
                context.output.json(&changed)?;
            } else if let Some(removed) = changed.removed {
                context
                    .output
                    .line(&format!("{} removed", text::plural(removed, "field")))?;
            }
            Ok(CommandOutcome::Success)
        }
        MapCommand::Delete { record } => {
            let client = context.connection.client()?;
            let receipt = client.write_record("delete", Maps, record.name(), None).await?;
            context.show_if_json(&receipt)?;
            Ok(CommandOutcome::Success)
        }
        MapCommand::Fields(args) => fields(args, context).await,
    }
}

async fn set(args: MapSetArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let value = parse_json(&ValueSource::parse(args.value).read_text(limits::VALUE_BYTES_MAX)?)?;
    let change = MapChange::Set(BTreeMap::from([(args.field.as_str(), &*value)]));
    let changed = send(&args.record, &change, args.ttl_seconds, context).await?;
    context.show_if_json(&changed)?;
    Ok(CommandOutcome::Success)
}

async fn send(
    record: &RecordArgs,
    change: &MapChange<'_>,
    ttl_seconds: Option<u64>,
    context: &Context,
) -> Result<MapChanged, CliError> {
    let client = context.connection.client()?;
    let changed = client.change_record("change", Maps, record.name(), (change, ttl_seconds), None);
    Ok(changed.await?)
}

/// A field with its raw JSON value, which preserves the precision of numbers.
#[derive(Serialize)]
struct Field<'a> {
    field: &'a str,
    value: &'a RawValue,
}

async fn fields(args: FieldsArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let mut pages = Paginator::new(args.after.clone(), args.limit);
    while let Some(query) = pages.query() {
        let page: FieldsPage = client
            .parts_page("list the fields of", Maps, args.record.name(), &query)
            .await?;
        if page.fields.is_empty() && query.after.is_none() {
            missing::explain_record(&client, args.record.name(), Maps).await;
        }
        for (field, value) in &page.fields {
            if context.connection.json {
                context.output.json(&Field { field, value })?;
            } else {
                context.output.line(&format!(
                    "{}\t{}",
                    text::escape(field),
                    text::json_line(value.get())
                ))?;
            }
        }
        context.output.flush()?;
        pages.advance(page.fields.len(), page.next)?;
    }
    Ok(CommandOutcome::Success)
}

/// Validates JSON and keeps it verbatim to preserve the precision of numbers.
fn parse_json(bytes: &[u8]) -> Result<Box<RawValue>, CliError> {
    serde_json::from_slice(bytes).map_err(|error| {
        let preview = text::preview(bytes, VALUE_CHARS_SHOWN);
        let hint = match std::str::from_utf8(bytes).map(str::trim) {
            Ok(word) if is_plain_word(word) => format!("; to store a string, quote it: '\"{word}\"'"),
            _ => format!(": {error}"),
        };
        CliError::Usage(format!("the value {preview} is not JSON{hint}"))
    })
}

/// Returns whether `text` is more likely an unquoted string than malformed JSON.
fn is_plain_word(text: &str) -> bool {
    !text.is_empty()
        && !text.starts_with(['{', '[', '"'])
        && !text.contains(['"', '\\', '\''])
        && !text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_kept_verbatim() {
        for json in [
            "42",
            "12345678901234567890.10",
            "\"a\"",
            "null",
            "{ \"b\": [1, 2] }",
        ] {
            assert_eq!(parse_json(json.as_bytes()).unwrap().get(), json);
        }
    }

    #[test]
    fn unquoted_string_is_rejected_with_hint() {
        let message = parse_json(b"hello").unwrap_err().to_string();
        assert_eq!(
            message,
            "the value \"hello\" is not JSON; to store a string, quote it: '\"hello\"'"
        );
        let message = parse_json(b"{\"a\":").unwrap_err().to_string();
        assert!(message.contains("EOF"), "{message}");
        assert!(matches!(parse_json(b"hello"), Err(CliError::Usage(_))));
    }

    #[test]
    fn numbers_keep_their_digits_in_listings() {
        let value = RawValue::from_string("12345678901234567890.10".to_owned()).unwrap();
        let field = Field {
            field: "n",
            value: &value,
        };
        let json = serde_json::to_string(&field).unwrap();
        assert_eq!(json, r#"{"field":"n","value":12345678901234567890.10}"#);
    }
}
