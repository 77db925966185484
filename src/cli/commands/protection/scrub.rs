//! `atoll scrub` and `atoll repair`: detect and repair rows that are corrupt on disk or have
//! diverged between regions.

use std::collections::BTreeMap;

use atoll_client::admin::scrub::Scrub;
use clap::Args;
use serde_json::Value;

use crate::client::{Client, WithRawJson};
use crate::client_command::Context;
use crate::endpoints::SurveyArgs;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::survey::{self, NodeQueryResult, SurveyTarget};
use crate::text;

/// Arguments of `scrub`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll scrub          show when each node last completed a scrub, and its findings
  atoll scrub --now    start a scrub and wait for it to finish

Each node periodically reads all its rows ([storage] scrub_interval_ms in regions.toml). It repairs rows from another node if they are corrupt on disk, or if they differ from the majority of its region's nodes or the majority of regions. `atoll conflicts` shows the replaced values.

Only the nodes named by --config or --endpoint are queried. The exit code is 1 if a node does not respond or has unreadable or unrepaired rows. A replica that could not be compared is reported but does not affect the exit code; run the command again once `atoll status` shows it as healthy.")]
pub(crate) struct ScrubArgs {
    #[command(flatten)]
    survey: SurveyArgs,
    /// Scrub all rows now, as fast as the disks allow while serving clients, and wait for the
    /// result
    #[arg(long)]
    now: bool,
}

/// Arguments of `repair`.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  atoll repair --from eu-west    where rows differ, use the rows from eu-west

Use this when `atoll scrub` reports that regions differ despite having applied the same changes. If two of three regions agree, the third is repaired automatically. `atoll conflicts` shows the replaced values. Only the nodes named by --config or --endpoint are repaired, so name all of them.

Also use this for a counter that was updated while its row was corrupt. All regions then have the same value, but it may be wrong. The node's log identifies the counter. Correct it by adding or subtracting the difference, then confirm the value with this command.")]
pub(crate) struct RepairArgs {
    #[command(flatten)]
    survey: SurveyArgs,
    /// Region whose rows are authoritative
    #[arg(long, value_name = "REGION")]
    from: String,
}

type Report = NodeQueryResult<WithRawJson<Scrub>>;

/// Runs `scrub`.
pub(crate) async fn run(args: ScrubArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let nodes = survey::prepare(&args.survey, context).await?;
    if context.connection.options.placement.is_none() {
        for placement in survey::placements(&nodes).await.unwrap_or_default() {
            let name = placement.name;
            note(&format!(
                "placement {name} is scrubbed separately: add --placement {name}"
            ));
        }
    }
    if args.now {
        show(&scrub_now(&nodes, None).await, ScrubCompletion::Required, context)
    } else {
        show(&fetch_reports(&nodes).await, ScrubCompletion::Optional, context)
    }
}

/// Runs `repair`.
pub(crate) async fn repair(args: RepairArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let nodes = survey::prepare(&args.survey, context).await?;
    show(
        &scrub_now(&nodes, Some(&args.from)).await,
        ScrubCompletion::Required,
        context,
    )
}

/// Starts a scrub on all nodes and waits for it to finish.
async fn scrub_now(nodes: &[SurveyTarget], trusted: Option<&str>) -> Vec<Report> {
    let start = async |client: &Client, _: Option<&str>| client.start_scrub(trusted).await;
    let mut reports = survey::query_all(nodes, start).await;
    // If a node failed to start the scrub, keep its error. Polling that node would return an
    // earlier scrub's result and hide the failure.
    let started: Vec<bool> = reports.iter().map(|report| report.result.is_ok()).collect();
    let is_busy = |report: &Report| matches!(&report.result, Ok((_, scrub)) if scrub.is_hurried);
    let mut poller = Poller::new(PollPace::Slow);
    while reports.iter().any(is_busy) {
        poller.pause().await;
        for (index, report) in fetch_reports(nodes).await.into_iter().enumerate() {
            if started[index] {
                reports[index] = report;
            }
        }
    }
    reports
}

