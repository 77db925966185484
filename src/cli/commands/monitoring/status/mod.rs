//! `atoll status`: every node's state and its view of the other regions.

mod nodes_table;
mod redundancy;
mod table;

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_client::admin::status::NodeStatus;
use clap::Args;
use serde_json::Value;
use tokio::time::Instant;

use self::redundancy::RedundancyByRegion;
use crate::client::WithRawJson;
use crate::client_command::Context;
use crate::endpoints::SurveyArgs;
use crate::error::{CliError, CommandOutcome, note};
use crate::progress::{PollPace, Poller};
use crate::survey::{self, NodeQueryResult, SurveyTarget};
use crate::text;

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for a region to repeat its survey after a node has started or failed.
const UNKNOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Arguments of `status`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  atoll status                                   the nodes in ./regions.toml
  atoll status --config /etc/atoll/regions.toml
  atoll status --endpoint http://127.0.0.1:8101  that node and, through it, one node per other region
  atoll status --watch

Each node has one row per peer region, with the link state, round-trip time, lag, backlog and last error. Lag is how far the node's region is behind the peer. It is 0 ms when idle and caught up, and otherwise includes the number of missing changes and the estimated catch-up time. Backlog is the number of changes waiting to be sent to the peer.

For regions with several nodes, a second table shows each node's view of the other nodes: whether they are reachable and how many partitions they lead. If an unreachable or lagging region blocks purging, further lines name it and the tombstones that are waiting.

The last section shows how many more node failures each region's data can survive, and names the objects that cannot be read. The exit code is 1 if data is lost, if no reachable node has the data of an object, if the redundancy of a responding region is unknown or unrecognized, or if no node responds.")]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    survey: SurveyArgs,
    /// Refresh every second until Ctrl-C
    #[arg(long, short)]
    watch: bool,
}

/// Result of querying one node's status.
type NodeReport = NodeQueryResult<WithRawJson<NodeStatus>>;

/// Runs `status`.
pub(crate) async fn run(args: StatusArgs, context: &mut Context) -> Result<CommandOutcome, CliError> {
    let nodes = survey::prepare(&args.survey, context).await?;
    if args.watch {
        return watch(&nodes, context).await;
    }
    let (reports, redundancy) = fetch_known_reports(&nodes).await;
    if context.connection.json {
        context.output.json(&as_json(&reports, &redundancy))?;
    } else {
        // Write the table unescaped to preserve its color codes. The cell contents are already
        // escaped.
        context
            .output
            .raw_line(&(render(&reports) + &redundancy.render()))?;
    }
    // The health reasons cover a region whose report did not arrive in time.
    let reports_loss = |(_, status): &WithRawJson<NodeStatus>| {
        !redundancy.covers(&status.region)
            && status
                .reasons
                .iter()
                .any(|reason| reason.contains("data is lost"))
    };
    if reports.iter().flat_map(|report| &report.result).any(reports_loss) {
        note("a node reports lost data: run `atoll verify` in its region");
        return Ok(CommandOutcome::Negative);
    }
    if redundancy.has_failed_query() {
        note("the redundancy of a region could not be queried: try again, or use one of its nodes");
        return Ok(CommandOutcome::Negative);
    }
    if redundancy.has_unknown_state() {
        note("the redundancy of a region is not known yet: try again before you stop any node");
        return Ok(CommandOutcome::Negative);
    }
    let has_response = reports.iter().any(|report| report.result.is_ok());
    Ok(CommandOutcome::from(
        has_response && !redundancy.has_unreadable_data() && !redundancy.has_unrecognized_state(),
    ))
}

async fn watch(nodes: &[SurveyTarget], context: &mut Context) -> Result<CommandOutcome, CliError> {
    let mut interval = tokio::time::interval(WATCH_INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let (reports, redundancy) = tokio::select! {
            result = &mut interrupted => {
                let failed = |source| CliError::io("wait for Ctrl-C", source);
                return result.map(|()| CommandOutcome::Success).map_err(failed);
            }
            reports = async { interval.tick().await; fetch_reports(nodes).await } => reports,
        };
        if context.connection.json {
            context.output.json(&as_json(&reports, &redundancy))?;
        } else {
            redraw(&(render(&reports) + &redundancy.render()), context)?;
        }
        context.output.flush()?;
    }
}

fn as_json(reports: &[NodeReport], redundancy: &RedundancyByRegion) -> Vec<Value> {
    let mut json: Vec<Value> = reports.iter().map(|report| report.to_json("status")).collect();
    for report in &mut json {
        redundancy.extend_json(report);
    }
    json
}

/// Renders the peer table, followed by the node table if any region has several nodes, and by the
/// nodes on which purging is blocked.
fn render(reports: &[NodeReport]) -> String {
    let mut text = table::render(reports);
    for (_, status) in reports.iter().flat_map(|report| &report.result) {
        for reason in &status.reasons {
            text.push('\n');
            text.push_str(&text::escape(&format!(
                " {} is {}: {reason}",
                status.node, status.state
            )));
        }
    }
    if let Some(nodes) = nodes_table::render(reports) {
        text.push_str("\n\n");
        text.push_str(&nodes);
    }
    let statuses = reports.iter().filter_map(|report| report.result.as_ref().ok());
    let blocked: Vec<String> = statuses.filter_map(|(_, status)| blocked_purge(status)).collect();
    if !blocked.is_empty() {
        text.push_str("\n\n");
        text.push_str(&blocked.join("\n"));
        text.push_str(
            "\nPurging resumes when these regions are reachable and caught up. If a region is gone \
             for good, run `atoll region evict`.",
        );
    }
    text
}

