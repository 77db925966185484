//! `atoll encryption`: the state of encryption at rest, and rotation of the root key.

use std::path::PathBuf;

use atoll_client::admin::encryption::NodeEncryption;
use atoll_node::add_root_key;
use atoll_runtime::env::error_chain;
use clap::Subcommand;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::client::{Client, WithRawJson};
use crate::client_command::Context;
use crate::endpoints::SurveyArgs;
use crate::error::{CliError, CommandOutcome, note};
use crate::survey::{self, NodeQueryResult, RegionInfo};
use crate::text;

/// Subcommands of `encryption`.
#[derive(Debug, Subcommand)]
pub(crate) enum EncryptionCommand {
    /// Show the root key of each node, and the data that is not encrypted yet
    #[command(
        after_help = "Only the nodes named by --config or --endpoint are queried. The exit code is 0 if all of them have encrypted all their data and can use their root key."
    )]
    Status(SurveyArgs),
    /// Wrap each node's data key with the current version of its root key
    #[command(
        after_help = "Nodes also do this every minute. No data is rewritten. Keep the old version of the root key until this command has succeeded. The exit code is 0 only if it has reached every node of the cluster."
    )]
    Rewrap {
        #[command(flatten)]
        survey: SurveyArgs,
        /// Proceed even if the previous root key is lost. Running nodes have their data keys in
        /// memory
        #[arg(long)]
        force: bool,
    },
    /// Create a root key file, or add a new current key to an existing file
    NewKey {
        /// The file that `key_file` in the `encryption` table names
        file: PathBuf,
    },
}

impl RegionInfo for WithRawJson<NodeEncryption> {
    fn region(&self) -> Option<&str> {
        let (_, response) = self;
        Some(&response.region)
    }
}

type Report = NodeQueryResult<WithRawJson<NodeEncryption>>;

/// Runs `encryption`.
pub(crate) async fn run(
    command: EncryptionCommand,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let (args, rewrap) = match command {
        EncryptionCommand::Status(args) => (args, None),
        EncryptionCommand::Rewrap { survey, force } => (survey, Some(force)),
        EncryptionCommand::NewKey { file } => {
            let added = add_root_key(&file).await;
            let name = added.map_err(|error| CliError::Input(error_chain(&error)))?;
            let message = format!(
                "added the root key {name} to {}\nKeep a copy in a safe place. Without the root key, \
                 a node's data cannot be read.",
                file.display()
            );
            context.show(&json!({ "root_key": name }), &message)?;
            return Ok(CommandOutcome::Success);
        }
    };
    let nodes = survey::prepare(&args, context).await?;
    let query = async |client: &Client, _: Option<&str>| match rewrap {
        Some(force) => client.rewrap(force).await,
        None => client.encryption().await,
    };
    let reports: Vec<Report> = survey::query_all(&nodes, query).await;
    let json: Vec<Value> = reports
        .iter()
        .map(|report| report.to_json("encryption"))
        .collect();
    let lines: Vec<String> = reports.iter().map(format_report).collect();
    context.show(&json, &lines.join("\n"))?;
    let is_done = |node: &NodeEncryption| {
        node.root_key.is_some() && node.error.is_none() && (rewrap.is_some() || node.unencrypted_bytes == 0)
    };
    let is_done = |report: &Report| report.result.as_ref().is_ok_and(|(_, node)| is_done(node));
    if rewrap.is_some() && reports.iter().all(is_done) {
        let skipped = skipped_nodes(&nodes[0].client, &reports).await?;
        if !skipped.is_empty() {
            note(&format!(
                "keep the old root key, because these nodes may still need it: {}\nPass --config to include all nodes.",
                text::escape(&skipped.join(", "))
            ));
            return Ok(CommandOutcome::Negative);
        }
    }
    Ok(CommandOutcome::from(reports.iter().all(is_done)))
}

/// Returns the nodes of the cluster that have no report.
async fn skipped_nodes(client: &Client, reports: &[Report]) -> Result<Vec<String>, CliError> {
    let (_, upgrade) = client.upgrade().await?;
    let mut skipped: Vec<String> = upgrade.nodes.into_iter().map(|node| node.node).collect();
    for (_, done) in reports.iter().flat_map(|report| &report.result) {
        skipped.retain(|node| *node != done.node);
    }
    Ok(skipped)
}

fn format_report(report: &Report) -> String {
    let node = match &report.result {
        Ok((_, node)) => node,
        Err(error) => return survey::failure_line(&report.endpoint.name(), error),
    };
    let state = match (&node.root_key, node.unencrypted_bytes) {
        (None, _) => "not encrypted: add [encryption] to regions.toml and restart the node".to_owned(),
        (Some(key), 0) => format!("encrypted, root key {key}"),
        (Some(key), bytes) => format!("encrypting, {} left, root key {key}", HumanBytes(bytes)),
    };
    let error = node
        .error
        .as_ref()
        .map(|error| format!("; a restart might fail: {error}"));
    text::escape(&format!("{}  {state}{}", node.node, error.unwrap_or_default())).to_string()
}
