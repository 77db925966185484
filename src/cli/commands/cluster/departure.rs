//! `atoll region decommission` and `atoll region evict`: remove a region and follow the progress.

use std::io::{self, IsTerminal as _};

use atoll_client::admin::departures::{EvictionOptions, RegionDetail};
use atoll_client::admin::regions::RegionMembership;
use atoll_core::model::ids::RegionId;
use clap::Args;

use crate::client::Client;
use crate::client_command::Context;
use crate::commands::protection::durability;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::text;

/// Number of namespaces that the eviction plan lists by name.
const HOMES_SHOWN_MAX: usize = 20;

/// Arguments common to `decommission` and `evict`.
#[derive(Debug, Args)]
pub(crate) struct DepartureArgs {
    /// Name of the region
    region: RegionId,
    /// Region that takes over the homes; defaults to the endpoint's region, or to the first other
    /// region by name
    #[arg(long, value_name = "REGION")]
    successor: Option<RegionId>,
    /// Return once the change has started, without waiting for it to complete
    #[arg(long)]
    no_wait: bool,
}

/// Arguments of `region decommission`.
#[derive(Debug, Args)]
pub(crate) struct DecommissionArgs {
    #[command(flatten)]
    departure: DepartureArgs,
    /// Cancel a decommission that is in progress
    #[arg(long, conflicts_with_all = ["successor", "no_wait"])]
    cancel: bool,
    /// With --cancel: do not require a majority of regions; use this only if they are lost
    #[arg(long, requires = "cancel")]
    force: bool,
}

/// Arguments of `region evict`.
#[derive(Debug, Args)]
pub(crate) struct EvictArgs {
    #[command(flatten)]
    departure: DepartureArgs,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Evict the region even if it is reachable, or if a majority of regions is not
    #[arg(long)]
    force: bool,
    /// Evict the region even if it may have the only copy of some objects; implied by --force
    #[arg(long)]
    abandon_objects: bool,
}

pub(crate) async fn decommission(
    args: DecommissionArgs,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let client = context.connection.client()?;
    let DepartureArgs {
        region, successor, ..
    } = args.departure;
    if args.cancel {
        let (raw, _) = client.cancel_decommission(region.as_str(), args.force).await?;
        context.show(&raw, &format!("region {region} is active again"))?;
        return Ok(CommandOutcome::Success);
    }
    let (_, list) = client.regions().await?;
    // An unconfirmed region is active according to regions.toml.
    let mut active = list.regions.iter().filter(|found| {
        matches!(
            found.state,
            RegionMembership::Active | RegionMembership::Unconfirmed
        )
    });
    if active
        .clone()
        .any(|found| found.region == region.as_str() && found.epoch.is_some())
        && let Some(other) = active.find(|found| found.epoch.is_none())
    {
        return Err(CliError::Input(format!(
            "region {} is unreachable, so it cannot receive the data of {region} and nothing was \
             changed: start it, or evict it if it is permanently lost",
            other.region
        )));
    }
    client
        .decommission_region(region.as_str(), successor.as_ref().map(RegionId::as_str))
        .await?;
    follow(&client, &args.departure, context).await
}

pub(crate) async fn evict(args: EvictArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = durability::survey_client(context)?;
    let DepartureArgs {
        region, successor, ..
    } = args.departure;
    let options = EvictionOptions {
        successor: successor.as_ref().map(RegionId::as_str),
        force: args.force,
        abandon_objects: args.abandon_objects && !args.force,
        dry_run: false,
    };
    let dry_run = EvictionOptions {
        dry_run: true,
        ..options
    };
    let (_, detail) = client.evict_region(region.as_str(), dry_run).await?;
    if detail.state != RegionMembership::Evicting {
        note(&text::escape_lines(&plan(&detail)));
        if !args.yes {
            confirm(region)?;
        }
        client.evict_region(region.as_str(), options).await?;
    }
    follow(&client, &args.departure, context).await
}

/// Describes what an eviction may lose.
fn plan(detail: &RegionDetail) -> String {
    let RegionDetail {
        region, successor, ..
    } = detail;
    #[expect(clippy::cast_precision_loss, reason = "the time is only displayed")]
    let contact = match detail.last_contact_ms {
        Some(ms) => format!("{} ago", text::milliseconds(ms as f64)),
        None => "none since the responding node started".to_owned(),
    };
    let shown = &detail.homes[..detail.homes.len().min(HOMES_SHOWN_MAX)];
    let homes = match (shown.len() as u64, shown.join(", ")) {
        (0, _) => "none".to_owned(),
        (count, names) if count == detail.home_count => format!("{names} (moving to {successor})"),
        (count, names) => {
            let more = text::count(detail.home_count.saturating_sub(count));
            format!("{names} and {more} more (moving to {successor})")
        }
    };
    format!(
        "Evicting {region} abandons every write that no other region has received from it.\n  \
         last contact:  {contact}\n  \
         known backlog: {}, plus unfetched object data and all writes since the last contact\n  \
         homes:         {homes}\n\
         Make sure that {region} serves no clients. If its disks survive, `atoll region readmit` \
         can export the abandoned writes.",
        text::plural(detail.behind_changes, "change")
    )
}

fn confirm(region: RegionId) -> Result<(), CliError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        let message = format!("region {region} was not evicted: pass --yes to confirm");
        return Err(CliError::Usage(message));
    }
    note("Type the name of the region to evict it:");
    let mut line = String::new();
    stdin
        .read_line(&mut line)
        .map_err(|source| CliError::io("read the confirmation", source))?;
    if line.trim() != region.as_str() {
        let message = format!("region {region} was not evicted, because the name did not match");
        return Err(CliError::Input(message));
    }
    Ok(())
}

/// Prints the progress until the region has been removed and all its homes have moved.
async fn follow(
    client: &Client,
    args: &DepartureArgs,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let region = args.region;
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (raw, detail) = client.region(region.as_str()).await?;
        let state = &detail.state;
        let homes = text::plural(detail.home_count, "home");
        if *state == RegionMembership::Removed && detail.home_count == 0 {
            let done =
                format!("region {region} was removed: shut down its nodes and delete it from regions.toml");
            context.show(&raw, &done)?;
            return Ok(CommandOutcome::Success);
        }
        if matches!(state, RegionMembership::Active | RegionMembership::Joining) {
            context.show(
                &raw,
                &format!("region {region} is {state}: its departure was canceled"),
            )?;
            return Ok(CommandOutcome::Negative);
        }
        let mut progress = format!("region {region} is {state}, with {homes} left to move");
        if args.no_wait {
            context.show(&raw, &progress)?;
            return Ok(CommandOutcome::Success);
        }
        if let Some(obstacle) = &detail.waiting_for {
            progress = format!("{progress}: {}", text::escape(obstacle));
        }
        poller.report_and_pause(progress).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_shows_what_may_be_lost() {
        let detail = RegionDetail {
            region: "eu".to_owned(),
            state: RegionMembership::Active,
            successor: "us".to_owned(),
            home_count: 25,
            homes: (0..25).map(|number| format!("n{number}")).collect(),
            last_contact_ms: None,
            behind_changes: 7,
            waiting_for: None,
            other_endpoints: Vec::new(),
        };
        let text = plan(&detail);
        for expected in ["none since", "7 changes", "n19 and 5 more (moving to us)"] {
            assert!(text.contains(expected), "{text}");
        }
    }
}