/// Describes the tombstones that a node cannot purge, or returns `None` if purging is not blocked.
fn blocked_purge(status: &NodeStatus) -> Option<String> {
    let purge = Some(&status.purge).filter(|purge| !purge.blocked_by.is_empty())?;
    let line = format!(
        "{}: purging is blocked by {}: {} ({}) waiting",
        status.node,
        purge.blocked_by.join(", "),
        text::plural(purge.waiting_rows, "tombstone"),
        text::plural(purge.waiting_bytes, "byte"),
    );
    Some(text::escape(&line).into_owned())
}

/// Overwrites the previous table line by line to avoid flicker. Appends instead if stdout is not a
/// terminal.
fn redraw(table: &str, context: &mut Context) -> Result<(), CliError> {
    const HOME: &str = "\x1b[H";
    const CLEAR_TO_END_OF_LINE: &str = "\x1b[K";
    const CLEAR_BELOW: &str = "\x1b[J";
    if !context.output.is_terminal() {
        return context.output.raw_line(&format!("{table}\n"));
    }
    context.output.bytes(HOME.as_bytes())?;
    for line in table
        .lines()
        .chain(["", "refreshing every second; press Ctrl-C to exit"])
    {
        context
            .output
            .raw_line(&format!("{line}{CLEAR_TO_END_OF_LINE}"))?;
    }
    context.output.bytes(CLEAR_BELOW.as_bytes())
}

/// Repeats the queries for up to [`UNKNOWN_TIMEOUT`] while the redundancy of a region is unknown.
async fn fetch_known_reports(nodes: &[SurveyTarget]) -> (Vec<NodeReport>, RedundancyByRegion) {
    let deadline = Instant::now() + UNKNOWN_TIMEOUT;
    let mut poller = Poller::new(PollPace::Slow);
    loop {
        let (reports, redundancy) = fetch_reports(nodes).await;
        if !redundancy.has_unknown_state() || Instant::now() >= deadline {
            return (reports, redundancy);
        }
        poller.pause().await;
    }
}

async fn fetch_reports(nodes: &[SurveyTarget]) -> (Vec<NodeReport>, RedundancyByRegion) {
    let reports =
        deduplicate(survey::query_all(nodes, async |client, region| client.status(region).await).await);
    let redundancy = RedundancyByRegion::fetch(nodes, &reports).await;
    (reports, redundancy)
}

/// Keeps one status report per node. Duplicates occur if a node was specified under two addresses,
/// such as `localhost` and `127.0.0.1`.
fn deduplicate(mut reports: Vec<NodeReport>) -> Vec<NodeReport> {
    let mut seen = BTreeSet::new();
    reports.retain(|report| match &report.result {
        Ok((_, status)) => seen.insert((status.region.clone(), status.node.clone())),
        Err(_) => true,
    });
    reports
}

/// Builds a successful report from some fields of a status.
#[cfg(test)]
fn report(fields: Value) -> NodeReport {
    let raw = crate::fake_node::status_json(fields);
    let status = serde_json::from_value(raw.clone()).unwrap();
    NodeReport {
        endpoint: crate::endpoints::NodeEndpoint {
            region: None,
            url: "127.0.0.1:1".parse().unwrap(),
        },
        is_forwarded: false,
        result: Ok((raw, status)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::ClientError;

    #[test]
    fn blocked_purge_names_the_region_and_the_waiting_data() {
        let output = |blocked_by: &[&str]| {
            render(&[report(json!({
                "region": "us", "node": "us-1", "version": "0.1", "state": "healthy",
                "purge": { "waiting_rows": 12, "waiting_bytes": 840, "blocked_by": blocked_by },
            }))])
        };
        let expected = "us-1: purging is blocked by eu: 12 tombstones (840 bytes) waiting";
        assert!(output(&["eu"]).contains(expected), "{}", output(&["eu"]));
        assert!(!output(&[]).contains("urging"));
    }

    #[test]
    fn duplicate_nodes_are_merged_and_unreachable_nodes_shown() {
        let node = || report(json!({ "region": "us", "node": "us-1", "version": "0.1", "state": "healthy" }));
        let unreachable = NodeReport {
            result: Err(ClientError::Setup("setup failed".to_owned())),
            ..node()
        };
        let reports = deduplicate(vec![node(), node(), unreachable]);
        assert_eq!(reports.len(), 2);
        let output = render(&reports);
        assert!(
            output.contains("us-1") && output.contains("unreachable") && output.contains("setup failed"),
            "{output}"
        );
        assert_eq!(
            as_json(&reports, &RedundancyByRegion::default())[1]["reachable"],
            false
        );
    }
}
