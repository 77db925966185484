//! `atoll upgrade`: monitors and finalizes a rolling upgrade.

use atoll_client::admin::upgrade::{Upgrade, UpgradeState};
use clap::Subcommand;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::limits::AFTER_RESTART_TIMEOUT_MS;
use crate::text;

/// Subcommands of `upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Show the cluster's feature level and the version of every node
    Status,
    /// Enable the formats of the new version; afterward, no node can be downgraded
    #[command(
        after_help = "Every node of every region must be upgraded and reachable. The command is safe to repeat."
    )]
    Finalize,
}

/// Runs `upgrade`.
pub(crate) async fn run(command: UpgradeCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    if matches!(command, UpgradeCommand::Finalize) {
        context.connection.raise_timeout(AFTER_RESTART_TIMEOUT_MS);
    }
    let client = context.connection.client()?;
    let (raw, upgrade) = match command {
        UpgradeCommand::Status => client.upgrade().await?,
        UpgradeCommand::Finalize => client.finalize_upgrade().await?,
    };
    context.show(&raw, &format!("{}\n\n{}", table(&upgrade), summary(&upgrade)))?;
    outcome(&upgrade.state)
}

fn outcome(state: &UpgradeState) -> Result<CommandOutcome, CliError> {
    if let UpgradeState::Unrecognized(state) = state {
        return Err(CliError::Input(format!(
            "this binary does not recognize the upgrade state {state:?}: use a newer atoll binary"
        )));
    }
    Ok(CommandOutcome::Success)
}

fn table(upgrade: &Upgrade) -> String {
    let level =
        |level: Option<u16>, unknown: &str| level.map_or(unknown.to_owned(), |level| level.to_string());
    let rows = upgrade.nodes.iter().map(|node| {
        [
            node.region.clone(),
            node.node.clone(),
            node.version.as_deref().unwrap_or("-").to_owned(),
            level(node.supported_level, "-"),
            level(node.feature_level, "unreachable"),
        ]
    });
    text::columns(
        ["region", "node", "version", "supports", "feature level"],
        rows,
        "",
    )
}

fn summary(upgrade: &Upgrade) -> String {
    let level = upgrade.feature_level;
    let target = upgrade.target_level;
    let advice = match &upgrade.state {
        UpgradeState::Finalized => "The upgrade is finalized.".to_owned(),
        UpgradeState::Finalizing => "Finalization has started, so nodes cannot be downgraded.".to_owned(),
        UpgradeState::Blocked if upgrade.nodes.iter().any(|node| node.feature_level.is_none()) => {
            "Unreachable nodes may have a higher level.".to_owned()
        }
        UpgradeState::Blocked => "Nodes can still be downgraded.".to_owned(),
        UpgradeState::Ready => {
            format!("Nodes can still be downgraded.\nRun `atoll upgrade finalize` to enable level {target}.")
        }
        UpgradeState::Unrecognized(state) => format!("The state of the upgrade is {state}."),
    };
    let obstacle = upgrade
        .obstacle
        .as_ref()
        .map(|obstacle| format!("\nBlocked: {obstacle}."));
    format!(
        "The cluster is at feature level {level}. {advice}{}",
        obstacle.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_of_a_newer_node_fails_the_command() {
        assert_eq!(outcome(&"finalized".into()).unwrap(), CommandOutcome::Success);
        let error = outcome(&"reverting".into()).unwrap_err();
        assert!(error.to_string().contains("reverting"), "{error}");
    }
}
