//! `atoll wan`: a relay for UDP between regions that makes each path as long, thin and unreliable as it is told to: for
//! development, tests and drills on one machine. It sees encrypted packets and looks into none.
//!
//! - `run`: the command that runs a relay; `change` and `table`: those that change one, and show it.
//! - `link`: pure; what happens to a packet in one direction, and when it arrives.
//! - `line`: one direction while it runs: what is on its way, and counts.
//! - `flows`: pure; which sender has which socket towards the target.
//! - `listener`: the sockets of one direction.
//! - `relay`: all of them together.
//! - `control` and `document`: the HTTP by which it is watched and changed.
//!
//! A node knows nothing of it: it dials another address (`atoll serve --peer`), and peers are known by their
//! certificates. Must not be in the way of a node that does not use it.

mod change;
mod control;
pub(crate) mod document;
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

use clap::{Args, Subcommand};
use serde::Serialize;

use crate::cli::client_command;
use crate::cli::connection::ConnectionArgs;
use crate::cli::endpoints::BaseUrl;
use crate::model::ids::RegionId;

pub(crate) use relay::{Relay, RelayOptions};
pub(crate) use run::how_to_change;
pub(crate) use table::table_with_addresses;

/// Where the control is when nobody names a place: beside the ports on which the relay listens by default.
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

/// How the relay runs.
#[derive(Debug, Args)]
struct RelayArgs {
    /// The cluster's configuration
    #[arg(long, value_name = "FILE", default_value = "regions.toml")]
    config: PathBuf,
    #[command(flatten)]
    options: RelayOptions,
}

/// Commands that talk to a running relay.
#[derive(Debug, Subcommand)]
enum WanCommand {
    /// Show all links, and what has become of their packets
    Show {
        #[command(flatten)]
        control: ControlArgs,
    },
    /// Change what a link is like; what is not named stays
    Set {
        #[command(flatten)]
        ends: EndsArgs,
        #[command(flatten)]
        shape: ShapeArgs,
    },
    /// Let nothing pass
    Cut {
        #[command(flatten)]
        ends: EndsArgs,
    },
    /// Let packets pass again, under the conditions there were before the cut
    Heal {
        #[command(flatten)]
        ends: EndsArgs,
    },
}

/// Where the relay is.
#[derive(Debug, Args)]
struct ControlArgs {
    /// The control of the relay
    #[arg(long, value_name = "URL", default_value = DEFAULT_CONTROL)]
    control: BaseUrl,
}

/// Which link.
#[derive(Debug, Args)]
struct EndsArgs {
    /// One region
    from: RegionId,
    /// The other
    to: RegionId,
    /// Only from the first to the second
    #[arg(long)]
    one_way: bool,
    #[command(flatten)]
    control: ControlArgs,
}

/// What a link is like. As JSON the change that the relay takes.
#[derive(Debug, Args, Serialize)]
#[group(required = true, multiple = true)]
struct ShapeArgs {
    /// Round trip; each direction delays by half of it
    #[arg(long = "rtt", value_name = "MS")]
    round_trip_ms: Option<f64>,
    /// Each packet is delayed by up to so much more, in order
    #[arg(long = "jitter", value_name = "MS")]
    jitter_ms: Option<f64>,
    /// Packets lost in each direction
    #[arg(long = "loss", value_name = "PERCENT")]
    loss_percent: Option<f64>,
    /// Packets overtaken by others
    #[arg(long = "reorder", value_name = "PERCENT")]
    reorder_percent: Option<f64>,
    /// Bandwidth of each direction; 0 is no limit
    #[arg(long = "bandwidth", value_name = "MBIT")]
    bandwidth_mbit: Option<f64>,
}

impl WanArgs {
    /// Runs the relay until a signal, or the command to its end.
    pub(crate) fn run(self, connection: ConnectionArgs) -> ExitCode {
        match self.command {
            None => self.relay.run(connection.json),
            Some(command) => client_command::run(connection, async |context| command.run(context).await),
        }
    }
}
