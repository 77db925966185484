//! Reserves room in a connection's send buffer for urgent streams.
//!
//! quinn's stream priorities order only data that is already buffered. The buffer has one limit for
//! all streams, so bulk data could keep a heartbeat out. The limit is therefore set for background
//! data, and raised for the moment in which a stream of higher priority writes.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_runtime::env::Priority;
use parking_lot::Mutex;
use tokio::time::timeout;

const MIB: u64 = 1024 * 1024;

/// Limit for background data: three round trips at 1 Gbit/s and 130 ms. Data stays buffered until
/// it is acknowledged, which can take several retransmissions.
pub(super) const BACKGROUND_BYTES: u64 = 48 * MIB;

/// Interval at which a blocked write of higher priority is retried. quinn wakes writers only below
/// [`BACKGROUND_BYTES`], and other urgent streams can keep the buffer above that indefinitely.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the number of buffered bytes, across all streams, at which a stream must wait.
fn limit_bytes(priority: Priority) -> u64 {
    match priority {
        Priority::Background => BACKGROUND_BYTES,
        Priority::Foreground => 64 * MIB,
        Priority::Normal => 80 * MIB,
        Priority::Control => 88 * MIB,
    }
}

pub(super) struct SendBuffer {
    /// Locked by every write, so that no stream uses a limit that was raised for another.
    connection: Mutex<quinn::Connection>,
}

impl SendBuffer {
    pub(super) fn new(connection: quinn::Connection) -> Self {
        Self {
            connection: Mutex::new(connection),
        }
    }

    /// Runs a `write` to one of the connection's streams under the limit of `priority`.
    pub(super) async fn write<T>(&self, priority: Priority, write: impl Future<Output = T>) -> T {
        let mut write = pin!(write);
        loop {
            let attempt = poll_fn(|context| self.poll_write(priority, write.as_mut(), context));
            if priority == Priority::Background {
                return attempt.await;
            }
            if let Ok(output) = timeout(RETRY_INTERVAL, attempt).await {
                return output;
            }
        }
    }

    fn poll_write<F: Future>(
        &self,
        priority: Priority,
        mut write: Pin<&mut F>,
        context: &mut Context<'_>,
    ) -> Poll<F::Output> {
        let connection = self.connection.lock();
        let mut poll = write.as_mut().poll(context);
        if poll.is_pending() && priority > Priority::Background {
            connection.set_send_window(limit_bytes(priority));
            poll = write.poll(context);
            connection.set_send_window(BACKGROUND_BYTES);
        }
        poll
    }
}
