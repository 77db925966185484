//! Shared test harness: process clusters, an HTTP client, CLI helpers and condition polling.
//!
//! Processes are killed when their handle is dropped. When a test fails, the tail of each log is
//! printed.

mod client;
mod cluster;
mod command;
mod load;
mod node;
mod ports;
pub(crate) mod tenants;
mod waits;
mod wan;

use std::fmt::Display;
use std::time::{Duration, Instant};

pub(crate) use client::HttpResponse;
pub(crate) use cluster::Cluster;
pub(crate) use command::{
    CommandOutput, atoll, atoll_command, atoll_with_closed_stdout, atoll_with_input, command_output,
};
pub(crate) use load::{Acknowledged, Load};
/// In most tests, one node handle represents a whole region.
pub(crate) use node::Node as Region;
pub(crate) use ports::free_port;
pub(crate) use wan::Wan;

/// Maximum time to wait for a condition. It is generous because other suites may be loading the
/// machine, and because a partitioned link can use up to half of it in timeouts alone (5 s idle
/// timeout, 5 s dial timeout, 5 s backoff).
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Retries `attempt` until it succeeds. Panics with the last error after [`DEADLINE`].
pub(crate) async fn wait_until<T, E: Display>(
    description: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match attempt().await {
            Ok(found) => return found,
            // Only gives up once the deadline has passed.
            Err(error) if Instant::now() >= deadline => {
                panic!(
                    "timed out after {} s waiting until {description}: {error}",
                    DEADLINE.as_secs()
                )
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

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

/// Converts a condition and a failure message into a `Result` for [`wait_until`].
pub(crate) fn check(condition: bool, message: impl Display) -> Result<(), String> {
    if condition {
        Ok(())
    } else {
        Err(message.to_string())
    }
}
