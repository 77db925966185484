//! `atoll delete`: deletes a register.

use atoll_client::node::types::RecordKind::Registers;
use clap::Args;

use crate::args::RecordArgs;
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};

/// Arguments of `delete`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  atoll delete packages vim

Succeeds even if the register does not exist.")]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    record: RecordArgs,
}

/// Runs `delete`.
pub(crate) async fn run(args: DeleteArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let deleting = client.write_record("delete", Registers, args.record.name(), None);
    let receipt = deleting.await?;
    context.show_if_json(&receipt)?;
    Ok(CommandOutcome::Success)
}
