//! `atoll node recover`: restores service in a region that has permanently lost a Raft quorum.

use std::io::{self, IsTerminal as _};

use atoll_client::admin::nodes::RegionNodeState;
use atoll_client::admin::recovery::{RecoveredGroup, Recovery, RecoveryReason};
use atoll_core::model::ids::NodeId;
use clap::Args;
use comfy_table::Cell;

use crate::client::Client;
use crate::client_command::Context;
use crate::commands::protection::durability;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::text;

/// Arguments of `node recover`.
#[derive(Debug, Args)]
#[command(
    after_help = "Prints a plan and prompts for confirmation. Each Raft group without a quorum is rebuilt from its best \
     surviving replica, and missing changes are fetched from other regions. The lost nodes are fenced permanently, \
     so use this command only if they cannot return. It is safe to repeat.

Example:
  atoll node recover us-east-2 us-east-3 --dry-run --endpoint http://127.0.0.1:8101"
)]
#[allow(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub(crate) struct RecoverArgs {
    /// Names of all lost nodes, if any
    #[arg(value_name = "NODE")]
    lost: Vec<NodeId>,
    /// Print the plan and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Execute the plan without a confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Proceed even if the lost nodes may have the only copy of objects or partitions
    #[arg(long)]
    force: bool,
    /// Return once the groups are rebuilt, without waiting for their replicas
    #[arg(long)]
    no_wait: bool,
}

/// Runs `node recover`.
pub(crate) async fn run(args: RecoverArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = durability::survey_client(context)?;
    let lost: Vec<&str> = args.lost.iter().map(NodeId::as_str).collect();
    let (raw, plan) = client.plan_recovery(&lost).await?;
    if args.dry_run {
        context.show(&raw, &describe(&plan))?;
        return Ok(CommandOutcome::Success);
    }
    // With `--json`, stdout carries only the result.
    if context.connection.json {
        note(&describe(&plan));
    } else {
        context.output.line(&describe(&plan))?;
    }
    context.output.flush()?;
    if !args.yes {
        confirm(&plan.region)?;
    }
    let (raw, executed) = client.recover_nodes(&lost, args.force).await?;
    if !args.no_wait {
        wait(&client, &executed).await?;
        durability::wait_until_rebuilt(&client, None).await?;
    }
    let placed: usize = executed.placements.values().map(|plan| plan.groups.len()).sum();
    let summary = format!(
        "rebuilt {} in region {}; missing data is fetched in the background\nnext, check the data \
         with `atoll digest` and `atoll verify`, and add replacement nodes with `atoll node add`",
        text::plural((executed.groups.len() + placed) as u64, "Raft group"),
        executed.region
    );
    context.show(&raw, &summary)?;
    Ok(CommandOutcome::Success)
}

/// Fails unless the operator types the name of the region.
fn confirm(region: &str) -> Result<(), CliError> {
    let mut line = String::new();
    if io::stdin().is_terminal() {
        note(&format!(
            "type the name of the region ({region}) to execute this plan:"
        ));
        let read = io::stdin().read_line(&mut line);
        read.map_err(|source| CliError::io("read the confirmation", source))?;
    }
    if line.trim() == region {
        Ok(())
    } else {
        Err(CliError::Usage(
            "the plan was not confirmed, so nothing was changed: pass --yes to execute it".to_owned(),
        ))
    }
}

/// Waits until the lost nodes are removed and every partition is served by its planned replicas.
/// Prints progress while waiting.
async fn wait(client: &Client, plan: &Recovery) -> Result<(), CliError> {
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (_, nodes) = client.nodes().await?;
        let leaving = nodes
            .nodes
            .iter()
            .filter(|node| node.state == RegionNodeState::Leaving)
            .filter(|node| plan.lost.contains(&node.node))
            .count();
        let (_, status) = client.status(None).await?;
        let leaderless: usize = status.leaderless.iter().map(|group| group.partitions.len()).sum();
        if nodes.settled == nodes.partitions && leaving == 0 && leaderless == 0 {
            return Ok(());
        }
        let progress = format!(
            "{} of {} partitions are settled and {leaderless} have no leader; {leaving} lost \
             nodes are still members",
            nodes.settled, nodes.partitions
        );
        poller.report_and_pause(progress).await;
    }
}

