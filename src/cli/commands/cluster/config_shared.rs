//! The `atoll config` commands that change the configuration of all nodes (decision 0139).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use atoll_client::admin::shared_config::{ConfigurationChange, RolloutState, SharedConfiguration};
use atoll_core::config::{ClusterConfig, Setting, Settings};
use atoll_core::model::ids::NodeId;
use clap::Subcommand;
use toml::Table;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::node::overrides::parse_assignment;
use crate::progress::{PollPace, Poller};
use crate::text;

/// Maximum wait for each node's reload, which normally takes a second or two.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Subcommand)]
pub(crate) enum SharedCommand {
    /// Change settings on all nodes
    #[command(after_help = "Examples:
  atoll config set objects.domain=s3.example.com
  atoll config set node.zone=rack-2 --node eu-west-2")]
    Set {
        /// Keys as in `atoll config show`, with their new values
        #[arg(value_name = "KEY=VALUE", required = true, value_parser = parse_assignment)]
        settings: Vec<Setting>,
        /// The node that keys such as node.zone and region.erasure_coding refer to
        #[arg(long, value_name = "NODE")]
        node: Option<NodeId>,
    },
    /// Return settings to their defaults on all nodes
    Unset {
        /// Keys as in `atoll config show`, or tables such as backup.NAME
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
        /// The node that keys such as node.zone and region.erasure_coding refer to
        #[arg(long, value_name = "NODE")]
        node: Option<NodeId>,
    },
    /// Print the cluster's configuration as a regions.toml file
    Export,
    /// Replace the cluster's configuration with an edited export
    Apply {
        /// The new regions.toml
        file: PathBuf,
    },
    /// Show whether each node has applied the cluster's configuration
    Status,
    /// Send this node's auth.key, ca.pem and ca.key to the other nodes, after `atoll config reload`
    ShareSecrets,
}

pub(crate) async fn run(command: SharedCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (raw, current) = client.shared_configuration().await?;
    let text = match command {
        SharedCommand::Export => {
            context.show(&raw, current.text.trim_end())?;
            return Ok(CommandOutcome::Success);
        }
        SharedCommand::Status => return report(&raw, &current, context),
        SharedCommand::Set { settings, node } => {
            let mut keys = settings.iter().map(|setting| &setting.key);
            if node.is_none()
                && let Some(key) = keys.find(|key| key.starts_with("node.") || key.starts_with("region."))
            {
                return Err(CliError::Usage(format!(
                    "{key} applies to one node or its region: add --node NODE"
                )));
            }
            Some(Settings::parse("the configuration", &current.text, node, &settings)?.text)
        }
        SharedCommand::Unset { keys, node } => Some(unset(&current.text, &keys, node)?),
        SharedCommand::Apply { file } => Some(Settings::load(&file, None, &[])?.text),
        SharedCommand::ShareSecrets => None,
    };
    let previous = current.text;
    let (mut raw, mut rollout) = match text {
        Some(text) => {
            client
                .change_configuration(&ConfigurationChange { previous, text })
                .await?
        }
        None => client.share_secrets().await?,
    };
    let deadline = Instant::now() + NODE_TIMEOUT * rollout.nodes.len() as u32;
    let mut poller = Poller::new(PollPace::Fast);
    while has(&rollout, &RolloutState::Pending) && Instant::now() < deadline {
        poller.pause().await;
        (raw, rollout) = client.shared_configuration().await?;
    }
    report(&raw, &rollout, context)
}

fn unset(text: &str, keys: &[String], node: Option<NodeId>) -> Result<String, CliError> {
    let mut file = text
        .parse::<Table>()
        .map_err(|error| CliError::Input(error.to_string()))?;
    for key in keys {
        Setting::remove(key, &mut file, node).ok_or_else(|| {
            CliError::Input(format!(
                "{key} is not set: see `atoll config export`; keys that start with node or region need --node"
            ))
        })?;
    }
    let edited = file.to_string();
    ClusterConfig::parse("the new configuration", &edited)?;
    Ok(edited)
}

fn has(rollout: &SharedConfiguration, state: &RolloutState) -> bool {
    rollout.nodes.iter().any(|node| node.state == *state)
}

fn report(
    raw: &serde_json::Value,
    rollout: &SharedConfiguration,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let rows = rollout
        .nodes
        .iter()
        .map(|node| [node.region.clone(), node.node.clone(), node.state.to_string()]);
    let mut lines = vec![
        format!("the cluster's configuration is at revision {}", rollout.revision),
        text::columns(["region", "node", "state"], rows, ""),
    ];
    for node in &rollout.nodes {
        lines.extend(node.error.iter().map(|error| format!("{}: {error}", node.node)));
    }
    if has(rollout, &RolloutState::Unreachable) {
        lines.push("Unreachable nodes apply the configuration when they reconnect.".to_owned());
    }
    context.show(raw, &lines.join("\n"))?;
    Ok(CommandOutcome::from(
        !has(rollout, &RolloutState::Pending) && !has(rollout, &RolloutState::Failed),
    ))
}
