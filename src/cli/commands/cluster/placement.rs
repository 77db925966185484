//! `atoll placement`: manages the sets of regions to which data can be confined.

use atoll_client::admin::placements::{Placement, PlacementDefinition, TransitMode};
use atoll_client::admin::regions::RegionMembership;
use atoll_core::model::cluster::placement::{GLOBAL, PlacementName};
use atoll_core::model::ids::RegionId;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::{Client, WithRawJson};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::{args, text};

/// Minimum timeout of a creation, which waits for all members to start their partitions.
pub(crate) const CREATE_TIMEOUT_MS: u64 = 30_000;

/// Subcommands of `placement`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  atoll placement create eu eu-west eu-central
  atoll namespace put patients --placement eu
  atoll bucket create scans --placement eu
  atoll placement add-region eu eu-north

Adding or removing a region continues if the command is interrupted.")]
pub(crate) enum PlacementCommand {
    /// Create a placement; all of its regions must be reachable
    Create {
        /// Name of the placement, which must differ from all region names
        name: PlacementName,
        /// The regions that store the data
        #[arg(required = true, value_delimiter = ',')]
        regions: Vec<RegionId>,
        /// How other regions handle requests: proxy or redirect [default: proxy]
        #[arg(long, value_name = "MODE", value_parser = parse_transit)]
        transit: Option<TransitMode>,
        /// Number of partitions, which cannot change later [default: the cluster's, at most 16]
        #[arg(long, value_name = "N")]
        partitions: Option<u32>,
    },
    /// List the placements and the state of their regions
    List,
    /// Change how regions outside a placement handle its requests
    Set {
        /// Name of the placement
        name: PlacementName,
        /// proxy (forward without storing) or redirect (send the client to a member region)
        #[arg(long, value_name = "MODE", value_parser = parse_transit)]
        transit: TransitMode,
    },
    /// Copy a placement to another region, or cancel the region's unfinished removal
    AddRegion(MemberArgs),
    /// Replicate a region's last writes, and then delete its copy of a placement
    RemoveRegion {
        #[command(flatten)]
        member: MemberArgs,
        /// Evict a lost region, and abandon the writes that it has not replicated
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt of --force
        #[arg(long, short, requires = "force")]
        yes: bool,
    },
    /// Serve requests in a placement whose data is lost and cannot be restored
    Open {
        /// Name of the placement
        name: PlacementName,
        /// Accept that the lost data is reported as nonexistent
        #[arg(long)]
        force: bool,
    },
    /// Delete a placement that no namespace, bucket or tenant uses
    Delete {
        /// Name of the placement
        name: PlacementName,
    },
}

/// Arguments that select a region of a placement.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Name of the placement
    name: PlacementName,
    /// Name of the region
    region: RegionId,
    /// Return once the change has been accepted
    #[arg(long)]
    no_wait: bool,
}

fn parse_transit(text: &str) -> Result<TransitMode, &'static str> {
    match TransitMode::from(text) {
        TransitMode::Unrecognized(_) => Err("use proxy or redirect"),
        mode => Ok(mode),
    }
}

/// Runs `placement`.
pub(crate) async fn run(
    command: PlacementCommand,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    match command {
        PlacementCommand::Create {
            name,
            regions,
            transit,
            partitions,
        } => {
            context.connection.raise_timeout(CREATE_TIMEOUT_MS);
            let definition = PlacementDefinition {
                regions: regions.iter().map(ToString::to_string).collect(),
                transit,
                partitions,
            };
            let client = context.connection.client()?;
            let (raw, placement) = client.create_placement(name.as_str(), &definition).await?;
            context.show(&raw, &table(&[placement]))?;
        }
        PlacementCommand::List => {
            let (raw, list) = client.placements().await?;
            context.show(&raw, &table(&list.placements))?;
        }
        PlacementCommand::Set { name, transit } => {
            let (_, current) = client.placement(name.as_str()).await?;
            let definition = PlacementDefinition {
                regions: current.regions.into_iter().map(|member| member.name).collect(),
                transit: Some(transit),
                partitions: None,
            };
            let (raw, placement) = client.change_placement(name.as_str(), &definition).await?;
            context.show(&raw, &table(&[placement]))?;
        }
        PlacementCommand::AddRegion(member) => {
            let accepted = client
                .add_placement_region(member.name.as_str(), member.region.as_str())
                .await?;
            return follow(&client, &member, accepted, RegionMembership::Active, context).await;
        }
        PlacementCommand::RemoveRegion { member, force, yes } => {
            if force && !yes {
                note("An eviction abandons every write that no other member has received from the region.");
                let action = format!("evicting {} from the placement", member.region);
                args::confirm(&action, member.region.as_str())?;
            }
            let accepted = client
                .remove_placement_region(member.name.as_str(), member.region.as_str(), force)
                .await?;
            return follow(&client, &member, accepted, RegionMembership::Removed, context).await;
        }
        PlacementCommand::Open { name, force } => {
            let (raw, _) = client.open_placement(name.as_str(), force).await?;
            context.show(
                &raw,
                &format!("placement {name} no longer waits for a restore to start"),
            )?;
        }
        PlacementCommand::Delete { name } => {
            client.delete_placement(name.as_str()).await?;
            context.show(&json!({ "deleted": name }), &format!("deleted placement {name}"))?;
        }
    }
    Ok(CommandOutcome::Success)
}

/// Rejects `--placement` for a command that would ignore it, and could thus write to all regions.
pub(crate) fn reject_option(placement: Option<PlacementName>) -> Result<(), CliError> {
    placement.map_or(Ok(()), |name| {
        Err(CliError::Usage(format!(
            "--placement does not apply to this command: choose the placement once with `atoll \
             namespace put NAME --placement {name}` or `atoll bucket create NAME --placement \
             {name}`, and then omit the option"
        )))
    })
}

/// Returns whether `--placement` selects data that is in `placement`, or global if that is `None`.
pub(crate) fn is_selected(placement: Option<&str>, option: Option<PlacementName>) -> bool {
    option.is_none_or(|name| name.as_str() == placement.unwrap_or(GLOBAL))
}

/// Prints the progress of adding or removing a region until its state is final.
async fn follow(
    client: &Client,
    args: &MemberArgs,
    mut latest: WithRawJson<Placement>,
    goal: RegionMembership,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let name = args.name;
    let region = args.region;
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (raw, placement) = latest;
        let state = placement.state(region.as_str());
        let progress = format!(
            "placement {name}: region {region} is {}",
            text::escape(state.as_str())
        );
        if args.no_wait || matches!(state, RegionMembership::Active | RegionMembership::Removed) {
            context.show(&raw, &progress)?;
            return Ok(CommandOutcome::from(args.no_wait || state == goal));
        }
        poller
            .report_and_pause(format!(
                "{progress}; `atoll status --placement {name}` shows the details"
            ))
            .await;
        latest = client.placement_progress(name.as_str()).await?;
    }
}

fn table(placements: &[Placement]) -> String {
    let rows = placements.iter().map(|placement| {
        let regions = placement.regions.iter().map(|member| match &member.state {
            RegionMembership::Active => member.name.clone(),
            state => format!("{} ({state})", member.name),
        });
        [
            placement.name.clone() + if placement.deleting { " (deleting)" } else { "" },
            regions.collect::<Vec<_>>().join(", "),
            placement.transit.to_string(),
            placement.partitions.to_string(),
            placement.namespaces.to_string(),
        ]
    });
    let header = ["placement", "regions", "transit", "partitions", "namespaces"];
    text::columns(header, rows, "no placements: every region stores all data")
}