/// Whether a node must have completed a scrub. A restart during a scrub prevents its completion.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScrubCompletion {
    Required,
    Optional,
}

/// Prints the scrub reports.
fn show(
    reports: &[Report],
    completion: ScrubCompletion,
    context: &mut Context,
) -> Result<CommandOutcome, CliError> {
    let json: Vec<Value> = reports.iter().map(|report| report.to_json("scrub")).collect();
    let lines: Vec<String> = reports.iter().map(format_report).collect();
    context.show(&json, &lines.join("\n"))?;
    let is_healthy = |scrub: &Scrub| {
        let differs = !scrub.undecided.is_empty() || !scrub.differing_from_leader.is_empty();
        scrub.corrupt.is_empty()
            && scrub.unread.is_empty()
            && !differs
            && (scrub.ended.is_some() || completion == ScrubCompletion::Optional)
    };
    let is_healthy = |report: &Report| report.result.as_ref().is_ok_and(|(_, scrub)| is_healthy(scrub));
    Ok(CommandOutcome::from(reports.iter().all(is_healthy)))
}

async fn fetch_reports(nodes: &[SurveyTarget]) -> Vec<Report> {
    survey::query_all(nodes, async |client, _| client.scrub().await).await
}

fn format_report(report: &Report) -> String {
    let (_, scrub) = match &report.result {
        Ok(response) => response,
        Err(error) => return survey::failure_line(&report.endpoint.name(), error),
    };
    let node = text::escape(&scrub.node);
    let unread: Vec<u16> = scrub.unread.iter().map(|unread| unread.partition).collect();
    let ended = match (scrub.unread.first(), &scrub.ended) {
        (Some(first), _) => format!(
            "partition {} could not be read and will be retried soon ({})",
            text::ranges(&unread),
            text::escape(&first.error)
        ),
        (None, Some(ended)) => format!("all rows read at {}", text::escape(ended)),
        (None, None) => "no scrub completed since the node started".to_owned(),
    };
    let corrupt: Vec<u16> = scrub.corrupt.iter().map(|entry| entry.partition).collect();
    let undecided: Vec<u16> = scrub.undecided.iter().map(|entry| entry.partition).collect();
    let found = match scrub.repaired {
        0 if corrupt.is_empty() => "no corruption found".to_owned(),
        repaired if corrupt.is_empty() => format!("{repaired} corrupt ranges repaired"),
        repaired => format!(
            "{repaired} corrupt ranges repaired; rows of partition {} are corrupt, and no \
             reachable node can repair them",
            text::ranges(&corrupt)
        ),
    };
    let differs = if undecided.is_empty() {
        String::new()
    } else {
        format!(
            "; rows of partition {} differ from other regions, and there is no majority to \
             resolve the difference: see `atoll repair --help`",
            text::ranges(&undecided)
        )
    };
    let leader_mismatch = match scrub.differing_from_leader.as_slice() {
        [] => String::new(),
        partitions => format!(
            "; rows of partition {} differ from the leader's: resolving this requires a majority \
             of the region's nodes, so start any that are down",
            text::ranges(partitions)
        ),
    };
    let nodes = not_compared("node", &scrub.nodes_not_compared);
    let regions = not_compared("region", &scrub.regions_not_compared);
    format!("{node}  {ended}; {found}{differs}{leader_mismatch}{nodes}{regions}")
}

/// Lists the replicas that were not compared, so that "no corruption found" is not mistaken for
/// "all replicas are equal".
fn not_compared(kind: &str, replicas: &BTreeMap<String, Vec<u16>>) -> String {
    let mut message = String::new();
    for (name, partitions) in replicas {
        let name = text::escape(name);
        let partitions = text::ranges(partitions);
        message += &format!(
            "; partition {partitions} not compared with {kind} {name}, which was unreachable or \
             not in sync"
        );
    }
    message
}
