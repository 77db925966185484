//! `atoll region`: lists the cluster's regions and changes its membership online.

use std::path::PathBuf;

use atoll_client::admin::regions::{
    InitialRole, Region, RegionMembership, RegionRole, Regions, SecondaryOptions,
};
use atoll_core::config::ClusterConfig;
use atoll_core::model::cluster::Secondary;
use atoll_core::model::ids::RegionId;
use clap::{Args, Subcommand};

use crate::client::Client;
use crate::client_command::Context;
use crate::commands::cluster::departure::{self, DecommissionArgs, EvictArgs};
use crate::commands::cluster::readmit::{self, ReadmitArgs};
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::{text, units};

/// Subcommands of `region`.
#[derive(Debug, Subcommand)]
pub(crate) enum RegionCommand {
    /// List the regions with their state, role, epoch, incarnation and progress
    List,
    /// Add a region, which resyncs and then becomes active; no node needs a restart
    #[command(
        after_help = "Start the new region with empty data directories and a regions.toml that lists all regions.
Then send this command to an active region.
Example:
  atoll region add sa-east --from regions.toml --endpoint http://127.0.0.1:8101"
    )]
    Add(JoinArgs),
    /// Make a secondary a primary, which executes the writes of its clients
    #[command(
        after_help = "If the primary of a two-region cluster is lost, send this command to the secondary with --force."
    )]
    Promote {
        /// Name of the region
        region: RegionId,
        /// Do not require a majority of regions; use this only if the unreachable regions are down
        #[arg(long)]
        force: bool,
    },
    /// Make a region a secondary, which serves reads locally and forwards writes to a primary
    #[command(
        after_help = "The region's homes move to a primary. Repeat the command to replace a secondary's settings.
Example:
  atoll region demote ap-south --primary eu-west --takeover-after 10s"
    )]
    Demote {
        /// Name of the region
        region: RegionId,
        /// The primary to prefer [default: the first available primary in `atoll region list`]
        #[arg(long, value_name = "REGION")]
        primary: Option<RegionId>,
        /// Execute writes locally after this time without an available primary [default: never]
        #[arg(long = "takeover-after", value_name = "DURATION", value_parser = units::as_milliseconds(0..=u64::MAX))]
        takeover_after_ms: Option<u64>,
    },
    /// Retire a running region without losing data
    #[command(
        after_help = "The region stops accepting writes, hands over its homes, ships its data and leaves.
The cluster completes the change even if this command is interrupted. Repeat it to see the progress."
    )]
    Decommission(DecommissionArgs),
    /// Remove a region that is permanently lost; its unshipped writes are abandoned
    #[command(after_help = "Send this command to a region that remains. It first shows what may be lost.")]
    Evict(EvictArgs),
    /// Export the writes that a removed region never shipped, and let it join again
    #[command(
        after_help = "Send this command to a node of the removed region. Afterwards, restart that region with
empty data directories.
Example:
  atoll region readmit eu-west --output lost.jsonl --endpoint http://127.0.0.1:8201"
    )]
    Readmit(ReadmitArgs),
    /// Serve strong requests after a restart, without waiting for unreachable nodes and regions
    #[command(after_help = "Send this command to any node of the restarted region.")]
    ResumeHomes {
        /// Confirm that no disk was restored or lost data; otherwise a lock can be granted twice
        #[arg(long, required = true)]
        force: bool,
    },
}

/// Arguments that describe a region that joins the cluster.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Name of the region
    pub(crate) region: RegionId,
    /// A node of the region and its QUIC address; repeat for each node [default: the nodes in the
    /// endpoint's regions.toml]
    #[arg(long = "node", value_name = "NAME=HOST:PORT")]
    nodes: Vec<String>,
    /// Read the region's nodes and role from this regions.toml
    #[arg(long, value_name = "FILE", conflicts_with = "nodes")]
    from: Option<PathBuf>,
    /// Return once the region is joining, without waiting until it is active
    #[arg(long)]
    pub(crate) no_wait: bool,
}

fn secondary_options(settings: Secondary) -> SecondaryOptions {
    SecondaryOptions {
        primary: settings.primary.map(|primary| primary.to_string()),
        takeover_after_ms: settings.takeover_after_ms,
    }
}

impl JoinArgs {
    /// Returns the region's role in the `--from` file.
    fn role(&self) -> Result<Option<InitialRole>, CliError> {
        let Some(path) = &self.from else {
            return Ok(None);
        };
        let secondary = ClusterConfig::load(path)?.secondaries.get(&self.region).copied();
        let options = secondary.map(secondary_options);
        Ok(Some(options.map_or(InitialRole::Primary, InitialRole::Secondary)))
    }

