//! Helpers that wait for a region to report an expected state.

use serde_json::Value;

use super::node::Node;
use super::{check, wait_until};

impl Node {
    /// Waits until the peer's status entry on any node of this region satisfies `is_so`, and
    /// returns that entry.
    pub(crate) async fn waits_for_peer(
        &self,
        peer: &str,
        what: &str,
        is_so: impl Fn(&Value) -> bool,
    ) -> Value {
        wait_until(&format!("{} reports {peer} {what}", self.node()), async || {
            let found = self.peer(peer).await;
            check(is_so(&found), &found).map(|()| found)
        })
        .await
    }

    /// Like [`Self::waits_for_peer`], but waits on every node. Returns the last node's entry.
    async fn all_wait_for_peer(&self, peer: &str, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let mut shown = Value::Null;
        for node in self.all() {
            shown = wait_until(&format!("{} reports {peer} {what}", node.node()), async || {
                let found = node.peer_one(peer).await;
                check(is_so(&found), &found).map(|()| found)
            })
            .await;
        }
        shown
    }

    /// Waits until every node of this region reports the link to `peer` in state `link`. Returns
    /// the last node's entry.
    pub(crate) async fn waits_for_link(&self, peer: &str, link: &str) -> Value {
        self.all_wait_for_peer(peer, &format!("as {link}"), |shown| shown["link"] == link)
            .await
    }

    /// Waits until the last error of the link to `peer` contains `words`.
    pub(crate) async fn waits_for_error(&self, peer: &str, words: &str) -> Value {
        self.waits_for_peer(peer, &format!("with {words:?}"), |shown| says(shown, words))
            .await
    }

    /// Waits until the link to `peer` is in state `link` and its last error contains `words`.
    pub(crate) async fn waits_for_link_that_says(&self, peer: &str, link: &str, words: &str) -> Value {
        self.waits_for_peer(peer, &format!("as {link} with {words:?}"), |shown| {
            shown["link"] == link && says(shown, words)
        })
        .await
    }

    /// Waits until this region is in `state` and returns its status. `healthy` must be reported by
    /// every node. Other states need only one node, because a fault may be local to it.
    pub(crate) async fn waits_for_state(&self, state: &str) -> Value {
        let mut shown = Value::Null;
        let (all, any) = (self.fellows.len() + 1, 1);
        for node in self.all().take(if state == "healthy" { all } else { any }) {
            shown = wait_until(&format!("{} is {state}", node.node()), async || {
                let status = match state {
                    "healthy" => node.status_one().await,
                    _ => node.status().await,
                };
                check(status["state"] == state, &status).map(|()| status)
            })
            .await;
        }
        shown
    }

    /// Waits until any node of this region has logged `words`.
    pub(crate) async fn waits_for_log(&self, words: &str) {
        wait_until(&format!("{} logs {words:?}", self.node()), async || {
            let logs: Vec<String> = self.all().map(Self::log).collect();
            check(logs.iter().any(|log| log.contains(words)), logs.join("\n"))
        })
        .await;
    }

    /// Waits until the link to `peer` is up and healthy, with zero lag and an empty backlog.
    pub(crate) async fn waits_for_idle(&self, peer: &str) -> Value {
        let is_idle = |shown: &Value| {
            let is_level = shown["lag_ms"] == 0 && shown["backlog_changes"] == 0;
            is_level && shown["link"] == "up" && shown["state"] == "healthy"
        };
        self.all_wait_for_peer(peer, "as caught up", is_idle).await
    }
}

/// Returns whether a link's last error contains `words`.
fn says(shown: &Value, words: &str) -> bool {
    shown["last_error"]
        .as_str()
        .is_some_and(|error| error.contains(words))
}
