//! `atoll wan`: a UDP relay that simulates latency, limited bandwidth and packet loss between
//! regions, for development, tests and failure drills on one machine. Packets are encrypted and the
//! relay does not inspect them.
//!
//! - `run`: the command that runs a relay.
//! - `change` and `table`: the commands that update and display a running relay.
//! - `link`: pure model of packet loss and delay in one direction.
//! - `line`: in-flight packets and counters for one direction.
//! - `flows`: pure table that maps senders to upstream sockets.
//! - `listener`: the sockets for one direction.
//! - `relay`: assembles these parts.
//! - `control` and `document`: the HTTP control API.
//!
//! The relay is transparent to nodes: they dial a different address (`atoll serve --peer`) and
//! identify peers by certificate. It must not affect nodes that do not use it.

mod change;
mod control;
mod document;
mod flows;
mod line;
mod link;
#[cfg(test)]
mod link_test;
mod listener;
mod relay;
#[cfg(test)]
mod relay_test;
mod run;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;

use atoll_core::model::ids::RegionId;
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::client_command;
use crate::connection::ConnectionArgs;
use crate::endpoints::BaseUrl;
use crate::units;

pub(crate) use relay::{RelayOptions, WanRelay};
pub(crate) use run::control_instructions;
pub(crate) use table::table_with_addresses;

/// Default address of the control API, adjacent to the default relay ports.
pub(crate) const DEFAULT_CONTROL: &str = "127.0.0.1:7200";

/// Arguments of `atoll wan`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(
    after_help = "Without a subcommand, runs the relay until Ctrl-C using the [[link]] entries in the configuration,
and prints the addresses that each region must dial.

Examples:
  atoll wan --config regions.toml                        run a relay
  atoll serve … --peer eu-west=127.0.0.1:7201            connect a node through the relay
  atoll wan show                                         show links and packet counters
  atoll wan set us-east eu-west --rtt 180 --loss 1       both directions
  atoll wan set us-east eu-west --loss 5 --one-way       only from us-east to eu-west
  atoll wan cut us-east eu-west                          simulate a network partition
  atoll wan heal us-east eu-west"
)]
pub(crate) struct WanArgs {
    #[command(subcommand)]
    command: Option<WanCommand>,
    #[command(flatten)]
    relay: RelayArgs,
}

/// Arguments for running the relay.
#[derive(Debug, Args)]
struct RelayArgs {
    /// Cluster configuration file
    #[arg(long, value_name = "FILE", default_value = "regions.toml")]
    config: PathBuf,
    #[command(flatten)]
    options: RelayOptions,
}

/// Commands that control a running relay.
#[derive(Debug, Subcommand)]
enum WanCommand {
    /// Show all links and their packet counters
    Show {
        #[command(flatten)]
        control: ControlArgs,
    },
    /// Change the conditions of a link; omitted settings are unchanged
    Set {
        #[command(flatten)]
        ends: LinkEndpointArgs,
        #[command(flatten)]
        shape: ShapeArgs,
    },
    /// Drop all packets on a link
    Cut {
        #[command(flatten)]
        ends: LinkEndpointArgs,
    },
    /// Restore a link to the conditions it had before `cut`
    Heal {
        #[command(flatten)]
        ends: LinkEndpointArgs,
    },
}

/// Selects the relay.
#[derive(Debug, Args)]
struct ControlArgs {
    /// Address of the relay's control API
    #[arg(long, value_name = "URL", default_value = DEFAULT_CONTROL)]
    control: BaseUrl,
}

/// Selects a link.
#[derive(Debug, Args)]
struct LinkEndpointArgs {
    /// Source region
    from: RegionId,
    /// Destination region
    to: RegionId,
    /// Apply only to the direction from FROM to TO
    #[arg(long)]
    one_way: bool,
    #[command(flatten)]
    control: ControlArgs,
}

/// Link conditions. Serializes to the JSON update that the relay accepts.
#[derive(Debug, Args, Serialize)]
#[group(required = true, multiple = true)]
struct ShapeArgs {
    /// Round-trip time; each direction adds half of it
    #[arg(long = "rtt", value_name = "MS", value_parser = parse_delay)]
    round_trip_ms: Option<f64>,
    /// Maximum random extra delay per packet; preserves packet order
    #[arg(long = "jitter", value_name = "MS", value_parser = parse_delay)]
    jitter_ms: Option<f64>,
    /// Percentage of packets lost in each direction
    #[arg(long = "loss", value_name = "PERCENT")]
    loss_percent: Option<f64>,
    /// Percentage of packets delivered out of order
    #[arg(long = "reorder", value_name = "PERCENT")]
    reorder_percent: Option<f64>,
    /// Bandwidth in each direction; 0 means unlimited
    #[arg(long = "bandwidth", value_name = "MBIT")]
    bandwidth_mbit: Option<f64>,
}

impl WanArgs {
    /// Runs the subcommand or, without one, runs the relay until a signal arrives.
    pub(crate) fn run(self, connection: ConnectionArgs) -> ExitCode {
        match self.command {
            None => self.relay.run(connection.json),
            Some(command) => client_command::run(connection, async |context| command.run(context).await),
        }
    }
}

/// Parses a number of milliseconds, or a duration with a unit.
fn parse_delay(text: &str) -> Result<f64, String> {
    if let Ok(milliseconds) = text.parse() {
        return Ok(milliseconds);
    }
    let delay = units::duration(text).map_err(|error| error.to_string())?;
    Ok(delay.as_micros() as f64 / 1000.0)
}