    /// Returns the nodes in the format of the API's `nodes` parameter, if any were specified.
    pub(crate) fn nodes(&self) -> Result<Option<String>, CliError> {
        let Some(path) = &self.from else {
            return Ok((!self.nodes.is_empty()).then(|| self.nodes.join(",")));
        };
        let config = ClusterConfig::load(path)?;
        let nodes: Vec<String> = config
            .region(&self.region)?
            .nodes()
            .iter()
            .map(|node| format!("{}={}", node.id, node.quic))
            .collect();
        Ok(Some(nodes.join(",")))
    }
}

/// Runs `region`.
pub(crate) async fn run(command: RegionCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    match command {
        RegionCommand::List => {}
        RegionCommand::ResumeHomes { force: _confirmed } => {
            client.resume_homes().await?;
            note("The region serves strong requests again.");
            return Ok(CommandOutcome::Success);
        }
        RegionCommand::Promote { region, force } => {
            client.promote_region(region.as_str(), force).await?;
        }
        RegionCommand::Demote {
            region,
            primary,
            takeover_after_ms,
        } => {
            let options = secondary_options(Secondary {
                primary,
                takeover_after_ms,
            });
            client.demote_region(region.as_str(), &options).await?;
        }
        RegionCommand::Decommission(args) => return departure::decommission(args, context).await,
        RegionCommand::Evict(args) => return departure::evict(args, context).await,
        RegionCommand::Readmit(args) => return readmit::run(args, context).await,
        RegionCommand::Add(args) => {
            client
                .add_region(
                    args.region.as_str(),
                    args.nodes()?.as_deref(),
                    args.role()?.as_ref(),
                )
                .await?;
            if !args.no_wait {
                wait_until_active(&client, args.region).await?;
            }
        }
    }
    let (raw, regions) = client.regions().await?;
    context.show(&raw, &table(&regions))?;
    Ok(CommandOutcome::Success)
}

/// Waits until a joining region is active. Prints progress while waiting.
pub(crate) async fn wait_until_active(client: &Client, name: RegionId) -> Result<(), CliError> {
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (_, list) = client.regions().await?;
        let region = list.regions.iter().find(|found| found.region == name.as_str());
        let Some(region) = region.filter(|region| region.voter || may_be_joining(region)) else {
            return Err(CliError::Input(format!(
                "region {name} was removed before it became active: see `atoll region list`"
            )));
        };
        if region.voter {
            return Ok(());
        }
        poller
            .report_and_pause(format!("{name}: {}", progress(region, list.partitions)))
            .await;
    }
}

fn may_be_joining(region: &Region) -> bool {
    matches!(
        region.state,
        RegionMembership::Joining | RegionMembership::Unconfirmed
    )
}

fn progress(region: &Region, partitions: u16) -> String {
    match (&region.state, region.epoch) {
        (RegionMembership::Removed | RegionMembership::Evicting, _) => "-".to_owned(),
        (RegionMembership::Unconfirmed, Some(_)) => "waiting for the cluster's list".to_owned(),
        (RegionMembership::Joining, None) => {
            "waiting for its nodes to connect; see `atoll status`".to_owned()
        }
        (_, None) => "unreachable".to_owned(),
        _ if region.ready_partitions < usize::from(partitions) => {
            format!("{} of {partitions} partitions are ready", region.ready_partitions)
        }
        _ if region.behind_changes > 0 => format!("{} behind", text::plural(region.behind_changes, "change")),
        _ => "up to date".to_owned(),
    }
}

fn role(region: &Region) -> String {
    let settings = Secondary {
        primary: region.primary.as_ref().and_then(|primary| primary.parse().ok()),
        takeover_after_ms: region.takeover_after_ms,
    };
    match &region.role {
        RegionRole::Secondary => settings.to_string(),
        other => other.to_string(),
    }
}

fn state(region: &Region) -> String {
    if region.suspended {
        format!("{} (suspended)", region.state)
    } else {
        region.state.to_string()
    }
}

fn table(list: &Regions) -> String {
    let mut table = text::table(
        &[
            "region",
            "state",
            "nodes",
            "epoch",
            "incarnation",
            "progress",
            "role",
        ],
        2..5,
    );
    let optional = |number: Option<u32>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    for region in &list.regions {
        table.add_row([
            region.region.clone(),
            state(region),
            region.nodes.len().to_string(),
            optional(region.epoch),
            optional(region.incarnation),
            progress(region, list.partitions),
            role(region),
        ]);
    }
    let is_provisional = list.epoch == 0;
    if is_provisional {
        return format!(
            "{}\nthis list is from regions.toml, because the node has not synchronized with the other \
             regions yet; if that persists, see `atoll status`",
            table.trim_fmt()
        );
    }
    let voters = list.regions.iter().filter(|region| region.voter).count();
    let epoch = list.epoch;
    let majority = voters / 2 + 1;
    let takeover = if list.taken_over {
        "\nthis secondary has taken over writes until a primary is ready"
    } else {
        ""
    };
    format!(
        "{}\nepoch {epoch}; a global quorum is {majority} of {voters} regions{takeover}",
        table.trim_fmt()
    )
}
