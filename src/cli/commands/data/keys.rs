//! `atoll list`: lists keys in byte order, page by page.

use atoll_client::node::types::{PageQuery, RecordKind};
use atoll_core::model::ids::Namespace;
use clap::Args;
use serde::Deserialize;

use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome};
use crate::pages::Paginator;
use crate::text;

/// Arguments of `list`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll list packages
  atoll list packages --prefix lib --limit 20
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
    /// Only list keys that sort after this key
    #[arg(long, value_name = "KEY")]
    after: Option<String>,
    /// Maximum number of keys [default: all]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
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

/// Runs `list`.
pub(crate) async fn run(args: KeysArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let mut pages = Paginator::new(args.after.clone(), args.limit);
    while let Some(query) = pages.query() {
        let query = PageQuery {
            prefix: args.prefix.as_deref(),
            ..query
        };
        let page = client
            .keys_page(args.namespace.as_str(), args.kind, &query)
            .await?;
        if page.keys.is_empty() && page.next.is_none() && query.after.is_none() {
            missing::explain_listing(&client, args.namespace.as_str(), query.prefix).await;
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
    let KeyEntry { key } = serde_json::from_str(entry)
        .map_err(|error| CliError::Input(format!("the node returned an invalid listing entry: {error}")))?;
    if args.null {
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
