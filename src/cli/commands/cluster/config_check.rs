//! `atoll config check`: validates a configuration without a running node.

use std::path::PathBuf;

use atoll_core::model::ids::NodeId;
use clap::Args;
use serde_json::json;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::node::config_location::ConfigLocation;
use crate::node::overrides::OverrideArgs;
use crate::text::columns;

/// Arguments of `config check`.
#[derive(Debug, Args)]
pub(crate) struct CheckArgs {
    /// A configuration file or the directory of a node [default: ./regions.toml, or else the node on
    /// this machine]
    path: Option<PathBuf>,
    /// Same as PATH
    #[arg(long, value_name = "FILE", conflicts_with = "path")]
    config: Option<PathBuf>,
    /// The node whose settings are shown [default: the node of the directory]
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,
    #[command(flatten)]
    overrides: OverrideArgs,
}

pub(super) fn run(args: &CheckArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let mut location = ConfigLocation::find(args.path.as_deref().or(args.config.as_deref()))?;
    location.node = args.node.or(location.node);
    location.overrides.extend(args.overrides.collect()?);
    let settings = location.load()?;
    if let Some(node) = location.node {
        settings.config.node(&node)?;
    }
    for setting in settings
        .entries
        .iter()
        .filter(|setting| setting.key.ends_with("_file"))
    {
        let path = PathBuf::from(&setting.value);
        // Only a warning, because the file may be needed only on other machines.
        if path.is_absolute() && !setting.value.contains("{region}") && !path.exists() {
            note(&format!(
                "warning: {}: {} does not exist on this machine",
                setting.key, setting.value
            ));
        }
    }
    let report = json!({ "valid": true, "settings": settings.entries });
    let rows = settings
        .entries
        .into_iter()
        .map(|setting| [setting.key, setting.value, setting.source]);
    let table = columns(["setting", "value", "source"], rows, "");
    context.show(
        &report,
        &format!("{table}\n\n{} is valid", location.file.display()),
    )?;
    Ok(CommandOutcome::Success)
}
