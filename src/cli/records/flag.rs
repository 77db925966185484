//! `atoll flag`: Boolean flags that every region can enable or disable.

use clap::Subcommand;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::cli::args::RecordArgs;
use crate::cli::client::types::RecordKind::Flags;
use crate::cli::client_command::Context;
use crate::cli::error::{CliError, Outcome, note};
use crate::cli::text;

/// Subcommands of `flag`.
#[derive(Debug, Subcommand)]
pub(crate) enum FlagCommand {
    /// Print whether the flag is enabled or disabled; exit code 1 if it was never written
    Get {
        #[command(flatten)]
        record: RecordArgs,
    },
    /// Enable the flag; wins over a concurrent disable in another region
    Enable {
        #[command(flatten)]
        record: RecordArgs,
    },
    /// Disable the flag; cancels only the enables that the endpoint's region has seen
    Disable {
        #[command(flatten)]
        record: RecordArgs,
    },
}

#[derive(Debug, Serialize, Deserialize)]
struct Flag {
    enabled: bool,
}

/// Runs `flag`.
pub(crate) async fn run(command: FlagCommand, context: &mut Context) -> Result<Outcome, CliError> {
    let (record, action, enabled) = match command {
        FlagCommand::Get { record } => return get(&record, context).await,
        FlagCommand::Enable { record } => (record, "enable", true),
        FlagCommand::Disable { record } => (record, "disable", false),
    };
    let client = context.connection.client()?;
    let state = json!({"enabled": enabled});
    let writing = client.write_record(action, Flags, record.name(), Some(&state));
    let receipt = writing.await?;
    context.show_if_json(&receipt)?;
    Ok(Outcome::Success)
}

async fn get(record: &RecordArgs, context: &mut Context) -> Result<Outcome, CliError> {
    let client = context.connection.client()?;
    let flag: Option<Flag> = client.read_record("get", Flags, record.name(), None).await?;
    let Some(flag) = flag else {
        let key = text::escape(record.key.as_str());
        note(&format!("atoll: no flag \"{key}\" in {}", record.namespace));
        return Ok(Outcome::Negative);
    };
    context.show(&flag, if flag.enabled { "enabled" } else { "disabled" })?;
    Ok(Outcome::Success)
}
