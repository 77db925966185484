//! `atoll conflicts`: lists and restores the losing versions in the conflict log.

use atoll_client::admin::conflicts::{Conflict, ConflictRecordType};
use atoll_core::model::ids::Namespace;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::pages::Paginator;
use crate::text;

/// Maximum number of characters to display from a losing value.
const VALUE_CHARS_SHOWN: usize = 60;

/// Arguments of `conflicts`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll conflicts --namespace packages
  atoll conflicts --json | jq -r .value_base64        the losing values
  atoll conflicts restore ID                          write a losing version again

Prints one line per losing version, starting with its time and ID. --json prints one object per
line, with the full value.")]
pub(crate) struct ConflictsArgs {
    /// Only show conflicts in this namespace
    #[arg(long)]
    namespace: Option<Namespace>,
    /// Maximum number of entries [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    #[command(subcommand)]
    command: Option<ConflictsCommand>,
}

#[derive(Debug, Subcommand)]
enum ConflictsCommand {
    /// Write a losing version again, replacing the current version in all regions
    Restore {
        /// ID that `atoll conflicts` printed for the same region
        id: String,
    },
}

/// Runs `conflicts`.
pub(crate) async fn run(args: ConflictsArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    if let Some(ConflictsCommand::Restore { id }) = &args.command {
        client.restore_conflict(id).await?;
        return Ok(CommandOutcome::Success);
    }
    let mut pages = Paginator::new(None, args.limit);
    while let Some(query) = pages.query() {
        let namespace = args.namespace.as_ref().map(Namespace::as_str);
        let (raw, page) = client.conflicts_page(namespace, &query).await?;
        for (index, entry) in page.conflicts.iter().enumerate() {
            context.show(&raw["conflicts"][index], &describe(entry))?;
        }
        context.output.flush()?;
        pages.advance(page.conflicts.len(), page.next)?;
    }
    Ok(CommandOutcome::Success)
}

/// Formats a conflict log entry as one line, with placeholders for missing fields.
fn describe(entry: &Conflict) -> String {
    let field = |content: &str| match content {
        "" => "?".to_owned(),
        _ => text::escape(content).into_owned(),
    };
    let is_sorted_set = entry.r#type == ConflictRecordType::SortedSet;
    let value = match entry
        .value_base64
        .as_ref()
        .map(|encoded| STANDARD.decode(encoded))
    {
        // Map fields hold JSON, which has its own quotes, and scores need none.
        Some(Ok(bytes)) if entry.r#type == ConflictRecordType::Map || is_sorted_set => {
            text::preview_json(&bytes, VALUE_CHARS_SHOWN)
        }
        Some(Ok(bytes)) => text::preview(&bytes, VALUE_CHARS_SHOWN),
        _ => "(no value)".to_owned(),
    };
    let field_suffix = match &entry.field {
        Some(name) if is_sorted_set => format!(" member \"{}\"", text::escape(name)),
        Some(name) => format!(" field \"{}\"", text::escape(name)),
        None => String::new(),
    };
    format!(
        "{}  {}  {} {} \"{}\"{field_suffix}  {} lost to {}  {}  {value}",
        field(&entry.lost_at),
        field(&entry.id),
        field(&entry.namespace),
        field(entry.r#type.as_str()),
        field(&entry.key),
        field(&entry.loser),
        field(&entry.winner),
        field(entry.reason.as_str()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn describe_json(entry: serde_json::Value) -> String {
        describe(&serde_json::from_value(entry).unwrap())
    }

    #[test]
    fn entry_is_escaped_to_one_line() {
        let entry = serde_json::json!({
            "namespace": "packages", "type": "register", "key": "a\nb", "winner": "2@eu-west", "loser": "1@us-east",
            "id": "0a", "lost_at": "2025-01-01T00:00:00Z", "reason": "lww", "value_base64": STANDARD.encode("9.1\n"),
        });
        assert_eq!(
            describe_json(entry),
            "2025-01-01T00:00:00Z  0a  packages register \"a\\nb\"  1@us-east lost to 2@eu-west  lww  \"9.1\\n\""
        );
    }

    #[test]
    fn map_entry_shows_field_name_without_requoting_json() {
        let entry = serde_json::json!({
            "namespace": "shop", "type": "map", "key": "user", "field": "name", "winner": "2@eu", "loser": "1@us",
            "lost_at": "now", "reason": "concurrent_field", "value_base64": STANDARD.encode("\"Ada\""),
        });
        assert_eq!(
            describe_json(entry),
            "now  ?  shop map \"user\" field \"name\"  1@us lost to 2@eu  concurrent_field  \"Ada\""
        );
    }

    #[test]
    fn missing_fields_do_not_hide_the_entry() {
        assert!(describe_json(serde_json::json!({ "key": "a" })).contains("\"a\"  ? lost to ?"));
    }
}