fn describe(plan: &Recovery) -> String {
    let lost = if plan.lost.is_empty() {
        "none".to_owned()
    } else {
        plan.lost.join(", ")
    };
    let mut lines = vec![
        format!("recovery plan for region {}", plan.region),
        format!("lost nodes, to be fenced permanently: {lost}"),
        format!("surviving nodes: {}", plan.survivors.join(", ")),
        String::new(),
        describe_groups(plan),
    ];
    for (name, placed) in &plan.placements {
        lines.push(format!("\nplacement {name}:\n{}", describe_groups(placed)));
    }
    for error in &plan.placement_errors {
        lines.push(format!("\nWARNING: not covered by this plan: {error}"));
    }
    lines.join("\n")
}

fn describe_groups(plan: &Recovery) -> String {
    if plan.groups.is_empty() {
        return "Every Raft group has a quorum, so no group is rebuilt and no writes are lost.".to_owned();
    }
    let header = [
        "partitions",
        "voters",
        "rebuilt on",
        "reason",
        "discarded entries",
    ];
    let mut table = text::table(&header, 4..5);
    for group in &plan.groups {
        table.add_row([
            Cell::new(text::ranges(&partitions(group).collect::<Vec<_>>())),
            Cell::new(group.voters.join(", ")),
            Cell::new(&group.source),
            Cell::new(group.reason.as_str().replace('_', " ")),
            Cell::new(group.discarded_entries),
        ]);
    }
    let mut lines = vec![table.trim_fmt(), String::new()];
    lines.extend(losses(plan));
    lines.join("\n")
}

fn partitions(group: &RecoveredGroup) -> impl Iterator<Item = u16> {
    group.first_partition..=group.last_partition
}

/// Describes the data that may be lost.
fn losses(plan: &Recovery) -> Vec<String> {
    let is_empty = |group: &&RecoveredGroup| {
        matches!(
            group.reason,
            RecoveryReason::NoReplica | RecoveryReason::PartialReplica
        )
    };
    let empty: Vec<u16> = plan.groups.iter().filter(is_empty).flat_map(partitions).collect();
    let regions = [plan.reachable_regions.as_slice(), &plan.unreachable_regions].concat();
    let overview = if regions.is_empty() {
        "There is no other region. Writes and object data that reached only the lost nodes are lost."
            .to_owned()
    } else {
        format!(
            "Missing writes and object data are fetched from {}.\nWrites that reached no other \
             region are lost, unless the chosen replica has applied them.",
            regions.join(", ")
        )
    };
    let mut lines = vec![overview];
    if !empty.is_empty() {
        let outcome = if regions.is_empty() {
            "their data is PERMANENTLY LOST"
        } else {
            "they are unavailable until they have resynced"
        };
        lines.push(format!(
            "WARNING: partitions {} have no complete replica, so {outcome}.",
            text::ranges(&empty)
        ));
    }
    if !plan.unreachable_regions.is_empty() {
        lines.push(format!(
            "WARNING: writes that only {} received are missing until the connection is restored.\n\
             Do not add or decommission regions until then.",
            plan.unreachable_regions.join(", ")
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plan_names_the_sources_and_what_may_be_lost() {
        let group = |first_partition, reason: &str| RecoveredGroup {
            first_partition,
            last_partition: first_partition + 6,
            voters: vec!["eu-1".to_owned(), "eu-4".to_owned()],
            source: "eu-1".to_owned(),
            reason: reason.into(),
            discarded_entries: 2,
        };
        let mut plan = Recovery {
            region: "eu".to_owned(),
            executed: false,
            lost: vec!["eu-4".to_owned(), "eu-5".to_owned()],
            survivors: vec!["eu-1".to_owned()],
            groups: vec![group(1, "only_replica"), group(8, "no_replica")],
            reachable_regions: Vec::new(),
            unreachable_regions: Vec::new(),
            placements: [].into(),
            placement_errors: Vec::new(),
        };
        let text = describe(&plan);
        assert!(text.contains("eu-1, eu-4  eu-1        only replica"), "{text}");
        assert!(
            text.contains("8-14 have no complete replica, so their data is PERMANENTLY"),
            "{text}"
        );
        plan.unreachable_regions.push("us".to_owned());
        let text = describe(&plan);
        assert!(
            text.contains("only us received") && !text.contains("PERMANENTLY"),
            "{text}"
        );
    }
}
