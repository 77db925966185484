//! `atoll set`: sets of strings.

use atoll_client::node::types::RecordKind::Sets;
use atoll_core::model::ids::SubKey;
use atoll_core::model::limits::OPERATIONS_PER_REQUEST_MAX;
use clap::{Args, Subcommand};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::BufReader;

use super::collection::{Collection, CollectionCommand};
use crate::args::{RangeArgs, RecordArgs, hint_if_terminal, parse_sub_key};
use crate::client::Client;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::limits::MEMBER_BATCH_BYTES_MAX;
use crate::lines::LineReader;
use crate::{text, units};

/// Subcommands of `set`.
#[derive(Debug, Subcommand)]
pub(crate) enum SetCommand {
    /// Add members
    #[command(after_help = "\
Examples:
  atoll set add carts alice milk bread
  seq 1000000 | atoll set add numbers all -")]
    Add {
        #[command(flatten)]
        args: SetChangeArgs,
        /// Expire the members after this time, such as 90s or 7d
        #[arg(long = "ttl", alias = "ttl-seconds", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
        ttl_seconds: Option<u64>,
    },
    /// Remove members
    Remove(SetChangeArgs),
    /// List the members in byte order, one per line, escaped as keys are by `atoll list`
    Members(MembersArgs),
    /// Check whether the set contains a member; prints true (exit code 0) or false (exit code 1)
    Contains {
        #[command(flatten)]
        record: RecordArgs,
        /// Member to check
        #[arg(value_parser = parse_sub_key, allow_negative_numbers = true)]
        member: SubKey,
    },
    #[command(flatten)]
    Collection(CollectionCommand),
}

/// Arguments of `set add` and `set remove`.
#[derive(Debug, Args)]
pub(crate) struct SetChangeArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// The members, each up to 1024 bytes of UTF-8; a single `-` reads them from stdin, one per
    /// line
    #[arg(required = true, value_parser = parse_sub_key, allow_negative_numbers = true)]
    members: Vec<SubKey>,
}

/// Arguments of `set members`.
#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    #[command(flatten)]
    record: RecordArgs,
    #[command(flatten)]
    range: RangeArgs,
    /// Print members without escaping
    #[arg(long, conflicts_with = "json")]
    raw: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Add { ttl_seconds: Option<u64> },
    Remove,
}

/// The numbers of members that a set update added and removed. The counts are absent if the access
/// key is not allowed to read the set.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SetChanged {
    /// Number of new members that were added.
    added: Option<u64>,
    /// Number of existing members that were removed.
    removed: Option<u64>,
}

/// Runs `set`.
pub(crate) async fn run(command: SetCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        SetCommand::Add { args, ttl_seconds } => change(args, Direction::Add { ttl_seconds }, context).await,
        SetCommand::Remove(args) => change(args, Direction::Remove, context).await,
        SetCommand::Collection(command) => command.run(Sets, context).await,
        SetCommand::Members(args) => members(args, context).await,
        SetCommand::Contains { record, member } => {
            let client = context.connection.client()?;
            let action = "check for a member of";
            let found = client
                .read_record::<IgnoredAny>(action, Sets, record.name(), Some(member.as_str()))
                .await?
                .is_some();
            context.output.line(if found { "true" } else { "false" })?;
            Ok(CommandOutcome::from(found))
        }
    }
}

async fn members(args: MembersArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let print = |members: Vec<String>, context: &mut Context| {
        for member in &members {
            if args.raw && !context.connection.json {
                context.output.raw_line(member)?;
            } else {
                context.show(member, &text::escape(member))?;
            }
        }
        Ok(members.len())
    };
    let set = Collection::new(Sets, &args.record, context)?;
    set.list(args.range.pages(), args.range.filter(), context, print)
        .await
}

async fn change(
    args: SetChangeArgs,
    direction: Direction,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let mut batcher = MemberBatcher {
        client: context.connection.client()?,
        record: &args.record,
        direction,
        batch: Vec::new(),
        batch_bytes: 0,
        changed: SetChanged {
            added: Some(0),
            removed: Some(0),
        },
    };
    let result = if matches!(args.members.as_slice(), [only] if only.as_str() == "-") {
        batcher.change_from_stdin().await
    } else {
        batcher.change_all(args.members.iter().cloned()).await
    };
    let (count, verb) = match direction {
        Direction::Add { .. } => (batcher.changed.added, "added"),
        Direction::Remove => (batcher.changed.removed, "removed"),
    };
    if context.connection.json {
        context.output.json(&batcher.changed)?;
    } else if let Some(count) = count.filter(|count| result.is_ok() || *count > 0) {
        context
            .output
            .line(&format!("{} {verb}", text::plural(count, "member")))?;
    }
    // Adding and removing members is idempotent, so after an error the whole command may be
    // repeated.
    result.map(|()| CommandOutcome::Success)
}

/// Adds or removes set members in batches, each small enough for one request.
struct MemberBatcher<'a> {
    client: Client,
    record: &'a RecordArgs,
    direction: Direction,
    batch: Vec<SubKey>,
    batch_bytes: usize,
    changed: SetChanged,
}

impl MemberBatcher<'_> {
    async fn change_all(&mut self, members: impl Iterator<Item = SubKey>) -> Result<(), CliError> {
        for member in members {
            self.push(member).await?;
        }
        self.send().await
    }

    async fn change_from_stdin(&mut self) -> Result<(), CliError> {
        hint_if_terminal();
        let mut lines = LineReader::new(BufReader::new(tokio::io::stdin()));
        let failed = |source| CliError::io("read members from stdin", source);
        while let Some(line) = lines.next().await.map_err(failed)? {
            let number = line.number;
            let Some(bytes) = line.bytes else {
                return Err(CliError::Input(format!("line {number} of stdin is too long")));
            };
            // Members cannot be empty, and editors often leave a trailing blank line.
            if bytes.is_empty() {
                continue;
            }
            let member = std::str::from_utf8(&bytes)
                .map_err(|_| CliError::Input(format!("line {number} of stdin is not UTF-8")))?;
            let member = SubKey::new(member)
                .map_err(|error| CliError::Input(format!("line {number} of stdin: {error}")))?;
            self.push(member).await?;
        }
        self.send().await
    }

    async fn push(&mut self, member: SubKey) -> Result<(), CliError> {
        self.batch_bytes += member.as_str().len();
        self.batch.push(member);
        if self.batch.len() >= OPERATIONS_PER_REQUEST_MAX || self.batch_bytes >= MEMBER_BATCH_BYTES_MAX {
            self.send().await?;
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<(), CliError> {
        if self.batch.is_empty() {
            return Ok(());
        }
        let members = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let (change, ttl_seconds) = match self.direction {
            Direction::Add { ttl_seconds } => (json!({ "add": members }), ttl_seconds),
            Direction::Remove => (json!({ "remove": members }), None),
        };
        let changing =
            self.client
                .change_record("change", Sets, self.record.name(), (&change, ttl_seconds), None);
        let changed: SetChanged = changing.await?;
        let sum = |total: Option<u64>, more: Option<u64>| Some(total? + more?);
        self.changed.added = sum(self.changed.added, changed.added);
        self.changed.removed = sum(self.changed.removed, changed.removed);
        Ok(())
    }
}
