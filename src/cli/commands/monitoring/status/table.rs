//! Renders the main table of `atoll status`. Performs no I/O other than reading the terminal width.

use std::collections::BTreeMap;

use atoll_client::admin::health::HealthState;
use atoll_client::admin::status::{NodeStatus, PeerLinkState, PeerStatus};
use comfy_table::{Cell, Color, ContentArrangement, Row, Table};

use super::NodeReport;
use crate::commands::monitoring::exposure;
use crate::text;

const HEADER: [&str; 10] = [
    "region",
    "node",
    "state",
    "version",
    "peer",
    "link",
    "rtt",
    "lag",
    "backlog",
    "last error",
];

/// Number of leading columns that describe the node. The rest describe a peer.
const NODE_COLUMNS: usize = 4;

/// Minimum terminal width at which the table includes the error column. On narrower terminals,
/// errors are printed below the table.
const WIDTH_WITH_ERRORS_MIN: u16 = 130;

/// Renders the table, in color on a terminal.
pub(super) fn render(reports: &[NodeReport]) -> String {
    // No width means that the output is not a terminal, so line length is unlimited.
    let width = Table::new().width();
    render_for(reports, width.is_none_or(|width| width >= WIDTH_WITH_ERRORS_MIN))
}

fn render_for(reports: &[NodeReport], inline_errors: bool) -> String {
    let columns = HEADER.len() - usize::from(!inline_errors);
    let mut table = text::table(&HEADER[..columns], 6..9);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    if !inline_errors {
        // With less padding, the remaining columns fit an 80-column terminal.
        for column in table.column_iter_mut() {
            column.set_padding((0, 1));
        }
    }
    for report in reports {
        for mut cells in rows(report) {
            cells.truncate(columns);
            table.add_row(Row::from(cells));
        }
    }
    let mut text = table.trim_fmt();
    let below_table = reports.iter().filter(|_| !inline_errors);
    for line in below_table
        .flat_map(errors)
        .chain(exposure_lines(reports))
        .chain(reports.iter().filter_map(missing_chunks_line))
        .chain(reports.iter().flat_map(placement_lines))
    {
        text.push('\n');
        text.push_str(&line);
    }
    text
}

/// Describes the exposure once per region, because every node reports the region's total.
fn exposure_lines(reports: &[NodeReport]) -> Vec<String> {
    let mut by_region = BTreeMap::new();
    for (_, status) in reports.iter().filter_map(|report| report.result.as_ref().ok()) {
        if let Some(measured) = &status.exposure {
            let lines = if status.peers.iter().all(|peer| peer.link == PeerLinkState::Up) {
                exposure::lines(&status.region, measured)
            } else {
                exposure::lines_during_outage(&status.region, measured)
            };
            by_region.insert(&status.region, lines);
        }
    }
    by_region.into_values().flatten().collect()
}

/// Describes the state of each placement on a node.
fn placement_lines(report: &NodeReport) -> Vec<String> {
    let Ok((_, status)) = &report.result else {
        return Vec::new();
    };
    let lines = status.placements.iter().map(|placement| {
        let state = format!(
            " {}, placement {}: {}",
            status.node, placement.name, placement.state
        );
        text::escape(&[&[state], placement.reasons.as_slice()].concat().join("; ")).into_owned()
    });
    lines.collect()
}

/// Describes the object chunks that a node is missing, if any.
fn missing_chunks_line(report: &NodeReport) -> Option<String> {
    let (_, status) = report.result.as_ref().ok()?;
    (status.missing_chunks > 0).then(|| {
        let chunks = text::plural(status.missing_chunks, "chunk");
        let mib = text::count(status.missing_bytes.div_ceil(1 << 20));
        let node = text::escape(&status.node);
        format!(" {node} is missing {chunks} of object data (about {mib} MiB)")
    })
}

/// Returns one row per peer, or a single row if the node has no peers or is unreachable.
fn rows(report: &NodeReport) -> Vec<Vec<Cell>> {
    match &report.result {
        Ok((_, status)) if status.peers.is_empty() => vec![node_cells(status)],
        Ok((_, status)) => {
            let with_peer = |(index, peer): (usize, &PeerStatus)| {
                // Fill the node's cells only in its first row, so that nodes are easy to
                // distinguish.
                let mut cells = if index == 0 {
                    node_cells(status)
                } else {
                    vec![Cell::new(""); NODE_COLUMNS]
                };
                cells.extend(peer_cells(peer));
                cells
            };
            status.peers.iter().enumerate().map(with_peer).collect()
        }
        Err(error) => {
            let region = report.endpoint.region.as_deref().unwrap_or("?");
            let url = if report.is_forwarded {
                "-".to_owned()
            } else {
                report.endpoint.url.to_string()
            };
            let mut cells = vec![
                plain(region),
                plain(&url),
                Cell::new("unreachable").fg(Color::Red),
            ];
            cells.resize(HEADER.len() - 1, Cell::new(""));
            cells.push(plain(&error.reason()));
            vec![cells]
        }
    }
}

