//! `atoll get`: reads one register byte for byte, or several registers as lines.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use atoll_client::Target;
use atoll_client::node::types::{RecordKind, RecordName, RegisterResponse, RegisterValue, Siblings};
use atoll_core::model::ids::Key;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use serde::Deserialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::args::{RecordArgs, parse_key};
use crate::client::Client;
use crate::client_command::Context;
use crate::commands::data::{keys, missing};
use crate::error::{CliError, CommandOutcome, note};
use crate::output::replacement_options;
use crate::text;

/// Arguments of `get`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll get packages vim
  atoll get assets logo.png --output logo.png
  atoll get packages vim --json          value with version, content type and session token
  atoll get packages vim git curl

With one key, writes the raw value to stdout. With several keys, prints the key, a tab and the value on one line each, escaped as by `atoll list`; --json prints one object per key.

For concurrent editing in a namespace with the siblings policy:
  atoll get wiki home --output home.md --context-file home.read
  atoll put wiki home @home.md --context-file home.read
The write then replaces only the versions that were read.

The exit code is 1 if a register does not exist or has several concurrent versions (only in namespaces that keep siblings). --json shows the versions, and `atoll put --context` replaces them.")]
pub(crate) struct GetArgs {
    #[command(flatten)]
    record: RecordArgs,
    /// More keys to read with the same request, up to 1000 in total
    #[arg(
        value_parser = parse_key, allow_negative_numbers = true,
        conflicts_with_all = ["output", "context_file", "siblings"]
    )]
    more_keys: Vec<Key>,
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
    if !args.more_keys.is_empty() {
        return get_many(&client, &args, context).await;
    }
    let key = text::escape(args.record.key.as_str());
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
            note(&missing::describe(
                args.record.name(),
                RecordKind::Registers,
                None,
            ));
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

/// Prints several registers in the order of the arguments.
async fn get_many(
    client: &Client,
    args: &GetArgs,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    #[derive(Deserialize)]
    struct Response {
        results: Vec<Box<RawValue>>,
    }
    let kind = RecordKind::Registers;
    let namespace = args.record.namespace.as_str();
    let all_keys = std::iter::once(&args.record.key).chain(&args.more_keys);
    let targets = Vec::from_iter(all_keys.map(|key| Target::new(kind, key.as_str())));
    let Response { results } = client.read_many(namespace, &targets).await?;
    let mut first_missing = None;
    let mut has_siblings = false;
    for (&Target { key, .. }, result) in targets.iter().zip(&results) {
        let mut fields: BTreeMap<String, Box<RawValue>> =
            serde_json::from_str(result.get()).map_err(keys::invalid_entry)?;
        let record = RecordName { namespace, key };
        let is_found = fields.get("found").is_some_and(|found| found.get() == "true");
        if !is_found {
            first_missing.get_or_insert(record);
        }
        has_siblings |= fields.contains_key("siblings");
        if context.connection.json {
            let key = to_raw_value(key).expect("strings always serialize");
            fields.insert("key".to_owned(), key);
            context.output.json(&fields)?;
        } else if is_found {
            context.output.line(&keys::value_line(key, result.get())?)?;
        } else {
            note(&missing::describe(record, kind, None));
        }
    }
    if let Some(record) = first_missing {
        missing::explain_record(client, record, kind).await;
    }
    Ok(CommandOutcome::from(first_missing.is_none() && !has_siblings))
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
