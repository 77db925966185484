//! `atoll node check`, and the display of a region's redundancy that other commands share.

use std::time::Duration;

use atoll_client::admin::durability::{
    DataKind, DataRedundancy, PlannedAction, RedundancyReport, RedundancyState,
};
use clap::Args;
use indicatif::ProgressBar;
use tokio::time::Instant;

use crate::client::{Client, ClientError};
use crate::client_command::Context;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller, REDRAW_INTERVAL};
use crate::text;

/// Client-side timeout for a request that surveys all data of a region.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Time for which a waiting command tolerates an endpoint that is restarting.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
/// Time for which a command waits for a backlog from other regions that does not shrink. Continuous
/// uploads in those regions keep the backlog from ever reaching zero.
const FETCH_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Age above which a report is displayed with its age. A status request waits less for a new survey.
const FRESH_AGE_MAX: Duration = Duration::from_secs(3);

/// Arguments of `node check`.
#[derive(Debug, Args)]
#[command(
    after_help = "Surveys the copies that the nodes of the endpoint's region hold now, including those of placements. The exit code is 0 only if the operation is safe for all targets together.

Examples:
  atoll node check stop us-east-2 --wait && systemctl restart atoll
  atoll node check destroy us-east-2 us-east-5
  atoll node check destroy us-east-2:/mnt/hdd1"
)]
pub(crate) struct CheckArgs {
    /// The planned operation
    #[arg(value_enum)]
    action: PlannedAction,
    /// Nodes, or object disks as NODE:PATH
    #[arg(required = true, value_name = "TARGET")]
    targets: Vec<String>,
    /// Repeat the check until the operation is safe
    #[arg(long)]
    wait: bool,
}

/// Returns a client whose requests may take as long as a survey.
pub(crate) fn survey_client(context: &Context) -> Result<Client, CliError> {
    let endpoint = context.connection.nodes().swap_remove(0);
    Ok(Client::with_timeout(
        endpoint,
        &context.connection.options,
        SURVEY_TIMEOUT,
    )?)
}

/// Shows a spinner on a terminal until a survey has finished.
pub(crate) async fn with_spinner<T>(survey: impl Future<Output = T>) -> T {
    let spinner = ProgressBar::new_spinner().with_message("checking the redundancy of the region's data");
    spinner.enable_steady_tick(REDRAW_INTERVAL);
    let result = survey.await;
    spinner.finish_and_clear();
    result
}

/// Runs `node check`.
pub(crate) async fn check(args: CheckArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let client = survey_client(context)?;
    let action = args.action.as_str();
    let operation = format!("{action} {}", args.targets.join(", "));
    let mut poller = Poller::new(PollPace::Adaptive);
    let mut responded_at = Instant::now();
    loop {
        let (raw, verdict) = match with_spinner(client.check_safety(args.action, &args.targets)).await {
            Err(error) if args.wait && is_transient(&error) && responded_at.elapsed() < RETRY_PERIOD => {
                let message = format!("waiting for the endpoint: {}", error.reason());
                poller
                    .report_and_pause(text::escape_lines(&message).into_owned())
                    .await;
                continue;
            }
            response => response?,
        };
        responded_at = Instant::now();
        if verdict.safe {
            context.show(&raw, &format!("it is safe to {operation}"))?;
            return Ok(CommandOutcome::Success);
        }
        let advice = match remaining_work(&verdict.durability) {
            Some(work) if args.wait => work,
            Some(work) => format!("{work}; pass --wait to wait for it"),
            None => "if copies are missing, start the stopped nodes, add a node, or drain the disk first"
                .to_owned(),
        };
        let message = format!(
            "it is NOT safe to {operation}:\n  {}\n{advice}",
            verdict.reasons.join("\n  ")
        );
        if !args.wait {
            context.show(&raw, &message)?;
            return Ok(CommandOutcome::Negative);
        }
        poller
            .report_and_pause(text::escape_lines(&message).into_owned())
            .await;
    }
}

fn is_transient(error: &ClientError) -> bool {
    !matches!(error, ClientError::Rejected { problem, .. } if problem.code != "unavailable")
}

/// Returns whether the node runs a release that has no durability endpoint.
pub(crate) fn is_unsupported(error: &ClientError) -> bool {
    matches!(error, ClientError::Rejected { problem, .. } if problem.code == "not_found")
}

/// Returns whether a newer node reported a state that this binary cannot interpret.
pub(crate) fn has_unrecognized_state(report: &RedundancyReport) -> bool {
    let is_unrecognized = |state: &RedundancyState| matches!(state, RedundancyState::Unrecognized(_));
    is_unrecognized(&report.state) || report.data.iter().any(|data| is_unrecognized(&data.state))
}

