//! `atoll export`: streams the records of a namespace as JSON Lines that `atoll load` reads.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};

use atoll_client::node::types::{PageQuery, RecordKind, RecordName, RegisterResponse};
use atoll_core::model::ids::{Key, Namespace};
use atoll_core::model::limits::OPERATIONS_PER_REQUEST_MAX;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum as _};
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::client::{Client, ClientError};
use crate::client_command::Context;
use crate::commands::data::load::line::{LineType, RecordLine};
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::pages::Paginator;
use crate::retry::RequestRetries;
use crate::{limits, text};

/// Number of records read concurrently. Each buffers at most one response.
const READS_IN_FLIGHT: usize = 16;
/// Size of the members or fields at which a line ends. With escapes and one more field of the
/// maximum size, the line still fits into a batch.
const LINE_PARTS_BYTES: usize = 256 * 1024;

/// Arguments of `export`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll export shop > shop.jsonl
  atoll export shop --prefix user/42/ --type register --type map
  atoll export shop | atoll load - --namespace shop-copy

Prints one JSON object per line for registers, counters, bounded counters, sets, maps and flags. Each sibling of a register has its own line, and a large set or map has several lines. To copy objects, use `atoll object get --recursive`.

The export is not a snapshot: it may or may not include a write that happens while it runs. Exits with 1 if no record matches.")]
pub(crate) struct ExportArgs {
    /// The namespace
    namespace: Namespace,
    /// Only export keys with this prefix
    #[arg(long)]
    prefix: Option<String>,
    /// Only export this record type; may be repeated
    #[arg(long = "type", value_name = "TYPE", value_enum)]
    kinds: Vec<RecordKind>,
}

/// The fields that the listing and read responses of all record types can have.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    key: String,
    value: Option<Box<RawValue>>,
    enabled: Option<Box<RawValue>>,
    floor: Option<i64>,
    value_base64: String,
    content_type: Option<String>,
    expires_at: Option<String>,
    members: Vec<String>,
    fields: BTreeMap<String, Box<RawValue>>,
    expirations: BTreeMap<String, String>,
    next: Option<String>,
}

/// The lines for one page of a record, and the cursor of its next page.
type LinePage = (Vec<RecordLine>, Option<String>);

/// Runs `export`.
pub(crate) async fn run(args: ExportArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let shows_progress = std::io::stderr().is_terminal() && !context.output.is_terminal();
    let mut exported = 0;
    let mut skipped = 0;
    for &kind in RecordKind::value_variants() {
        if !args.kinds.is_empty() && !args.kinds.contains(&kind) {
            continue;
        }
        let source = Source {
            client: &client,
            namespace: &args.namespace,
            kind,
        };
        let mut pages = Paginator::new(None, None);
        while let Some(query) = pages.query() {
            let query = PageQuery {
                prefix: args.prefix.as_deref(),
                ..query
            };
            let page =
                with_retries(async || client.keys_page(args.namespace.as_str(), kind, &query).await).await?;
            let mut keys = Vec::new();
            for entry in &page.keys {
                let key = serde_json::from_str::<Body>(entry.get()).map_err(invalid)?.key;
                if matches!(key.as_str(), "." | "..") {
                    note(&format!(
                        "warning: skipped the key {key:?}, which cannot be part of a URL path"
                    ));
                    skipped += 1;
                } else {
                    keys.push(Key::new(&key).map_err(invalid)?);
                }
            }
            exported += source.export(&keys, context).await?;
            context.output.flush()?;
            if shows_progress {
                let _ = write!(std::io::stderr(), "{} so far\r", text::plural(exported, "record"));
            }
            pages.advance(page.keys.len(), page.next)?;
        }
    }
    if exported == 0 {
        note(&format!(
            "error: found no records to export in {}: check the namespace, --prefix and --type",
            args.namespace
        ));
        missing::explain_container(&client, args.namespace.as_str()).await;
        return Ok(CommandOutcome::Negative);
    }
    note(&format!(
        "exported {} from {}",
        text::plural(exported, "record"),
        args.namespace
    ));
    Ok(CommandOutcome::from(skipped == 0))
}

/// The records of one type in a namespace.
struct Source<'a> {
    client: &'a Client,
    namespace: &'a Namespace,
    kind: RecordKind,
}

