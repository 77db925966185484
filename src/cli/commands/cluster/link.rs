//! `atoll link`: pauses, resumes and caps the link between the endpoint's region and a peer region.

use atoll_core::model::ids::RegionId;
use clap::Subcommand;

use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome};

/// Subcommands of `link`.
#[derive(Debug, Subcommand)]
pub(crate) enum LinkCommand {
    /// Pause the link to REGION until it is resumed, even across restarts; changes still travel
    /// through other regions
    #[command(
        after_help = "Example: pause the link between us-east and eu-west while both keep serving requests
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
    /// Limit the bandwidth to and from REGION; persists across restarts
    #[command(
        after_help = "Example: allow 200 Mbit/s in each direction between us-east and eu-west
  atoll link cap eu-west 200 --endpoint http://127.0.0.1:8101"
    )]
    Cap {
        /// Peer region
        region: RegionId,
        /// Maximum rate in each direction, in Mbit/s, shared by all nodes and placements
        #[arg(value_parser = parse_mbit, allow_negative_numbers = true)]
        mbit: u32,
    },
    /// Remove the bandwidth cap
    Uncap {
        /// Peer region
        region: RegionId,
    },
}

fn parse_mbit(text: &str) -> Result<u32, &'static str> {
    text.parse()
        .map_err(|_| "use a whole number of Mbit/s without a unit, such as 200")
}

/// Runs `link`.
pub(crate) async fn run(command: LinkCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    match command {
        LinkCommand::Pause { region } => client.pause_link(region.as_str()).await?,
        LinkCommand::Resume { region } => client.resume_link(region.as_str()).await?,
        LinkCommand::Cap { region, mbit } => client.cap_link(region.as_str(), mbit).await?,
        LinkCommand::Uncap { region } => client.uncap_link(region.as_str()).await?,
    }
    Ok(CommandOutcome::Success)
}
