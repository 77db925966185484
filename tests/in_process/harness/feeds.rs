//! A change feed consumer that builds a replica of a namespace.

use std::collections::BTreeMap;

use serde_json::Value;

use super::ClusterNode;

/// The rows of a namespace by `TYPE/KEY/PART`, without their versions.
pub(crate) type Rows = BTreeMap<String, Value>;

#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) rows: Rows,
    /// Empty before the initial snapshot.
    pub(crate) cursor: String,
}

impl Replica {
    /// Applies and returns the changes that `node` has after the cursor.
    pub(crate) async fn catch_up(&mut self, node: &ClusterNode, namespace: &str) -> Vec<Value> {
        let target = format!("GET /v1/data/{namespace}/changes?follow=false&from=snapshot");
        let response = node.api(&target, &[("last-event-id", &self.cursor)], "").await;
        let mut events = parse_events(&response.expect(200).body);
        for event in &events {
            let text = |field: &str| event[field].as_str().unwrap_or_default();
            let part = ["member", "field", "version_id"].map(text).concat();
            let row = format!("{}/{}/{part}", text("type"), text("key"));
            let value = ["/value", "/value_base64", "/object/etag"]
                .iter()
                .find_map(|path| event.pointer(path));
            match (text("event"), text("op")) {
                ("checkpoint", _) => text("cursor").clone_into(&mut self.cursor),
                (_, "put") => drop(self.rows.insert(row, value.cloned().unwrap_or_default())),
                (_, "delete") => drop(self.rows.remove(&row)),
                (_, "expire") => {}
                _ => panic!("unexpected event: {event}"),
            }
        }
        events.retain(|event| event["event"] == "change");
        events
    }
}

pub(crate) fn parse_events(lines: &[u8]) -> Vec<Value> {
    serde_json::Deserializer::from_slice(lines)
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

impl ClusterNode {
    /// Scans the visible rows of a namespace.
    pub(crate) async fn rows(&self, namespace: &str) -> Rows {
        let mut replica = Replica::default();
        replica.catch_up(self, namespace).await;
        replica.rows
    }
}
