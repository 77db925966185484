//! `atoll export`: streams the records of a namespace as JSON Lines that `atoll load` reads.

use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Write as _};

use atoll_client::node::types::{PageQuery, RecordKind, RecordName, RegisterResponse};
use atoll_core::model::ids::Namespace;
use atoll_core::model::limits::OPERATIONS_PER_REQUEST_MAX;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum as _};
use futures_util::{StreamExt as _, stream};
use serde::Deserialize;
use serde::de::DeserializeOwned;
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

/// Number of members or fields per page, and therefore the maximum per line. Leaves room in the
/// line's batch for the operation that sets the collection's TTL.
const PAGE_PARTS_MAX: usize = OPERATIONS_PER_REQUEST_MAX - 1;

/// Arguments of `export`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll export shop > shop.jsonl
  atoll export shop --prefix user/42/ --type register --type map
  atoll export shop | atoll load - --namespace shop-copy

Prints one JSON object per line for registers, counters, bounded counters, sets, maps, sorted sets and flags. Each sibling of a register has its own line, and a large collection has several lines. To copy objects, use `atoll object get --recursive`.

The export is not a snapshot: it may or may not include a write that happens while it runs. In a sorted set with more than 999 members, it can also miss a member whose score decreases concurrently. Exits with 1 if no record matches.")]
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

/// The fields that listing entries and read responses can have, except for those of collections.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Body {
    key: String,
    value: Option<Box<RawValue>>,
    enabled: Option<Box<RawValue>>,
    floor: Option<i64>,
    value_base64: Option<String>,
    content_type: Option<String>,
    context: Option<String>,
    expires_at: Option<String>,
}

/// A page of a collection whose members have the type `M`.
#[derive(Deserialize)]
struct PartsPage<M> {
    #[serde(default = "Vec::new")]
    members: Vec<M>,
    #[serde(default)]
    fields: BTreeMap<String, Box<RawValue>>,
    /// Expiration times of set members and map fields.
    #[serde(default)]
    expirations: BTreeMap<String, String>,
    /// Expiration time of the whole collection.
    expires_at: Option<String>,
    next: Option<String>,
}

