//! Polling for conditions in tests. The black-box harness includes this file by path, so it must
//! not import anything from this crate.

use std::fmt::Display;
use std::time::Duration;

use tokio::time::Instant;

/// Maximum time to wait for a condition. It is generous because other suites may be loading the
/// machine, and because a partitioned link can use up to half of it in timeouts alone (5 s idle
/// timeout, 5 s dial timeout, 5 s backoff).
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Interval between checks of a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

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

/// Converts a condition and a failure message into a `Result` for [`wait_until`].
pub(crate) fn check(condition: bool, message: impl Display) -> Result<(), String> {
    if condition {
        Ok(())
    } else {
        Err(message.to_string())
    }
}
