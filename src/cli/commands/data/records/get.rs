//! `atoll get`: reads a register, byte for byte.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use atoll_client::node::types::{RecordKind, RegisterResponse, RegisterValue, Siblings};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;

use crate::args::RecordArgs;
use crate::client_command::Context;
use crate::commands::data::missing;
use crate::error::{CliError, CommandOutcome, note};
use crate::output::replacement_options;
use crate::text;

/// Arguments of `get`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll get packages vim
  atoll get assets logo.png --output logo.png
  atoll get packages vim --json          value with version, content type and session token

For concurrent editing in a namespace with the siblings policy:
  atoll get wiki home --output home.md --context-file home.read
  atoll put wiki home @home.md --context-file home.read
The write then replaces only the versions that were read.

The exit code is 1 if the register does not exist or has several concurrent versions (only in namespaces that keep siblings). --json shows the versions, and `atoll put --context` replaces them.")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// Write the value to a file, replacing the file atomically
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Save the causal context to a file for `atoll put --context-file` (only in namespaces that
    /// keep siblings)
    #[arg(long, value_name = "FILE")]
    context_file: Option<PathBuf>,
    /// Return concurrent versions without running the namespace's merge handler
    #[arg(long)]
    siblings: bool,
}

/// Runs `get`.
pub(crate) async fn run(args: GetArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let key = text::escape(args.record.key.as_str());
    let namespace = &args.record.namespace;
    let response = client.register_get(args.record.name(), args.siblings).await?;
    let causal_context = match &response {
        Some(RegisterResponse::Value(value)) => value.receipt.context.as_deref(),
        Some(RegisterResponse::Siblings(siblings)) => Some(siblings.context.as_str()),
        None => None,
    };
    if let (Some(file), Some(causal_context)) = (&args.context_file, causal_context) {
        write_file(file, causal_context.as_bytes())?;
    }
    match response {
        None => {
            note(&format!("error: no register \"{key}\" in {namespace}"));
            missing::explain_record(&client, args.record.name(), RecordKind::Registers).await;
            Ok(CommandOutcome::Negative)
        }
        Some(RegisterResponse::Value(value)) => {
            match &args.output {
                Some(file) => write_file(file, &value.bytes)?,
                None if context.connection.json => context.output.json(&value_as_json(&value))?,
                None => context.output.value(&value.bytes)?,
            }
            Ok(CommandOutcome::Success)
        }
        Some(RegisterResponse::Siblings(siblings)) => {
            if let Some(error) = &siblings.merge_error {
                note(&format!("error: {}", text::escape(&error.detail)));
            }
            if context.connection.json {
                context.output.json(&siblings)?;
            } else {
                note(&describe_siblings(&key, &siblings));
            }
            Ok(CommandOutcome::Negative)
        }
    }
}

fn describe_siblings(key: &str, siblings: &Siblings) -> String {
    format!(
        "error: register \"{key}\" has {} concurrent versions\n\
         hint: show them with --json; resolve them with `atoll put … --context {}`",
        siblings.siblings.len(),
        text::escape(&siblings.context)
    )
}

fn value_as_json(value: &RegisterValue) -> serde_json::Value {
    serde_json::json!({
        "version": value.receipt.version,
        "session": value.receipt.session,
        "context": value.receipt.context,
        "merged_by": value.merged_by,
        "content_type": value.content_type,
        "value_base64": STANDARD.encode(&value.bytes),
    })
}

/// Writes a temporary file and renames it to `path`, so that a full disk leaves the old contents
/// intact.
pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), CliError> {
    let failed = |source| CliError::file("write", path, source);
    // Devices and pipes (`--output /dev/stderr`) are written to, not replaced.
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return std::fs::write(path, bytes).map_err(failed);
    }
    let create = |name: &Path| replacement_options(path).create_new(true).open(name);
    let dir = path.parent().unwrap_or(path);
    let mut partial = tempfile::Builder::new().make_in(dir, create).map_err(failed)?;
    partial.as_file_mut().write_all(bytes).map_err(failed)?;
    partial.persist(path).map_err(|failure| failed(failure.error))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_replaced_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logo.png");
        write_file(&path, b"first").unwrap();
        write_file(&path, b"second").unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"second");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
        let error = write_file(&dir.path().join("missing/logo.png"), b"x").unwrap_err();
        assert!(error.describe().contains("missing/logo.png"));
    }
}