/// Formats the errors in a node's report, one per line.
fn errors(report: &NodeReport) -> Vec<String> {
    match &report.result {
        Ok((_, status)) => {
            let line = |peer: &PeerStatus| {
                let error = peer.last_error.as_deref()?;
                let node = text::escape(&status.node);
                let peer = text::escape(&peer.region);
                Some(format!(" {node}, link to {peer}: {}", text::escape(error)))
            };
            status.peers.iter().filter_map(line).collect()
        }
        Err(error) => {
            let region = report.endpoint.region.as_ref().filter(|_| report.is_forwarded);
            let name = region.cloned().unwrap_or_else(|| report.endpoint.url.to_string());
            vec![format!(
                " {}: {}",
                text::escape(&name),
                text::escape(&error.reason())
            )]
        }
    }
}

fn node_cells(status: &NodeStatus) -> Vec<Cell> {
    vec![
        plain(&status.region),
        plain(&status.node),
        health_cell(&status.state),
        plain(&status.version),
    ]
}

fn peer_cells(peer: &PeerStatus) -> Vec<Cell> {
    // Show the peer's state only if the link state does not already imply it.
    let mut name = peer.region.clone();
    if peer.state != HealthState::Healthy && peer.link == PeerLinkState::Up {
        name = format!("{name} ({})", peer.state);
    }
    if let Some(mbit) = peer.cap_mbit {
        name = format!("{name} (cap {mbit} Mbit/s)");
    }
    if !peer.via.is_empty() {
        name = format!("{name} via {}", peer.via.join(", "));
    }
    let span = |ms: Option<f64>| ms.map_or_else(|| "-".to_owned(), text::milliseconds);
    vec![
        plain(&name),
        link_cell(&peer.link),
        plain(&span(peer.rtt_ms)),
        plain(&lag(peer)),
        plain(&text::count(peer.backlog_changes)),
        plain(peer.last_error.as_deref().unwrap_or("")),
    ]
}

/// Formats the replication lag, with the number of missing changes and the catch-up time if
/// available.
fn lag(peer: &PeerStatus) -> String {
    let lag = text::milliseconds(peer.lag_ms as f64);
    match (peer.behind_changes, peer.catch_up_ms) {
        (0, _) => lag,
        (behind, None) => format!("{lag} ({} missing)", text::count(behind)),
        (behind, Some(ms)) => format!(
            "{lag} ({} missing, {} left)",
            text::count(behind),
            text::milliseconds(ms as f64)
        ),
    }
}

/// Creates a cell from untrusted text, escaping control characters.
pub(super) fn plain(content: &str) -> Cell {
    Cell::new(text::escape(content))
}

fn health_cell(state: &HealthState) -> Cell {
    let color = match state {
        HealthState::Healthy => Color::Green,
        HealthState::Degraded | HealthState::Recovering => Color::Yellow,
        _ => Color::Red,
    };
    plain(state.as_str()).fg(color)
}

fn link_cell(link: &PeerLinkState) -> Cell {
    let color = match link {
        PeerLinkState::Up => Color::Green,
        PeerLinkState::Paused => Color::Yellow,
        _ => Color::Red,
    };
    plain(link.as_str()).fg(color)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::json;

    use super::*;
    use crate::commands::monitoring::status::report;

    #[test]
    fn lag_includes_missing_changes_and_catch_up_time() {
        let rendered = |behind: u64, catch_up: serde_json::Value| {
            let raw = json!({ "region": "eu", "link": "up", "lag_ms": 4000, "behind_changes": behind,
                              "catch_up_ms": catch_up, "state": "healthy", "backlog_changes": 0 });
            lag(&PeerStatus::deserialize(&raw).unwrap())
        };
        assert_eq!(rendered(0, json!(null)), text::milliseconds(4000.0));
        assert!(rendered(1200, json!(null)).ends_with(" (1 200 missing)"));
        assert!(
            rendered(7, json!(9000)).contains("7 missing, "),
            "{}",
            rendered(7, json!(9000))
        );
    }

    #[test]
    fn missing_chunks_are_reported_below_table() {
        let node = |missing: u64| {
            report(
                json!({ "region": "us", "node": "us-1", "version": "0.1", "state": "healthy",
                           "missing_chunks": missing, "missing_bytes": missing << 20 }),
            )
        };
        let rendered = render_for(&[node(0), node(1200)], true);
        let last = rendered.lines().last().unwrap();
        assert_eq!(rendered.matches("is missing").count(), 1, "{rendered}");
        assert!(
            last.contains("us-1 is missing 1 200 chunks of object data (about 1 200 MiB)"),
            "{rendered}"
        );
    }

    #[test]
    fn narrow_layout_prints_errors_below_table() {
        let raw = json!({
            "region": "us-east", "node": "us-east-1", "version": "0.1.0", "state": "degraded",
            "peers": [{ "region": "ap-south", "state": "unhealthy", "link": "down", "lag_ms": 93_000,
                        "behind_changes": 0, "backlog_changes": 0,
                        "last_error": "connection refused\u{1b}[2J" }],
        });
        let reports = [report(raw)];

        let wide = render_for(&reports, true);
        assert!(
            wide.contains("LAST ERROR") && wide.contains("connection refused\\u{1b}[2J"),
            "{wide}"
        );
        let narrow = render_for(&reports, false);
        assert!(!narrow.contains("LAST ERROR"), "{narrow}");
        assert!(
            narrow.ends_with(" us-east-1, link to ap-south: connection refused\\u{1b}[2J"),
            "{narrow}"
        );
        assert!(
            narrow.contains("ap-south") && narrow.contains("1 min 33 s"),
            "{narrow}"
        );
    }
}
