//! Starts the relay, prints the addresses to dial and usage instructions, and waits for a signal.

use std::error::Error;
use std::fmt::Write as _;
use std::io::Write as _;
use std::process::ExitCode;

use atoll_core::config::{ClusterConfig, LinkShape};
use atoll_node::{LogEncoding, init_telemetry};
use serde_json::json;

use super::RelayArgs;
use super::table::table_with_addresses;
use crate::devtools::wan::WanRelay;
use crate::node;
use crate::node::signals::ProcessSignals;

impl RelayArgs {
    /// Runs the relay until a signal arrives.
    pub(super) fn run(self, as_json: bool) -> ExitCode {
        node::run(
            || init_telemetry(LogEncoding::Text),
            |signals| self.relay(signals, as_json),
        )
    }

    async fn relay(self, mut signals: ProcessSignals, as_json: bool) -> Result<(), Box<dyn Error>> {
        let config = ClusterConfig::load(&self.config)?;
        let relay = WanRelay::start(&config, &self.options).await?;
        let text = if as_json {
            let control = format!("http://{}", relay.control_address());
            json!({ "control": control, "links": relay.links() }).to_string()
        } else {
            startup_banner(&relay)
        };
        // Keep the relay running even if stdout is closed.
        let _ = writeln!(std::io::stdout(), "{text}");
        signals.wait_for_foreground_shutdown().await;
        Ok(())
    }
}

/// Returns instructions for changing the links of a running relay.
pub(crate) fn control_instructions(relay: &WanRelay) -> String {
    let control = relay.control_address();
    let links = relay.links();
    let Some(first) = links.first() else {
        return "There is only one region, so there are no links to change.".to_owned();
    };
    let from = first.from;
    let to = first.to;
    let advice = if links.iter().all(|link| link.shape == LinkShape::default()) {
        "The configuration has no [[link]] entries, so packets are forwarded without delay. "
    } else {
        ""
    };
    let control_flag = if control.to_string() == super::DEFAULT_CONTROL {
        String::new()
    } else {
        format!(" --control {control}")
    };
    format!(
        "{advice}Change the links at runtime:\n\n  atoll wan set {from} {to} --rtt 180 --loss \
         1{control_flag}\n  atoll wan cut {from} {to}{control_flag}\n  atoll wan heal {from} \
         {to}{control_flag}\n  curl http://{control}/links\n  curl -X PUT \
         'http://{control}/links/{from}/{to}?both=true' -d '{{\"round_trip_ms\": 180, \
         \"loss_percent\": 1}}'\n  curl -X PUT http://{control}/links/{from}/{to} -d '{{\"cut\": \
         true}}'"
    )
}

fn startup_banner(relay: &WanRelay) -> String {
    let links = relay.links();
    let mut text = format!(
        "\nThe relay is forwarding packets between regions. Its control API is at http://{}.\n\n{}\n",
        relay.control_address(),
        table_with_addresses(&links)
    );
    text.push_str("\nStart each node so that it dials its peers through the relay:\n\n");
    let mut from = None;
    for link in &links {
        if from != Some(link.from) {
            from = Some(link.from);
            let _ = write!(text, "{}  atoll serve --region {} …", line_end(&text), link.from);
        }
        for path in &link.paths {
            let _ = write!(text, " --peer {}={}", link.peer_name(path), path.listen);
        }
    }
    let _ = write!(text, "\n\n{}\n\nStop with Ctrl-C.\n", control_instructions(relay));
    text
}

/// Returns a newline unless `text` already ends with one.
fn line_end(text: &str) -> &'static str {
    if text.ends_with('\n') { "" } else { "\n" }
}
