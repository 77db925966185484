//! `atoll batch`: atomically applies a JSON batch of writes to keys that share the same `{tag}`.

use std::path::PathBuf;

use atoll_core::model::ids::Namespace;
use atoll_core::model::limits;
use clap::Args;

use crate::args::{self, IdempotencyArgs, ValueSource};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};

/// Arguments of `batch`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll batch shop order.json
  echo '{\"operations\":[
    {\"op\":\"put\",\"type\":\"register\",\"key\":\"{u42}:order\",\"value\":\"7 bolts\",\"if_none_match\":\"*\"},
    {\"op\":\"add\",\"type\":\"counter\",\"key\":\"{u42}:orders\",\"add\":1}]}' | atoll batch shop -

All keys need the same tag in braces, which places them in the same partition.")]
pub(crate) struct BatchArgs {
    /// The namespace: 2 to 63 characters of a-z, 0-9 and '-'
    namespace: Namespace,
    /// JSON file in the body format of POST /v1/data/{namespace}/batch; `-` reads stdin
    file: PathBuf,
    #[command(flatten)]
    idempotency: IdempotencyArgs,
}

/// Runs `batch` and prints the response as JSON.
pub(crate) async fn run(args: BatchArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let source = if args.file.as_os_str() == "-" {
        ValueSource::Stdin
    } else {
        ValueSource::File(args.file.into_os_string())
    };
    let operations = source.read_text(limits::BATCH_BODY_BYTES_MAX)?;
    let client = context.connection.client()?;
    let key = args.idempotency.key();
    let response = client
        .batch(args.namespace.as_str(), operations, &key)
        .await
        .map_err(|error| args::with_retry_hint(error, &key))?;
    context.output.json(&response)?;
    Ok(CommandOutcome::Success)
}
