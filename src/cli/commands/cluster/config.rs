//! `atoll config`: shows, checks or reloads a node's configuration.

use std::time::{Duration, Instant};

use atoll_client::admin::configuration::Configuration;
use clap::Subcommand;

use super::config_check::{self, CheckArgs};
use super::config_shared::{self, SharedCommand};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::progress::{PollPace, Poller};
use crate::text::columns;

/// Maximum time to wait for a reload, which normally takes a second or two.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Subcommands of `config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show the node's active settings and the source of each
    Show,
    /// Check a configuration without applying it; needs no running node
    Check(CheckArgs),
    /// Reload the node's regions.toml without a restart
    #[command(
        after_help = "Requests pause for a second or two during a reload. Changes that would orphan
data are rejected. Reload one node at a time:
  for port in 8101 8102 8103; do atoll config reload --endpoint http://127.0.0.1:$port; done"
    )]
    Reload {
        /// Also start a new incarnation, after the node has lost acknowledged writes
        #[arg(long)]
        new_incarnation: bool,
    },
    #[command(flatten)]
    Shared(SharedCommand),
}

/// Runs `config`.
pub(crate) async fn run(command: ConfigCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    match command {
        ConfigCommand::Shared(command) => Box::pin(config_shared::run(command, context)).await,
        ConfigCommand::Show => show(context).await,
        ConfigCommand::Check(args) => config_check::run(&args, context),
        ConfigCommand::Reload { new_incarnation } => reload(new_incarnation, context).await,
    }
}

async fn show(context: &mut Context) -> Result<CommandOutcome, CliError> {
    let (raw, current) = context.connection.client()?.configuration().await?;
    let mut text = text(&current);
    if !current.settings.is_empty() {
        let rows = current
            .settings
            .into_iter()
            .map(|setting| [setting.key, setting.value, setting.source]);
        let table = columns(["setting", "value", "source"], rows, "");
        text.push_str(&format!(
            "\n\n{table}\n\nAll other settings have their default values."
        ));
    }
    context.show(&raw, &text)?;
    Ok(CommandOutcome::from(current.error.is_none()))
}

async fn reload(new_incarnation: bool, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (mut raw, mut current) = client.reload_configuration(new_incarnation).await?;
    let started = Instant::now();
    let mut poller = Poller::new(PollPace::Fast);
    while current.next.is_some() && started.elapsed() < TIMEOUT {
        poller.pause().await;
        (raw, current) = client.configuration().await?;
    }
    context.show(&raw, &text(&current))?;
    let is_complete = current.next.is_none();
    Ok(CommandOutcome::from(is_complete && current.error.is_none()))
}

fn text(configuration: &Configuration) -> String {
    let mut text = format!(
        "version {}, active since {}",
        configuration.version, configuration.since
    );
    if let Some(next) = &configuration.next {
        text.push_str(&format!("; {next} is being applied"));
    }
    if let Some(error) = &configuration.error {
        text.push_str(&format!("\nthe last reload did not complete: {error}"));
    }
    text
}