/// A member or field. A sorted set lists its members in this form.
#[derive(Deserialize)]
struct Part {
    #[serde(rename = "member")]
    name: String,
    #[serde(rename = "score")]
    value: Option<Box<RawValue>>,
    expires_at: Option<String>,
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
        // Listings do not include the floor of a bounded counter.
        let mut lists_values = matches!(
            kind,
            RecordKind::Registers | RecordKind::Counters | RecordKind::Flags
        );
        while let Some(query) = pages.query() {
            let query = PageQuery {
                prefix: args.prefix.as_deref(),
                values: lists_values,
                ..query
            };
            let list = async || client.keys_page(args.namespace.as_str(), kind, &query).await;
            let page = match with_retries(list).await {
                Err(error) if lists_values && requires_upgrade(&error) => {
                    lists_values = false;
                    continue;
                }
                // A cluster cannot contain sorted sets before it supports them.
                Err(error)
                    if kind == RecordKind::SortedSets
                        && query.after.is_none()
                        && requires_upgrade(&error) =>
                {
                    break;
                }
                page => page?,
            };
            let mut entries = Vec::new();
            for entry in &page.keys {
                let entry: Body = serde_json::from_str(entry.get()).map_err(invalid)?;
                let key = &entry.key;
                if matches!(key.as_str(), "." | "..") {
                    note(&format!(
                        "warning: skipped the key {key:?}, which cannot be part of a URL path"
                    ));
                    skipped += 1;
                } else {
                    entries.push(entry);
                }
            }
            exported += source.export(&entries, context).await?;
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
    async fn export(&self, entries: &[Body], context: &mut Context) -> Result<u64, CliError> {
        let mut exported = 0;
        // Finish each group of reads before writing, so that a slow consumer cannot time them out.
        for entries in entries.chunks(READS_IN_FLIGHT) {
            let reads = stream::iter(entries).map(|entry| self.first_page(entry));
            let first_pages: Vec<_> = reads.buffered(READS_IN_FLIGHT).collect().await;
            for (entry, page) in entries.iter().zip(first_pages) {
                let (mut lines, mut next) = page?;
                let mut pages = Paginator::new(None, None);
                exported += u64::from(!lines.is_empty());
                loop {
                    lines.iter().try_for_each(|line| context.output.json(line))?;
                    pages.advance(lines.len(), next)?;
                    let Some(query) = pages.query() else { break };
                    (lines, next) = self.read(&entry.key, query.after).await?;
                }
            }
        }
        Ok(exported)
    }

    /// Uses the value in a listing entry if the entry is complete, and otherwise reads the record.
    async fn first_page(&self, entry: &Body) -> Result<LinePage, CliError> {
        let has_value = entry.value.is_some() || entry.value_base64.is_some() || entry.enabled.is_some();
        // A register with a causal context can have siblings, which a merge handler would hide.
        if has_value && entry.context.is_none() {
            return Ok((vec![self.scalar_line(&entry.key, entry)], None));
        }
        self.read(&entry.key, None).await
    }

    fn line(&self, key: &str) -> RecordLine {
        let r#type = match self.kind {
            RecordKind::Registers => LineType::Register,
            RecordKind::Counters => LineType::Counter,
            RecordKind::BoundedCounters => LineType::BoundedCounter,
            RecordKind::Flags => LineType::Flag,
            RecordKind::Sets => LineType::Set,
            RecordKind::Maps => LineType::Map,
            RecordKind::SortedSets => LineType::SortedSet,
        };
        RecordLine::new(r#type, key)
    }

    /// Returns the line for a record that has a single value.
    fn scalar_line(&self, key: &str, body: &Body) -> RecordLine {
        RecordLine {
            value: body.enabled.as_ref().or(body.value.as_ref()).cloned(),
            value_base64: body.value_base64.clone(),
            content_type: body.content_type.clone(),
            floor: body.floor,
            expires_at: body.expires_at.clone(),
            ..self.line(key)
        }
    }

    async fn read(&self, key: &str, after: Option<&str>) -> Result<LinePage, CliError> {
        let client = self.client;
        let kind = self.kind;
        let record = RecordName {
            namespace: self.namespace.as_str(),
            key,
        };
        match kind {
            RecordKind::Registers => {
                let wants_siblings = true;
                let response =
                    with_retries(async || client.register_get(record, wants_siblings).await).await?;
                Ok((register_lines(key, response)?, None))
            }
            RecordKind::Counters | RecordKind::BoundedCounters | RecordKind::Flags => {
                let read = async || client.read_expiring::<Body>(kind, record).await;
                let line = |(body, expires_at)| RecordLine {
                    expires_at,
                    ..self.scalar_line(key, &body)
                };
                Ok((with_retries(read).await?.map(line).into_iter().collect(), None))
            }
            RecordKind::Sets | RecordKind::Maps => {
                let mut page: PartsPage<String> = self.parts_page(record, after).await?;
                let members = page.members.into_iter().map(|member| (member, None));
                let fields = page.fields.into_iter().map(|(name, value)| (name, Some(value)));
                let parts = members.chain(fields).map(|(name, value)| Part {
                    expires_at: page.expirations.remove(&name),
                    name,
                    value,
                });
                Ok((self.part_lines(key, parts, page.expires_at.as_deref()), page.next))
            }
            RecordKind::SortedSets => {
                let page: PartsPage<Part> = self.parts_page(record, after).await?;
                Ok((
                    self.part_lines(key, page.members, page.expires_at.as_deref()),
                    page.next,
                ))
            }
        }
    }

    async fn parts_page<M: DeserializeOwned>(
        &self,
        record: RecordName<'_>,
        after: Option<&str>,
    ) -> Result<PartsPage<M>, ClientError> {
        let query = PageQuery {
            after,
            limit: PAGE_PARTS_MAX,
            by_member: self.kind == RecordKind::SortedSets,
            ..PageQuery::default()
        };
        with_retries(async || self.client.parts_page("export", self.kind, record, &query).await).await
    }

    /// Splits a page of members or fields into lines of bounded size with one expiration time each.
    fn part_lines(
        &self,
        key: &str,
        parts: impl IntoIterator<Item = Part>,
        collection_expires_at: Option<&str>,
    ) -> Vec<RecordLine> {
        let mut lines = Vec::<RecordLine>::new();
        let mut bytes = 0;
        for Part {
            name,
            value,
            expires_at,
        } in parts
        {
            if bytes >= LINE_PARTS_BYTES || lines.last().is_none_or(|line| line.expires_at != expires_at) {
                lines.push(RecordLine {
                    expires_at,
                    collection_expires_at: collection_expires_at.map(str::to_owned),
                    ..self.line(key)
                });
                bytes = 0;
            }
            bytes += name.len() + value.as_ref().map_or(0, |value| value.get().len());
            let line = lines.last_mut().expect("the first part starts a line");
            let values = match self.kind {
                RecordKind::SortedSets => &mut line.scores,
                _ => &mut line.fields,
            };
            match value {
                Some(value) => {
                    values.get_or_insert_default().insert(name, value);
                }
                None => line.members.get_or_insert_default().push(name),
            }
        }
        lines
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
        let value = STANDARD
            .decode(body.value_base64.unwrap_or_default())
            .map_err(invalid)?;
        lines.push(RecordLine {
            sibling: !lines.is_empty(),
            expires_at: body.expires_at,
            ..RecordLine::register(key, &value, body.content_type)
        });
    }
    Ok(lines)
}

/// Repeats a read after transient failures and rate limiting.
async fn with_retries<T>(read: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let mut retries = RequestRetries::new(limits::RETRIES_DEFAULT).tolerate_rate_limit();
    loop {
        let error = match read().await {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        if requires_upgrade(&error) {
            return Err(error);
        }
        let delay = retries.delay_after(&error).ok_or(error)?;
        tokio::time::sleep(delay).await;
    }
}

/// Returns whether a request may have failed because the node has an older version, or because an
/// upgrade has not been finalized.
fn requires_upgrade(error: &ClientError) -> bool {
    let ClientError::Rejected { problem, .. } = error else {
        return false;
    };
    match problem.code.as_str() {
        "invalid_request" | "not_found" => true,
        "unavailable" => problem.detail.contains("atoll upgrade finalize"),
        _ => false,
    }
}

fn invalid(error: impl std::fmt::Display) -> CliError {
    CliError::Input(format!("the node returned an invalid record: {error}"))
}
