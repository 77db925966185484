//! Waiting until a region shows what a test expects of it.

use serde_json::Value;

use super::node::Node;
use super::{check, wait_until};

impl Node {
    /// Waits until what this region shows of its link to another one is so, all in one look, and gives it. Any node may be the
    /// one to which that happens.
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

    /// As [`Self::waits_for_peer`], of all its nodes; gives what one of them shows.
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

    /// Waits until all nodes of this region show its link to another one in this state, and gives what the last one shows.
    pub(crate) async fn waits_for_link(&self, peer: &str, link: &str) -> Value {
        self.all_wait_for_peer(peer, &format!("as {link}"), |shown| shown["link"] == link)
            .await
    }

    /// Waits until this region shows these words as the last error of its link to another one.
    pub(crate) async fn waits_for_error(&self, peer: &str, words: &str) -> Value {
        self.waits_for_peer(peer, &format!("with {words:?}"), |shown| says(shown, words))
            .await
    }

    /// Waits until this region shows its link to another one in this state, and with it these words as its last error.
    pub(crate) async fn waits_for_link_that_says(&self, peer: &str, link: &str, words: &str) -> Value {
        self.waits_for_peer(peer, &format!("as {link} with {words:?}"), |shown| {
            shown["link"] == link && says(shown, words)
        })
        .await
    }

    /// Waits until this region is in this state, and gives its status. All its nodes are, unless one of them has met a fault.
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

    /// Waits until this region has logged these words.
    pub(crate) async fn waits_for_log(&self, words: &str) {
        wait_until(&format!("{} logs {words:?}", self.node()), async || {
            let logs: Vec<String> = self.all().map(Self::log).collect();
            check(logs.iter().any(|log| log.contains(words)), logs.join("\n"))
        })
        .await;
    }

    /// Waits until nothing is under way between this region and another one: then the lag is 0 and the backlog empty.
    pub(crate) async fn waits_for_idle(&self, peer: &str) -> Value {
        let is_idle = |shown: &Value| {
            let is_level = shown["lag_ms"] == 0 && shown["backlog_changes"] == 0;
            is_level && shown["link"] == "up" && shown["state"] == "healthy"
        };
        self.all_wait_for_peer(peer, "as caught up", is_idle).await
    }
}

/// Whether the last error of a link has these words.
fn says(shown: &Value, words: &str) -> bool {
    shown["last_error"]
        .as_str()
        .is_some_and(|error| error.contains(words))
}
