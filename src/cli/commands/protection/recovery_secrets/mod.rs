//! `atoll backup secrets`: keeps everything that a recovery needs besides the backups in one file
//! (decision 0099).

mod save;
mod unpack;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};

const FORMAT: u32 = 1;
/// The name of the cluster secret among the saved files.
const AUTH_KEY: &str = "certs/auth.key";

/// Subcommands of `backup secrets`.
#[derive(Debug, Subcommand)]
pub(crate) enum SecretsCommand {
    /// Save regions.toml, auth.key and the backups' keys, after checking that they open the backups
    ///
    /// Run this on a node. If the node cannot open every backup, repeat the command with the same
    /// file on a node that can. The file is not encrypted and grants access to all data.
    Save(save::SaveArgs),
    /// Create the configuration, certificates and secrets of a cluster that replaces a lost cluster
    Unpack(unpack::UnpackArgs),
}

impl SecretsCommand {
    pub(crate) async fn run(self, context: &mut Context) -> Result<CommandOutcome, CliError> {
        let summary = match self {
            Self::Save(args) => save::run(&args).await?,
            Self::Unpack(args) => unpack::run(&args).await?,
        };
        let mut lines = summary.messages.clone();
        lines.extend(
            summary
                .missing
                .iter()
                .map(|missing| format!("missing: {missing}")),
        );
        context.show(&summary, &lines.join("\n"))?;
        Ok(CommandOutcome::from(summary.missing.is_empty()))
    }
}

#[derive(Default, Serialize)]
struct Summary {
    messages: Vec<String>,
    /// The secrets that a recovery needs, but that the file does not have.
    missing: Vec<String>,
}

/// The contents of the file, which is stored as JSON.
#[derive(Serialize, Deserialize)]
pub struct RecoverySecrets {
    format: u32,
    /// The text of `regions.toml`.
    config: String,
    /// The backups that were opened with the saved files.
    checked_backups: BTreeSet<String>,
    /// Contents in Base64, by their path in the unpacked directory.
    files: BTreeMap<String, String>,
}

impl RecoverySecrets {
    fn read(path: &Path) -> Result<Self, CliError> {
        let secrets = serde_json::from_str::<Self>(&read_text(path)?).ok();
        secrets.filter(|secrets| secrets.format == FORMAT).ok_or_else(|| {
            CliError::Input(format!(
                "{} is not a file of recovery secrets that this version of Atoll can read: check the \
                 file name and the version",
                path.display()
            ))
        })
    }
}

/// An option of `regions.toml` that names a file.
struct FileOption<'a> {
    /// The file's path in the unpacked directory, such as `secrets/backup/main/key_file`.
    name: String,
    value: &'a mut String,
}

impl FileOption<'_> {
    fn backup(&self) -> Option<&str> {
        self.name.strip_prefix("secrets/backup/")?.split('/').next()
    }
}

/// Finds the options whose names end in `_file`, so that new options need no change here. Omits
/// `[encryption]`, because backups do not depend on root keys.
fn file_options<'a>(table: &'a mut Table, parent: &str) -> Vec<FileOption<'a>> {
    let mut options = Vec::new();
    for (key, value) in table {
        let name = format!("{parent}/{key}");
        match value {
            Value::String(value) if key.ends_with("_file") => options.push(FileOption { name, value }),
            Value::Table(table) if key != "encryption" => options.extend(file_options(table, &name)),
            Value::Array(items) => {
                for (index, table) in items.iter_mut().filter_map(Value::as_table_mut).enumerate() {
                    let id = table
                        .get("name")
                        .or(table.get("id"))
                        .and_then(Value::as_str)
                        .map_or(index.to_string(), str::to_owned);
                    options.extend(file_options(table, &format!("{name}/{id}")));
                }
            }
            _ => {}
        }
    }
    options
}

fn read_text(path: &Path) -> Result<String, CliError> {
    std::fs::read_to_string(path).map_err(|error| CliError::file("read", path, error))
}

fn absolute(path: &Path) -> Result<PathBuf, CliError> {
    std::path::absolute(path).map_err(|error| CliError::file("resolve", path, error))
}

fn invalid(error: impl std::error::Error + 'static) -> CliError {
    CliError::Input(atoll_runtime::env::error_chain(&error))
}