/// Waits until the region has rebuilt all copies that it can, and prints the resulting redundancy.
/// Also waits for an `added` node, because a survey finds no work for a node that is still starting.
pub(crate) async fn wait_until_rebuilt(
    client: &Client,
    added: Option<&str>,
) -> Result<RedundancyReport, CliError> {
    let mut poller = Poller::new(PollPace::Adaptive);
    let mut fewest_remote = u64::MAX;
    let mut fetched_at = Instant::now();
    let mut responded_at = Instant::now();
    loop {
        let response = with_spinner(client.survey_durability()).await;
        // Surveys fail until the catalog slots of lost nodes have new owners.
        if let Err(error) = &response
            && is_transient(error)
            && responded_at.elapsed() < RETRY_PERIOD
        {
            let message = format!("waiting for a survey: {}", error.reason());
            poller
                .report_and_pause(text::escape_lines(&message).into_owned())
                .await;
            continue;
        }
        responded_at = Instant::now();
        let surveyed = response.map_err(|error| {
            CliError::Input(format!(
                "the membership has changed, but this endpoint cannot confirm that the data is rebuilt \
                 ({}): run `atoll node check` against an upgraded member before you stop any node",
                error.reason()
            ))
        })?;
        let report = surveyed.durability;
        if has_unrecognized_state(&report) {
            return Err(CliError::Input(
                "the membership has changed, but this binary does not recognize the region's redundancy \
                 state: run `atoll node check` with a newer atoll binary before you stop any node"
                    .to_owned(),
            ));
        }
        if let Some(node) = added
            && report.absent_nodes.iter().any(|absent| absent == node)
        {
            poller
                .report_and_pause(format!("waiting for {node} to respond"))
                .await;
            continue;
        }
        let remote: u64 = report.data.iter().map(|data| data.remote).sum();
        if remote < fewest_remote {
            fewest_remote = remote;
            fetched_at = Instant::now();
        }
        let is_fetching = remote > 0 && fetched_at.elapsed() < FETCH_STALL_TIMEOUT;
        let is_pending =
            |data: &DataRedundancy| data.rebuilding > data.remote || data.state == RedundancyState::Unknown;
        if !is_fetching && !report.data.iter().any(is_pending) {
            note(&describe(&surveyed.region, &report));
            return Ok(report);
        }
        let work = remaining_work(&report).unwrap_or_else(|| "the redundancy is not known yet".to_owned());
        poller
            .report_and_pause(text::escape_lines(&work).into_owned())
            .await;
    }
}

fn label(data: &DataRedundancy) -> String {
    match &data.placement {
        Some(placement) => format!("{} of placement {placement}", data.kind),
        None => data.kind.to_string(),
    }
}

/// Describes the repairs in progress, if there are any.
pub(crate) fn remaining_work(report: &RedundancyReport) -> Option<String> {
    let pending = report.data.iter().filter(|data| data.rebuilding > 0);
    let parts: Vec<String> = pending
        .map(|data| {
            let unit = if data.kind == DataKind::Rows {
                "partition"
            } else {
                "chunk"
            };
            format!(
                "{} ({} of {} left)",
                label(data),
                text::count(data.rebuilding),
                text::plural(data.total, unit)
            )
        })
        .collect();
    (!parts.is_empty()).then(|| format!("rebuilding {}", parts.join(", ")))
}

/// Renders a region's failure tolerance, followed by its repairs and problems.
pub(crate) fn describe(region: &str, report: &RedundancyReport) -> String {
    let headline = match (&report.state, report.failure_tolerance) {
        (RedundancyState::Lost, _) => "DATA IS LOST".to_owned(),
        (RedundancyState::Unavailable, _) => "DATA IS UNAVAILABLE".to_owned(),
        (RedundancyState::Unrecognized(state), _) => {
            format!("UNRECOGNIZED STATE {state}; use a newer atoll binary")
        }
        (_, None) => "the redundancy is not known yet".to_owned(),
        (RedundancyState::Complete, Some(0)) => "no redundancy within the region".to_owned(),
        (_, Some(count)) => format!(
            "the data survives {}",
            text::plural(count as u64, "more node failure")
        ),
    };
    let kinds = report.data.iter().map(|data| match data.failure_tolerance {
        Some(count) if data.is_external() && data.state == RedundancyState::Complete => {
            format!("{}: {}", label(data), text::plural(count as u64, "store failure"))
        }
        Some(count) if data.state <= RedundancyState::Reduced => format!("{}: {count}", label(data)),
        _ => format!("{}: {}", label(data), data.state.as_str().replace('_', " ")),
    });
    let mut lines = vec![format!(
        "region {region}: {headline} ({})",
        kinds.collect::<Vec<_>>().join(", ")
    )];
    let age = Duration::from_millis(report.age_ms);
    if age > FRESH_AGE_MAX {
        let age = text::milliseconds(age.as_secs_f64() * 1000.0);
        lines.push(format!(
            "surveyed {age} ago; `atoll node check` performs a new survey"
        ));
    }
    lines.extend(remaining_work(report));
    for problems in report.problems.chunk_by(|a, b| a.remedy == b.remedy) {
        lines.extend(problems.iter().map(|problem| problem.summary.clone()));
        lines.push(format!("  {}", problems[0].remedy));
    }
    text::escape_lines(&lines.join("\n  ")).into_owned()
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::client::options::RequestOptions;
    use crate::fake_node;

    async fn wait_with_states(overall: &str, chunks: &str) -> Result<RedundancyReport, CliError> {
        let region = json!({
            "region": "us",
            "objects": [],
            "durability": {
                "state": overall, "failure_tolerance": 1, "age_ms": 0, "problems": [],
                "data": [{"kind": "chunks", "state": chunks, "total": 1, "rebuilding": 0, "remote": 0}],
            },
        });
        let survey = get(move || async move { Json(region) });
        let url = fake_node::start(Router::new().route("/v1/cluster/durability", survey)).await;
        let client = Client::new(url, &RequestOptions::for_test()).unwrap();
        wait_until_rebuilt(&client, None).await
    }

    #[tokio::test]
    async fn drain_fails_on_the_state_of_a_newer_node() {
        wait_with_states("complete", "complete").await.unwrap();
        for (overall, chunks) in [("eroded", "complete"), ("complete", "eroded")] {
            let error = wait_with_states(overall, chunks).await.unwrap_err();
            assert!(error.to_string().contains("does not recognize"), "{error}");
        }
    }
}
