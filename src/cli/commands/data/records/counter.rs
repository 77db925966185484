//! `atoll counter`: counters that every region can update.

use atoll_client::node::types::RecordKind::Counters;
use clap::Subcommand;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use crate::args::{self, IdempotencyArgs, RecordArgs};
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome};
use crate::units;

/// Subcommands of `counter`.
#[derive(Debug, Subcommand)]
pub(crate) enum CounterCommand {
    /// Add N (1 if not given; may be negative) and print the value
    #[command(after_help = "\
Examples:
  atoll counter add visits home
  atoll counter add limits alice --ttl 60s
  atoll counter add stock bolts -12 --idempotency-key order-4711")]
    Add {
        #[command(flatten)]
        record: RecordArgs,
        /// Amount to add
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        n: i64,
        /// Expire the counter after this time, such as 90s or 7d, unless it already has a TTL
        #[arg(long = "ttl", alias = "ttl-seconds", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
        ttl_seconds: Option<u64>,
        #[command(flatten)]
        idempotency: IdempotencyArgs,
    },
    /// Print the value; 0 if the counter was never updated
    Get {
        #[command(flatten)]
        record: RecordArgs,
    },
    /// Delete the counter by canceling all updates that the endpoint's region has seen
    #[command(alias = "reset")]
    Delete {
        #[command(flatten)]
        record: RecordArgs,
    },
}

/// A counter value, kept as raw JSON because it may exceed the native integer types.
#[derive(Debug, Serialize, Deserialize)]
struct CounterValue {
    /// The counter's value. Absent if the access key may write the counter but not read it.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Box<RawValue>>,
    /// The value as a string. Present only if the number is so large that many JSON parsers would
    /// round it.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_text: Option<String>,
}

/// Runs `counter`.
pub(crate) async fn run(command: CounterCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let value: CounterValue = match command {
        CounterCommand::Add {
            record,
            n,
            ttl_seconds,
            idempotency,
        } => {
            let key = idempotency.key();
            let change = json!({"add": n});
            let added = client.change_record(
                "add to",
                Counters,
                record.name(),
                (&change, ttl_seconds),
                Some(&key),
            );
            added.await.map_err(|error| args::with_retry_hint(error, &key))?
        }
        CounterCommand::Get { record } => {
            let value = client.read_record::<CounterValue>("get", Counters, record.name(), None);
            let Some(value) = value.await? else {
                return Ok(CommandOutcome::Negative);
            };
            if value.value.as_ref().is_some_and(|number| number.get() == "0") {
                missing::explain_record(&client, record.name(), Counters).await;
            }
            value
        }
        CounterCommand::Delete { record } => {
            let receipt = client
                .write_record("delete", Counters, record.name(), None)
                .await?;
            context.show_if_json(&receipt)?;
            return Ok(CommandOutcome::Success);
        }
    };
    if context.connection.json {
        context.output.json(&value)?;
    } else if let Some(value) = value.value {
        context.output.line(value.get())?;
    }
    Ok(CommandOutcome::Success)
}
