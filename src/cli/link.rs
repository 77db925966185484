//! `atoll link`: pauses and resumes replication between the endpoint's region and a peer region.

use clap::Subcommand;

use crate::cli::client_command::Context;
use crate::cli::error::{CliError, Outcome};
use crate::model::ids::RegionId;

/// Subcommands of `link`.
#[derive(Debug, Subcommand)]
pub(crate) enum LinkCommand {
    /// Pause replication to and from REGION for maintenance or failure drills; persists across
    /// restarts
    #[command(
        after_help = "Example: pause replication between us-east and eu-west while both keep serving requests
  atoll link pause eu-west --endpoint http://127.0.0.1:8101"
    )]
    Pause {
        /// Peer region
        region: RegionId,
    },
    /// Resume replication and catch up
    Resume {
        /// Peer region
        region: RegionId,
    },
}

/// Runs `link`.
pub(crate) async fn run(command: LinkCommand, context: &mut Context) -> Result<Outcome, CliError> {
    let (region, action) = match command {
        LinkCommand::Pause { region } => (region, "pause"),
        LinkCommand::Resume { region } => (region, "resume"),
    };
    context.connection.client()?.link(region, action).await?;
    Ok(Outcome::Success)
}