impl Source<'_> {
    /// Prints the records in order. Returns their number, excluding any that no longer exist.
    async fn export(&self, keys: &[Key], context: &mut Context) -> Result<u64, CliError> {
        let mut exported = 0;
        // Finish each group of reads before writing, so that a slow consumer cannot time them out.
        for keys in keys.chunks(READS_IN_FLIGHT) {
            let reads = stream::iter(keys).map(|key| self.read(key, None));
            let first_pages: Vec<_> = reads.buffered(READS_IN_FLIGHT).collect().await;
            for (key, page) in keys.iter().zip(first_pages) {
                let (mut lines, mut next) = page?;
                let mut pages = Paginator::new(None, None);
                exported += u64::from(!lines.is_empty());
                loop {
                    lines.iter().try_for_each(|line| context.output.json(line))?;
                    pages.advance(lines.len(), next)?;
                    let Some(query) = pages.query() else { break };
                    (lines, next) = self.read(key, query.after).await?;
                }
            }
        }
        Ok(exported)
    }

    async fn read(&self, key: &Key, after: Option<&str>) -> Result<LinePage, CliError> {
        let client = self.client;
        let kind = self.kind;
        let name = key.as_str();
        let record = RecordName {
            namespace: self.namespace.as_str(),
            key: name,
        };
        match kind {
            RecordKind::Registers => {
                let wants_siblings = true;
                let response =
                    with_retries(async || client.register_get(record, wants_siblings).await).await?;
                Ok((register_lines(name, response)?, None))
            }
            RecordKind::Counters | RecordKind::BoundedCounters | RecordKind::Flags => {
                let read = async || client.read_expiring::<Body>(kind, record).await;
                let line = |(body, expires_at): (Body, Option<String>)| {
                    let r#type = if body.enabled.is_some() {
                        LineType::Flag
                    } else if body.floor.is_some() {
                        LineType::BoundedCounter
                    } else {
                        LineType::Counter
                    };
                    RecordLine {
                        value: body.enabled.or(body.value),
                        floor: body.floor,
                        expires_at,
                        ..RecordLine::new(r#type, name)
                    }
                };
                Ok((with_retries(read).await?.map(line).into_iter().collect(), None))
            }
            RecordKind::Sets | RecordKind::Maps => {
                let query = PageQuery {
                    prefix: None,
                    after,
                    limit: OPERATIONS_PER_REQUEST_MAX,
                };
                let read = async || client.parts_page::<Body>("export", kind, record, &query).await;
                let mut body = with_retries(read).await?;
                let next = body.next.take();
                Ok((part_lines(name, body), next))
            }
        }
    }
}

/// Returns one line per version, oldest first, so that the newest version wins if the lines are
/// loaded into a last-writer-wins namespace.
fn register_lines(key: &str, response: Option<RegisterResponse>) -> Result<Vec<RecordLine>, CliError> {
    let siblings = match response {
        None => Vec::new(),
        Some(RegisterResponse::Siblings(response)) => response.siblings,
        Some(RegisterResponse::Value(value)) => {
            let line = RecordLine::register(key, &value.bytes, value.content_type);
            return Ok(vec![RecordLine {
                expires_at: value.expires_at,
                ..line
            }]);
        }
    };
    let mut lines = Vec::new();
    for sibling in siblings.into_iter().rev() {
        let body: Body = serde_json::from_value(sibling).map_err(invalid)?;
        let value = STANDARD.decode(&body.value_base64).map_err(invalid)?;
        lines.push(RecordLine {
            sibling: !lines.is_empty(),
            expires_at: body.expires_at,
            ..RecordLine::register(key, &value, body.content_type)
        });
    }
    Ok(lines)
}

/// Splits a page of members or fields into lines of bounded size with one expiration time each.
fn part_lines(key: &str, body: Body) -> Vec<RecordLine> {
    let members = body.members.into_iter().map(|member| (member, None));
    let fields = body.fields.into_iter().map(|(name, value)| (name, Some(value)));
    let mut lines = Vec::<RecordLine>::new();
    let mut bytes = 0;
    for (name, value) in members.chain(fields) {
        let expires_at = body.expirations.get(&name).cloned();
        if bytes >= LINE_PARTS_BYTES || lines.last().is_none_or(|line| line.expires_at != expires_at) {
            let r#type = if value.is_some() {
                LineType::Map
            } else {
                LineType::Set
            };
            lines.push(RecordLine {
                expires_at,
                ..RecordLine::new(r#type, key)
            });
            bytes = 0;
        }
        bytes += name.len() + value.as_ref().map_or(0, |value| value.get().len());
        let line = lines.last_mut().expect("the first part starts a line");
        match value {
            Some(value) => {
                line.fields.get_or_insert_default().insert(name, value);
            }
            None => line.members.get_or_insert_default().push(name),
        }
    }
    lines
}

/// Repeats a read after transient failures and rate limiting.
async fn with_retries<T>(read: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let mut retries = RequestRetries::new(limits::RETRIES_DEFAULT).tolerate_rate_limit();
    loop {
        let error = match read().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let delay = retries.delay_after(&error).ok_or(error)?;
        tokio::time::sleep(delay).await;
    }
}

fn invalid(error: impl std::fmt::Display) -> CliError {
    CliError::Input(format!("the node returned an invalid record: {error}"))
}
