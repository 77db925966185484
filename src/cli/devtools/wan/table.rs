//! Renders relay links as tables. Performs no I/O.

use atoll_core::config::Bandwidth;

use crate::devtools::wan::document::{LinkDocument, PacketCounts, PathDocument};
use crate::text;

const ADDRESS_HEADER: [&str; 2] = ["listen", "target"];

const SHAPE_HEADER: [&str; 6] = ["link", "rtt", "jitter", "loss", "reorder", "bandwidth"];

const COUNTS_HEADER: [&str; 4] = ["forwarded", "in flight", "lost", "dropped"];

/// Renders the addresses and conditions of each link, with one row per destination node.
pub(crate) fn table_with_addresses(links: &[LinkDocument]) -> String {
    let rows = links.iter().flat_map(|link| {
        let row = |path: &PathDocument| {
            let ends = vec![link.from.to_string(), link.peer_name(path)];
            let addresses = vec![path.listen.to_string(), path.target.clone()];
            [ends, addresses, shape_cells(link)].concat()
        };
        link.paths.iter().map(row)
    });
    render(&[&ADDRESS_HEADER[..], &SHAPE_HEADER].concat(), rows)
}

/// Renders the conditions and packet counters of each link.
pub(super) fn table_with_counts(links: &[LinkDocument]) -> String {
    let rows = links.iter().map(|link| {
        let ends = vec![link.from.to_string(), link.to.to_string()];
        [ends, shape_cells(link), count_cells(&link.counts)].concat()
    });
    render(&[&SHAPE_HEADER[..], &COUNTS_HEADER].concat(), rows)
}

/// Renders rows whose first two cells are the endpoints of a link.
fn render(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let header = [&["from", "to"], header].concat();
    // All columns from `rtt` onward are numeric.
    let numeric_columns = header.iter().position(|name| *name == "rtt").unwrap_or(0)..header.len();
    let mut table = text::table(&header, numeric_columns);
    for row in rows {
        table.add_row(row.iter().map(|cell| text::escape(cell)));
    }
    table.trim_fmt()
}

fn shape_cells(link: &LinkDocument) -> Vec<String> {
    let shape = &link.shape;
    let bandwidth = if shape.bandwidth_mbit == Bandwidth::default() {
        "-".to_owned()
    } else {
        format!("{} Mbit/s", shape.bandwidth_mbit)
    };
    vec![
        if shape.cut { "cut" } else { "open" }.to_owned(),
        format!("{} ms", shape.round_trip_ms),
        format!("{} ms", shape.jitter_ms),
        format!("{} %", shape.loss_percent),
        format!("{} %", shape.reorder_percent),
        bandwidth,
    ]
}

/// Formats the counters. "Lost" covers simulated loss and partitions. "Dropped" covers full buffers
/// and send failures.
fn count_cells(counts: &PacketCounts) -> Vec<String> {
    let dropped = &counts.dropped;
    [
        counts.packets,
        counts.held_packets,
        dropped.cut + dropped.loss,
        dropped.queue + dropped.overflow + dropped.send,
    ]
    .map(text::count)
    .to_vec()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn link_row_shows_shape_and_counts() {
        let path = |number: u16| {
            json!({ "node": format!("eu-west-{number}"), "listen": format!("127.0.0.1:720{number}"),
                    "target": format!("eu-{number}:7002") })
        };
        let link = |paths: Value| -> LinkDocument {
            let link = json!({
                "from": "us-east", "to": "eu-west", "paths": paths,
                "round_trip_ms": 80.5, "jitter_ms": 0, "loss_percent": 0, "reorder_percent": 0, "bandwidth_mbit": 100, "cut": false,
                "counts": { "packets": 5, "bytes": 500, "held_packets": 1,
                            "dropped": { "cut": 1, "loss": 2, "queue": 3, "overflow": 4, "send": 5 } },
            });
            serde_json::from_value(link).unwrap()
        };
        let last = |output: String| {
            let words = output.lines().last().unwrap().split_whitespace();
            words.collect::<Vec<_>>().join(" ")
        };
        let shape = "open 80.5 ms 0 ms 0 % 0 % 100 Mbit/s";
        let one = link(json!([path(1)]));
        let two = link(json!([path(1), path(2)]));
        assert_eq!(
            last(table_with_counts(std::slice::from_ref(&two))),
            format!("us-east eu-west {shape} 5 1 3 12")
        );
        assert_eq!(
            last(table_with_addresses(&[one])),
            format!("us-east eu-west 127.0.0.1:7201 eu-1:7002 {shape}")
        );
        assert_eq!(
            last(table_with_addresses(&[two])),
            format!("us-east eu-west-2 127.0.0.1:7202 eu-2:7002 {shape}")
        );
    }
}
