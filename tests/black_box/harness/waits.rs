//! Helpers that wait for a region to report an expected state.

use serde_json::Value;

use super::node::Node;
use super::{check, wait_until};

impl Node {
    /// Waits until the peer's status entry on any node of this region satisfies `predicate`, and
    /// returns that entry.
    pub(crate) async fn wait_for_peer(
        &self,
        peer: &str,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        wait_until(
            &format!("{} reports {peer} {description}", self.node()),
            async || {
                let found = self.peer(peer).await;
                check(predicate(&found), &found).map(|()| found)
            },
        )
        .await
    }

    /// Like [`Self::wait_for_peer`], but waits on every node. Returns the last node's entry.
    async fn wait_for_peer_on_all_nodes(
        &self,
        peer: &str,
        description: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Value {
        let mut peer_status = Value::Null;
        for node in self.all() {
            peer_status = wait_until(
                &format!("{} reports {peer} {description}", node.node()),
                async || {
                    let found = node.peer_one(peer).await;
                    check(predicate(&found), &found).map(|()| found)
                },
            )
            .await;
        }
        peer_status
    }

    /// Waits until every node of this region reports the link to `peer` in state `link`. Returns
    /// the last node's entry.
    pub(crate) async fn wait_for_link(&self, peer: &str, link: &str) -> Value {
        self.wait_for_peer_on_all_nodes(peer, &format!("as {link}"), |peer_status| {
            peer_status["link"] == link
        })
        .await
    }

    /// Waits until the last error of the link to `peer` contains `words`.
    pub(crate) async fn wait_for_error(&self, peer: &str, words: &str) -> Value {
        self.wait_for_peer(peer, &format!("with {words:?}"), |peer_status| {
            last_error_contains(peer_status, words)
        })
        .await
    }

    /// Waits until the link to `peer` is in state `link` and its last error contains `words`.
    pub(crate) async fn wait_for_link_with_error(&self, peer: &str, link: &str, words: &str) -> Value {
        self.wait_for_peer(peer, &format!("as {link} with {words:?}"), |peer_status| {
            peer_status["link"] == link && last_error_contains(peer_status, words)
        })
        .await
    }

    /// Waits until this region is in `state` and returns its status. `healthy` must be reported by
    /// every node. Other states need only one node, because a fault may be local to it.
    pub(crate) async fn wait_for_state(&self, state: &str) -> Value {
        let mut last_status = Value::Null;
        let all = self.other_nodes.len() + 1;
        let any = 1;
        for node in self.all().take(if state == "healthy" { all } else { any }) {
            last_status = wait_until(&format!("{} is {state}", node.node()), async || {
                let status = match state {
                    "healthy" => node.status_one().await,
                    _ => node.status().await,
                };
                check(status["state"] == state, &status).map(|()| status)
            })
            .await;
        }
        last_status
    }

    /// Waits until any node of this region has logged `words`.
    pub(crate) async fn wait_for_log(&self, words: &str) {
        wait_until(&format!("{} logs {words:?}", self.node()), async || {
            let logs: Vec<String> = self.all().map(Self::log).collect();
            check(logs.iter().any(|log| log.contains(words)), logs.join("\n"))
        })
        .await;
    }

    /// Waits until the link to `peer` is up and healthy, with zero lag and an empty backlog.
    pub(crate) async fn wait_for_idle(&self, peer: &str) -> Value {
        let is_idle = |peer_status: &Value| {
            let is_caught_up = peer_status["lag_ms"] == 0 && peer_status["backlog_changes"] == 0;
            is_caught_up && peer_status["link"] == "up" && peer_status["state"] == "healthy"
        };
        self.wait_for_peer_on_all_nodes(peer, "as caught up", is_idle)
            .await
    }
}

/// Returns whether a link's last error contains `words`.
fn last_error_contains(peer_status: &Value, words: &str) -> bool {
    peer_status["last_error"]
        .as_str()
        .is_some_and(|error| error.contains(words))
}
