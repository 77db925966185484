//! `atoll config`: shows or reloads a node's configuration.

use std::time::{Duration, Instant};

use atoll_client::admin::configuration::Configuration;
use clap::Subcommand;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};
use crate::progress::{PollPace, Poller};

/// Maximum time to wait for a reload, which normally takes a second or two.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Subcommands of `config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show the active version of regions.toml
    Show,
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
}

/// Runs `config`.
pub(crate) async fn run(command: ConfigCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let (mut raw, mut current) = match command {
        ConfigCommand::Show => client.configuration().await?,
        ConfigCommand::Reload { new_incarnation } => client.reload_configuration(new_incarnation).await?,
    };
    let started = Instant::now();
    let mut poller = Poller::new(PollPace::Fast);
    while current.next.is_some()
        && matches!(command, ConfigCommand::Reload { .. })
        && started.elapsed() < TIMEOUT
    {
        poller.pause().await;
        (raw, current) = client.configuration().await?;
    }
    context.show(&raw, &text(&current))?;
    let is_complete = matches!(command, ConfigCommand::Show) || current.next.is_none();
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
        text.push_str(&format!("\nthe last reload was not applied: {error}"));
    }
    text
}
