//! Shared test harness: process clusters, an HTTP client, CLI helpers and condition polling.
//!
//! Processes are killed when their handle is dropped. When a test fails, the tail of each log is
//! printed.

mod client;
mod cluster;
mod command;
mod faults;
pub(crate) mod forensics;
mod load;
mod node;
#[path = "../../in_process/harness/poll.rs"]
mod poll;
mod ports;
pub(crate) mod tenants;
mod waits;
mod wan;

pub(crate) use client::{HttpResponse, encoded};
pub(crate) use cluster::Cluster;
pub(crate) use command::{
    CommandOutput, Process, atoll, atoll_command, atoll_with_closed_stdout, atoll_with_input, command_output,
};
pub(crate) use faults::FaultCounter;
pub(crate) use load::{Acknowledged, Load};
/// In most tests, one node handle represents a whole region.
pub(crate) use node::Node as Region;
pub(crate) use poll::{DEADLINE, check, wait_until};
pub(crate) use ports::free_port;
pub(crate) use wan::Wan;

/// Configuration for tests that need a stale region which can still reach a third region. A detour
/// starts after five missed heartbeats, so a paused link withholds changes for at least 8 seconds.
pub(crate) const DELAYED_DETOURS: &str = "[replication]\nheartbeat_interval_ms = 2000\n";

/// Waits until a monotonic counter reaches `count`. Throughput depends on the machine, so this
/// panics only if the counter makes no progress for [`DEADLINE`].
pub(crate) async fn wait_for_count(description: &str, count: u64, mut current: impl AsyncFnMut() -> u64) {
    let mut seen = 0;
    while seen < count {
        seen = wait_until(description, async || {
            let found = current().await;
            check(found > seen, format!("{found} of {count}")).map(|()| found)
        })
        .await;
    }
}
