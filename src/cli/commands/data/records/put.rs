//! `atoll put`: writes a register.

use std::ffi::OsString;
use std::path::PathBuf;

use atoll_client::node::types::PutOptions;
use clap::Args;

use crate::args::{RecordArgs, ValueSource};
use crate::client_command::Context;
use crate::commands::data::records::get::write_file;
use crate::error::{CliError, CommandOutcome};
use crate::units;

/// Arguments of `put`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  atoll put packages vim 9.1
  atoll put assets logo.png @logo.png --content-type image/png
  date | atoll put facts now -
  atoll put sessions abc '{\"user\":1}' --content-type application/json --ttl 1h")]
pub(crate) struct PutArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// The value; `-` reads stdin and `@FILE` reads a file (use stdin for text that starts with
    /// `@`)
    #[arg(allow_negative_numbers = true)]
    value: OsString,
    /// Content type to store with the value [default: text/plain for a text argument, otherwise
    /// application/octet-stream]
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,
    /// Expire the register after this time, such as 90s or 7d
    #[arg(long = "ttl", alias = "ttl-seconds", value_name = "DURATION", value_parser = units::as_seconds(1..=u64::MAX))]
    ttl_seconds: Option<u64>,
    /// Replace exactly the concurrent versions that `get` showed with this context
    #[arg(long, value_name = "CONTEXT")]
    context: Option<String>,
    /// Read the context from a file written by `get --context-file`, and update the file after the
    /// write
    #[arg(long, value_name = "FILE", conflicts_with = "context")]
    context_file: Option<PathBuf>,
}

/// Runs `put`.
pub(crate) async fn run(args: PutArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let source = ValueSource::parse(args.value);
    let is_literal = matches!(source, ValueSource::Literal(_));
    let value = source.read()?;
    let content_type = match &args.content_type {
        Some(content_type) => content_type.as_str(),
        None if is_literal && std::str::from_utf8(&value).is_ok() => "text/plain; charset=utf-8",
        None => "application/octet-stream",
    };
    let causal_context = match &args.context_file {
        Some(file) => Some(std::fs::read_to_string(file).map_err(|source| {
            CliError::io(
                format!("read {}, which `atoll get --context-file` writes", file.display()),
                source,
            )
        })?),
        None => args.context,
    };
    let options = PutOptions {
        content_type: Some(content_type),
        ttl_seconds: args.ttl_seconds,
        context: causal_context.as_deref().map(str::trim_ascii),
    };
    let client = context.connection.client()?;
    let receipt = client.register_put(args.record.name(), value, &options).await?;
    if let (Some(file), Some(new_context)) = (&args.context_file, &receipt.context) {
        write_file(file, new_context.as_bytes())?;
    }
    context.show_if_json(&receipt)?;
    Ok(CommandOutcome::Success)
}
