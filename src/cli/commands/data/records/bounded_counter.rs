//! `atoll bounded-counter`: counters that never drop below a floor.

use std::collections::BTreeMap;

use atoll_client::node::types::RecordKind::BoundedCounters;
use atoll_core::model::ids::RegionId;
use clap::Subcommand;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::args::{self, IdempotencyArgs, RecordArgs};
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};

/// Subcommands of `bounded-counter`.
#[derive(Debug, Subcommand)]
pub(crate) enum BoundedCommand {
    /// Create a bounded counter; fails if it exists
    Create {
        #[command(flatten)]
        record: RecordArgs,
        /// The initial value
        #[arg(allow_negative_numbers = true)]
        value: i64,
        /// The lowest allowed value
        #[arg(long, default_value_t = 0, allow_negative_numbers = true)]
        floor: i64,
    },
    /// Add N, which may be negative, and print the value
    #[command(after_help = "\
Examples:
  atoll bounded-counter add shop tickets -2 --idempotency-key order-4711")]
    Add {
        #[command(flatten)]
        record: RecordArgs,
        /// Amount to add
        #[arg(allow_negative_numbers = true)]
        n: i64,
        #[command(flatten)]
        idempotency: IdempotencyArgs,
    },
    /// Print the value
    Get {
        #[command(flatten)]
        record: RecordArgs,
        /// Also print the floor and the rights of each region
        #[arg(long)]
        rights: bool,
    },
    /// Delete a bounded counter
    Delete {
        #[command(flatten)]
        record: RecordArgs,
    },
    /// Release the frozen rights of a region that was evicted or lost data, and print the value
    #[command(after_help = "\
Stop an evicted region first. Any units that it sold in lost writes are sold again, unless --sold includes them.")]
    Reclaim {
        #[command(flatten)]
        record: RecordArgs,
        /// The region whose rights are frozen
        #[arg(long, value_name = "REGION")]
        from: RegionId,
        /// Number of units that the region sold in writes that were lost
        #[arg(long, value_name = "N")]
        sold: u64,
    },
}

/// The fields that the responses can have.
#[derive(Debug, Serialize, Deserialize)]
struct State {
    value: i128,
    #[serde(skip_serializing_if = "Option::is_none")]
    floor: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rights: Option<BTreeMap<RegionId, i128>>,
}

/// Runs `bounded-counter`.
pub(crate) async fn run(command: BoundedCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let state: State = match command {
        BoundedCommand::Create { record, value, floor } => {
            let body = json!({"value": value, "floor": floor});
            let receipt = client.write_record("create", BoundedCounters, record.name(), Some((&body, None)));
            context.show_if_json(&receipt.await?)?;
            return Ok(CommandOutcome::Success);
        }
        BoundedCommand::Delete { record } => {
            let receipt = client.write_record("delete", BoundedCounters, record.name(), None);
            context.show_if_json(&receipt.await?)?;
            return Ok(CommandOutcome::Success);
        }
        BoundedCommand::Add {
            record,
            n,
            idempotency,
        } => {
            let name = record.name();
            let key = idempotency.key();
            let body = json!({"add": n});
            let added = client.change_record("add to", BoundedCounters, name, (&body, None), Some(&key));
            added.await.map_err(|error| args::with_retry_hint(error, &key))?
        }
        BoundedCommand::Get { record, rights } => {
            let state = client.read_record("get", BoundedCounters, record.name(), rights.then_some("rights"));
            let Some(state) = state.await? else {
                note(&format!(
                    "error: {} has no bounded counter {:?}",
                    record.namespace,
                    record.key.as_str()
                ));
                missing::explain_record(&client, record.name(), BoundedCounters).await;
                return Ok(CommandOutcome::Negative);
            };
            state
        }
        BoundedCommand::Reclaim { record, from, sold } => {
            client.reclaim_rights(record.name(), from.as_str(), sold).await?
        }
    };
    if context.connection.json {
        context.output.json(&state)?;
    } else if let (Some(floor), Some(rights)) = (state.floor, state.rights) {
        context.output.line(&format!("{} (floor {floor})", state.value))?;
        for (region, held) in rights {
            context.output.line(&format!("  {region}: {held}"))?;
        }
    } else {
        context.output.line(&state.value.to_string())?;
    }
    Ok(CommandOutcome::Success)
}
