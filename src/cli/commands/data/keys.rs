//! `atoll list`: lists keys in byte order, page by page.

use atoll_client::node::types::{PageQuery, RecordKind};
use atoll_core::model::ids::Namespace;
use clap::Args;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::args::RangeArgs;
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome};
use crate::text;

/// Arguments of `list`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll list packages
  atoll list packages --prefix lib --limit 20
  atoll list shop --start order/2030-01 --end order/2030-02 --reverse --values
  atoll list packages --null | xargs -0 -n 1 atoll get packages

Prints one key per line, to both terminals and pipes. Control characters and backslashes are escaped (\\n, \\t, \\u{1b}, \\\\), so a key never spans lines. For unescaped keys, use --null, or --raw if no key contains a newline. --json prints one object per line with the size, content type and version.")]
pub(crate) struct KeysArgs {
    /// The namespace
    namespace: Namespace,
    /// Record type to list
    #[arg(long = "type", value_name = "TYPE", value_enum, default_value = "register")]
    kind: RecordKind,
    /// Only list keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// Also print the values of registers, counters or flags: key, tab, value
    #[arg(long, conflicts_with_all = ["raw", "null"])]
    values: bool,
    /// Print keys without escaping
    #[arg(long, conflicts_with_all = ["null", "json"])]
    raw: bool,
    /// Print keys without escaping, each followed by a NUL byte
    #[arg(long, short = '0', conflicts_with = "json")]
    null: bool,
}

/// An entry of a listing.
#[derive(Deserialize)]
pub(super) struct KeyEntry {
    pub(super) key: String,
}

/// The value in an entry of a listing, or in the result of a read of several keys.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EntryValue {
    #[serde(alias = "enabled")]
    value: Option<Box<RawValue>>,
    siblings: Vec<IgnoredAny>,
}

/// Formats a key and the value in its JSON `entry` as one line.
pub(super) fn value_line(key: &str, entry: &str) -> Result<String, CliError> {
    let EntryValue { value, siblings } = serde_json::from_str(entry).map_err(invalid_entry)?;
    let value = match value {
        Some(json) => serde_json::from_str(json.get()).unwrap_or_else(|_| json.get().to_owned()),
        None if siblings.is_empty() => "(binary)".to_owned(),
        None => format!("({} concurrent versions)", siblings.len()),
    };
    Ok(format!("{}\t{}", text::escape(key), text::escape(&value)))
}

pub(super) fn invalid_entry(error: impl std::fmt::Display) -> CliError {
    CliError::Input(format!("the node returned an invalid entry: {error}"))
}

/// Runs `list`.
pub(crate) async fn run(args: KeysArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    if args.values && args.kind.is_collection() {
        return Err(CliError::Usage(
            "--values is not available for collections; use `atoll export` to print their contents"
                .to_owned(),
        ));
    }
    let client = context.connection.client()?;
    let mut pages = args.range.pages();
    while let Some(PageQuery { after, limit, .. }) = pages.query() {
        let query = PageQuery {
            prefix: args.prefix.as_deref(),
            after,
            limit,
            values: args.values,
            ..args.range.filter()
        };
        let page = client
            .keys_page(args.namespace.as_str(), args.kind, &query)
            .await?;
        if page.keys.is_empty() && page.next.is_none() && query.after.is_none() {
            missing::explain_listing(&client, args.namespace.as_str(), args.kind, query.prefix).await;
        }
        for entry in &page.keys {
            print_entry(entry.get(), &args, context)?;
        }
        // Flush each page so that output streams through a pipe, and a closed pipe stops the
        // listing.
        context.output.flush()?;
        pages.advance(page.keys.len(), page.next)?;
    }
    Ok(CommandOutcome::Success)
}

fn print_entry(entry: &str, args: &KeysArgs, context: &mut Context) -> Result<(), CliError> {
    let output = &mut context.output;
    if context.connection.json {
        return output.raw_line(&text::json_line(entry));
    }
    let KeyEntry { key } = serde_json::from_str(entry).map_err(invalid_entry)?;
    if args.values {
        output.line(&value_line(&key, entry)?)
    } else if args.null {
        if key.contains('\0') {
            return Err(CliError::Input(format!(
                "the key \"{}\" contains a NUL byte: list it with --json",
                text::escape(&key)
            )));
        }
        output.bytes(key.as_bytes())?;
        output.bytes(&[0])
    } else if args.raw {
        output.raw_line(&key)
    } else {
        output.line(&text::escape(&key))
    }
}
