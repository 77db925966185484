//! `atoll sorted-set`: strings that are ordered by a score.

use atoll_client::ScoreRange;
use atoll_client::node::types::PageQuery;
use atoll_client::node::types::RecordKind::SortedSets;
use atoll_core::model::ids::SubKey;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::collection::{Collection, CollectionCommand, IncrementArgs, parse_number};
use crate::args::{RecordArgs, parse_sub_key};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::pages::Paginator;
use crate::{text, units};

/// Subcommands of `sorted-set`.
#[derive(Debug, Subcommand)]
pub(crate) enum SortedSetCommand {
    /// Add a member, or replace its score
    #[command(
        alias = "add",
        after_help = "Example:\n  atoll sorted-set set game leaders alice 1200"
    )]
    Set {
        #[command(flatten)]
        target: MemberArgs,
        /// The score, which is stored as a 64-bit float
        #[arg(value_parser = parse_number, allow_hyphen_values = true)]
        score: Box<RawValue>,
        /// Expire the member after this time, such as 90s or 7d
        #[arg(long = "ttl", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
        ttl_seconds: Option<u64>,
    },
    /// Add to a member's score and print the result; a missing member counts as 0
    Increment {
        #[command(flatten)]
        target: MemberArgs,
        #[command(flatten)]
        args: IncrementArgs,
    },
    /// Print a member's score
    Get(MemberArgs),
    /// Remove members
    Remove {
        #[command(flatten)]
        record: RecordArgs,
        /// The members
        #[arg(required = true, value_parser = parse_sub_key, allow_negative_numbers = true)]
        members: Vec<SubKey>,
    },
    /// List the members, lowest score first: member, tab, score; with --json one object per line
    #[command(
        alias = "list",
        after_help = "Example:\n  atoll sorted-set members game leaders --min 1000 --max 2000"
    )]
    Members {
        #[command(flatten)]
        record: RecordArgs,
        /// Only list members with at least this score
        #[arg(long, value_name = "SCORE", value_parser = parse_bound, allow_hyphen_values = true)]
        min: Option<f64>,
        /// Only list members with at most this score
        #[arg(long, value_name = "SCORE", value_parser = parse_bound, allow_hyphen_values = true)]
        max: Option<f64>,
        /// List the highest score first
        #[arg(long)]
        reverse: bool,
        /// Maximum number of members to list [default: all]
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
    },
    /// List the members with the highest scores, like `members --reverse --limit N`
    Top {
        #[command(flatten)]
        record: RecordArgs,
        /// Number of members to list
        #[arg(default_value_t = 10)]
        n: u64,
    },
    #[command(flatten)]
    Collection(CollectionCommand),
}

/// Arguments that identify a member.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// The member, up to 1024 bytes of UTF-8
    #[arg(value_parser = parse_sub_key, allow_negative_numbers = true)]
    member: SubKey,
}

/// A member with its score as the node formatted it.
#[derive(Debug, Serialize, Deserialize)]
struct Member {
    member: String,
    score: Box<RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

/// Runs `sorted-set`.
pub(crate) async fn run(
    command: SortedSetCommand,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    match command {
        SortedSetCommand::Set {
            target,
            score,
            ttl_seconds,
        } => {
            let set = Collection::new(SortedSets, &target.record, context)?;
            set.set(&target.member, &score, ttl_seconds, context).await
        }
        SortedSetCommand::Increment { target, args } => {
            let set = Collection::new(SortedSets, &target.record, context)?;
            set.increment(&target.member, args, context).await
        }
        SortedSetCommand::Get(target) => {
            let set = Collection::new(SortedSets, &target.record, context)?;
            let Some(member) = set.get::<Member>(&target.member).await? else {
                return Ok(CommandOutcome::Negative);
            };
            context.show(&member, member.score.get())?;
            Ok(CommandOutcome::Success)
        }
        SortedSetCommand::Remove { record, members } => {
            let set = Collection::new(SortedSets, &record, context)?;
            set.remove(&members, context).await
        }
        SortedSetCommand::Members {
            record,
            min,
            max,
            reverse,
            limit,
        } => list(&record, ScoreRange { min, max, reverse }, limit, context).await,
        SortedSetCommand::Top { record, n } => {
            let descending = ScoreRange {
                reverse: true,
                ..ScoreRange::default()
            };
            list(&record, descending, Some(n), context).await
        }
        SortedSetCommand::Collection(command) => command.run(SortedSets, context).await,
    }
}

async fn list(
    record: &RecordArgs,
    scores: ScoreRange,
    limit: Option<u64>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let filter = PageQuery {
        scores,
        ..PageQuery::default()
    };
    let print = |members: Vec<Member>, context: &mut Context| {
        for member in &members {
            let name = text::escape(&member.member);
            context.show(member, &format!("{name}\t{}", member.score))?;
        }
        Ok(members.len())
    };
    let set = Collection::new(SortedSets, record, context)?;
    set.list(Paginator::new(None, limit), filter, context, print)
        .await
}

/// Parses a bound of a score range for clap. Unlike a score, a bound may be infinite.
fn parse_bound(text: &str) -> Result<f64, &'static str> {
    let bound = text.parse::<f64>().ok().filter(|bound| !bound.is_nan());
    bound.ok_or("expected a number, such as 10, -0.5 or 1e6")
}
