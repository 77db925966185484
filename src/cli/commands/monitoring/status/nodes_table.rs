//! Renders the second table of `atoll status`: each node's view of the nodes in its region.
//! Performs no I/O.

use atoll_client::admin::status::{NeighborReachability, NeighborStatus, NodeStatus};
use comfy_table::{Color, ContentArrangement, Row};

use super::NodeReport;
use super::table::plain;
use crate::text;

const HEADER: [&str; 7] = ["region", "node", "sees", "state", "leads", "rtt", "last error"];

/// Renders the table for multi-node regions, followed by any leaderless partitions. Returns `None`
/// if every region has a single node.
pub(super) fn render(reports: &[NodeReport]) -> Option<String> {
    let statuses = reports
        .iter()
        .flat_map(|report| &report.result)
        .map(|(_, status)| status);
    let multi_node: Vec<&NodeStatus> = statuses.filter(|status| status.nodes.len() > 1).collect();
    if multi_node.is_empty() {
        return None;
    }
    let mut table = text::table(&HEADER, 4..6);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    for status in &multi_node {
        for (index, node) in status.nodes.iter().enumerate() {
            let first = if index == 0 {
                [plain(&status.region), plain(&status.node)]
            } else {
                [plain(""), plain("")]
            };
            let cells = first.into_iter().chain(cells(node));
            table.add_row(Row::from(cells.collect::<Vec<_>>()));
        }
    }
    let mut text = table.trim_fmt();
    for line in multi_node.iter().flat_map(|status| leaderless(status)) {
        text.push('\n');
        text.push_str(&line);
    }
    Some(text)
}

fn cells(node: &NeighborStatus) -> [comfy_table::Cell; 5] {
    let state = match (&node.state, node.silent_ms) {
        (NeighborReachability::Suspected, Some(silent_ms)) => {
            format!(
                "suspected, unresponsive for {}",
                text::milliseconds(silent_ms as f64)
            )
        }
        (state, _) => state.to_string(),
    };
    let led = text::count(node.partitions_led as u64);
    let color = if node.state == NeighborReachability::Up {
        Color::Green
    } else {
        Color::Red
    };
    let rtt = node.rtt_ms.map_or_else(|| "-".to_owned(), text::milliseconds);
    [
        plain(&node.node),
        plain(&state).fg(color),
        plain(&led),
        plain(&rtt),
        plain(node.last_error.as_deref().unwrap_or("")),
    ]
}

/// Formats the leaderless partitions that a node reports, one line per reason.
fn leaderless(status: &NodeStatus) -> impl Iterator<Item = String> + '_ {
    status.leaderless.iter().map(|group| {
        format!(
            " {}: no leader for partitions {}: {}",
            text::escape(&status.node),
            text::ranges(&group.partitions),
            text::escape(&group.reason)
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::commands::monitoring::status::report;

    fn render_status(nodes: &Value, leaderless: &Value) -> Option<String> {
        let node = json!({
            "region": "us-east", "node": "us-east-1", "version": "0.1.0", "state": "healthy",
            "nodes": nodes, "leaderless": leaderless,
        });
        render(&[report(node)])
    }

    #[test]
    fn single_node_regions_are_omitted() {
        let alone = json!([{ "node": "us-east-1", "state": "up", "silent_ms": 0, "partitions_led": 64 }]);
        assert_eq!(render_status(&alone, &json!([])), None);
    }

    #[test]
    fn shows_suspected_nodes_and_leaderless_partitions() {
        let nodes = json!([
            { "node": "us-east-1", "state": "up", "silent_ms": 0, "partitions_led": 33 },
            { "node": "us-east-2", "state": "suspected", "silent_ms": 12_000, "partitions_led": 0, "rtt_ms": 0.3,
              "last_error": "connection refused\u{1b}[2J" },
        ]);
        let leaderless = json!([{ "reason": "too few nodes are reachable", "partitions": [0, 1, 2, 7] }]);
        let text = render_status(&nodes, &leaderless).unwrap();
        for expected in [
            "us-east-2",
            "suspected, unresponsive for 12",
            "33",
            "0.3 ms",
            "connection refused\\u{1b}[2J",
            "us-east-1: no leader for partitions 0-2, 7: too few nodes are reachable",
        ] {
            assert!(text.contains(expected), "{expected} is missing in\n{text}");
        }
    }
}
