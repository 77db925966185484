//! `atoll placement`: manages the sets of regions to which data can be confined.

use atoll_api::v1::cluster::placements::Placement;
use atoll_core::model::cluster::placement::{PlacementName, Transit};
use atoll_core::model::ids::RegionId;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::client::placements::PLACEMENTS;
use crate::client::{Request, RequestPath};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::{args, text};

/// Minimum timeout of a creation, which waits for all members to start their partitions.
pub(super) const CREATE_TIMEOUT_MS: u64 = 30_000;

/// Subcommands of `placement`.
#[derive(Debug, Subcommand)]
#[command(after_help = "Examples:
  atoll placement create eu eu-west eu-central
  atoll namespace put patients --placement eu
  atoll bucket create scans --placement eu
  atoll placement add-region eu eu-north

Adding or removing a region continues if the command is interrupted.")]
pub enum PlacementCommand {
    /// Create a placement; all of its regions must be reachable
    Create {
        /// Name of the placement, which must differ from all region names
        name: PlacementName,
        /// The regions that store the data
        #[arg(required = true, value_delimiter = ',')]
        regions: Vec<RegionId>,
        /// How other regions handle requests: proxy or redirect [default: proxy]
        #[arg(long, value_name = "MODE", value_parser = parse_transit)]
        transit: Option<Transit>,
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
        transit: Transit,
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
pub struct MemberArgs {
    /// Name of the placement
    name: PlacementName,
    /// Name of the region
    region: RegionId,
    /// Return once the change has been accepted
    #[arg(long)]
    no_wait: bool,
}

fn parse_transit(text: &str) -> Result<Transit, &'static str> {
    text.parse().map_err(|_| "use proxy or redirect")
}

/// Runs `placement`.
pub async fn run(command: PlacementCommand, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    match command {
        PlacementCommand::Create {
            name,
            regions,
            transit,
            partitions,
        } => {
            let timeout_ms = &mut context.connection.options.timeout_ms;
            *timeout_ms = CREATE_TIMEOUT_MS.max(*timeout_ms);
            let body = json!({ "regions": regions, "transit": transit, "partitions": partitions });
            put(name, "create", &body, context).await?;
        }
        PlacementCommand::List => {
            let (raw, list) = client.placements().await?;
            context.show(&raw, &table(&list.placements))?;
        }
        PlacementCommand::Set { name, transit } => {
            let request = Request::get(path(name)?);
            let operation = format!("get placement {name}");
            let (_, current) = client.send_placement(request, &operation).await?;
            let regions: Vec<_> = current.regions.iter().map(|member| &member.name).collect();
            put(
                name,
                "change",
                &json!({ "regions": regions, "transit": transit }),
                context,
            )
            .await?;
        }
        PlacementCommand::AddRegion(member) => return change(&member, Method::PUT, false, context).await,
        PlacementCommand::RemoveRegion { member, force, yes } => {
            if force && !yes {
                note("An eviction abandons every write that no other member has received from the region.");
                let action = format!("evicting {} from the placement", member.region);
                args::confirm(&action, member.region.as_str())?;
            }
            return change(&member, Method::DELETE, force, context).await;
        }
        PlacementCommand::Open { name, force } => open(name, force, context).await?,
        PlacementCommand::Delete { name } => {
            let request = Request::new(Method::DELETE, path(name)?);
            client
                .send(request, &|| format!("delete placement {name}"))
                .await?;
            context.show(&json!({ "deleted": name }), &format!("deleted placement {name}"))?;
        }
    }
    Ok(CommandOutcome::Success)
}

/// Rejects `--placement` for a command that would ignore it, and could thus write to all regions.
pub fn reject_option(placement: Option<PlacementName>) -> Result<(), CliError> {
    placement.map_or(Ok(()), |name| {
        Err(CliError::Usage(format!(
            "--placement does not apply to this command: choose the placement once with `atoll \
             namespace put NAME --placement {name}` or `atoll bucket create NAME --placement \
             {name}`, and then omit the option"
        )))
    })
}

/// Returns whether `--placement` selects data that is in `placement`, or global if that is `None`.
pub fn is_selected(placement: Option<PlacementName>, option: Option<PlacementName>) -> bool {
    option.is_none() || placement == option.filter(|name| !name.is_global())
}

pub(super) fn path(name: PlacementName) -> Result<RequestPath, CliError> {
    Ok(RequestPath::new(PLACEMENTS).segment(name.as_str())?)
}

async fn open(name: PlacementName, is_forced: bool, context: &mut Context) -> Result<(), CliError> {
    let path = path(name)?
        .segment("open")?
        .query_optional("force", is_forced.then_some("true"));
    let client = context.connection.client()?;
    let (raw, _) = client
        .send_placement(
            Request::new(Method::POST, path),
            &format!("open placement {name}"),
        )
        .await?;
    context.show(
        &raw,
        &format!("placement {name} no longer waits for a restore to start"),
    )
}

async fn put(
    name: PlacementName,
    verb: &str,
    body: &serde_json::Value,
    context: &mut Context,
) -> Result<(), CliError> {
    let client = context.connection.client()?;
    let request = Request::json(Method::PUT, path(name)?, body);
    let (raw, placement) = client
        .send_placement(request, &format!("{verb} placement {name}"))
        .await?;
    context.show(&raw, &table(&[placement]))
}

/// Adds (PUT) or removes (DELETE) a region, and prints the progress until its state is final.
async fn change(
    args: &MemberArgs,
    method: Method,
    is_forced: bool,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let name = args.name;
    let region = args.region;
    let goal = if method == Method::PUT {
        "active"
    } else {
        "removed"
    };
    let member = path(name)?.segment("regions")?.segment(region.as_str())?;
    let mut request = Request::new(
        method,
        member.query_optional("force", is_forced.then_some("true")),
    );
    let mut operation = format!("change the regions of placement {name}");
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (raw, placement) = client.send_placement(request, &operation).await?;
        let state = placement.state(region.as_str()).unwrap_or("removed");
        let progress = format!("placement {name}: region {region} is {}", text::escape(state));
        if args.no_wait || matches!(state, "active" | "removed") {
            context.show(&raw, &progress)?;
            return Ok(CommandOutcome::from(args.no_wait || state == goal));
        }
        poller
            .report_and_pause(format!(
                "{progress}; `atoll status --placement {name}` shows the details"
            ))
            .await;
        (request, operation) = (
            Request::get(path(name)?),
            format!("get the progress of placement {name}"),
        );
    }
}

fn table(placements: &[Placement]) -> String {
    let rows = placements.iter().map(|placement| {
        let regions = placement
            .regions
            .iter()
            .map(|member| match member.state.as_str() {
                "active" => member.name.clone(),
                state => format!("{} ({state})", member.name),
            });
        [
            placement.name.to_string() + if placement.deleting { " (deleting)" } else { "" },
            regions.collect::<Vec<_>>().join(", "),
            placement.transit.clone(),
            placement.partitions.to_string(),
            placement.namespaces.to_string(),
        ]
    });
    let header = ["placement", "regions", "transit", "partitions", "namespaces"];
    text::columns(header, rows, "no placements: every region stores all data")
}
