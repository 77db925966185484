//! `atoll flag`: Boolean flags that every region can enable or disable.

use atoll_client::node::types::RecordKind::Flags;
use clap::{Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::RecordArgs;
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::{text, units};

/// Subcommands of `flag`.
#[derive(Debug, Subcommand)]
pub(crate) enum FlagCommand {
    /// Print whether the flag is enabled or disabled; exit code 1 if it was never written
    Get {
        #[command(flatten)]
        record: RecordArgs,
    },
    /// Enable the flag; wins over a concurrent disable in another region
    Enable(WriteArgs),
    /// Disable the flag; cancels only the enables that the endpoint's region has seen
    Disable(WriteArgs),
}

/// Arguments of `flag enable` and `flag disable`.
#[derive(Debug, Args)]
pub(crate) struct WriteArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// Expire the flag after this time, such as 90s or 7d
    #[arg(long = "ttl", alias = "ttl-seconds", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
    ttl_seconds: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Flag {
    enabled: bool,
}

/// Runs `flag`.
pub(crate) async fn run(command: FlagCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let (args, action, enabled) = match command {
        FlagCommand::Get { record } => return get(&record, context).await,
        FlagCommand::Enable(args) => (args, "enable", true),
        FlagCommand::Disable(args) => (args, "disable", false),
    };
    let client = context.connection.client()?;
    let state = json!({"enabled": enabled});
    let writing = client.write_record(
        action,
        Flags,
        args.record.name(),
        Some((&state, args.ttl_seconds)),
    );
    let receipt = writing.await?;
    context.show_if_json(&receipt)?;
    Ok(CommandOutcome::Success)
}

async fn get(record: &RecordArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let flag: Option<Flag> = client.read_record("get", Flags, record.name(), None).await?;
    let Some(flag) = flag else {
        let key = text::escape(record.key.as_str());
        note(&format!("error: no flag \"{key}\" in {}", record.namespace));
        missing::explain_record(&client, record.name(), Flags).await;
        return Ok(CommandOutcome::Negative);
    };
    context.show(&flag, if flag.enabled { "enabled" } else { "disabled" })?;
    Ok(CommandOutcome::Success)
}
