//! `atoll expire` and `atoll persist`: change a TTL without rewriting the value.

use atoll_client::Target;
use atoll_client::node::types::RecordKind;
use atoll_core::model::ids::SubKey;
use clap::Args;

use crate::args::{RecordArgs, parse_sub_key};
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::units;

/// Arguments of `expire`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll expire sessions alice 30m
  atoll expire shop cart/alice 7d --type map
  atoll expire shop cart/alice 1h --type map --field coupon

The TTL of a whole set, map or sorted set also covers entries that are added later. An entry that has its own TTL expires at the earlier of the two times. The exit code is 1 if the target does not exist.")]
pub(crate) struct ExpireArgs {
    #[command(flatten)]
    pub(super) target: TargetArgs,
    /// Time from now, such as 90s or 7d; may be longer or shorter than the current TTL
    #[arg(value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
    pub(super) ttl_seconds: u64,
}

/// Arguments that identify a record, or one of its members or fields.
#[derive(Debug, Args)]
pub(crate) struct TargetArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// Record type; bounded counters cannot expire
    #[arg(long = "type", value_name = "TYPE", value_enum, default_value = "register")]
    kind: RecordKind,
    /// Only change this member of a set or sorted set, or this field of a map
    #[arg(
        long = "member", visible_alias = "field", value_name = "NAME",
        value_parser = parse_sub_key, allow_negative_numbers = true
    )]
    part: Option<SubKey>,
}

/// Sets the TTL, or removes it if `ttl_seconds` is `None`.
pub(crate) async fn run(
    args: TargetArgs,
    ttl_seconds: Option<u64>,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let record = args.record.name();
    let kind = args.kind;
    let part = args.part.as_ref().map(SubKey::as_str);
    if kind == RecordKind::BoundedCounters {
        return Err(CliError::Usage("bounded counters cannot have a TTL".to_owned()));
    }
    if part.is_some() && !kind.is_collection() {
        return Err(CliError::Usage(
            "--member and --field require --type set, map or sorted-set".to_owned(),
        ));
    }
    let client = context.connection.client()?;
    let target = Target {
        kind,
        key: record.key,
        part,
    };
    let Some(receipt) = client.change_ttl(record.namespace, target, ttl_seconds).await? else {
        note(&missing::describe(record, kind, part));
        missing::explain_type(&client, record, kind).await;
        return Ok(CommandOutcome::Negative);
    };
    context.show_if_json(&receipt)?;
    Ok(CommandOutcome::Success)
}
