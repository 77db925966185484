//! Reserves room in a connection's send buffer for urgent streams.
//!
//! quinn's stream priorities order only data that is already buffered. The buffer has one limit for
//! all streams, so bulk data could keep a heartbeat out. The limit is therefore set for background
//! data, and raised for the moment in which a stream of higher priority writes.

use std::future::poll_fn;
use std::pin::pin;

use parking_lot::Mutex;

use crate::ports::link::Priority;

const MIB: u64 = 1024 * 1024;

/// Limit for background data: three round trips at 1 Gbit/s and 130 ms. Data stays buffered until
/// it is acknowledged, which can take several retransmissions.
pub(super) const BACKGROUND_BYTES: u64 = 48 * MIB;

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

    /// Runs a `write` to one of the connection's streams under the limit of `priority`. A write
    /// that reaches its limit resumes when the buffer has drained to [`BACKGROUND_BYTES`].
    pub(super) async fn write<T>(&self, priority: Priority, write: impl Future<Output = T>) -> T {
        let mut write = pin!(write);
        poll_fn(|context| {
            let connection = self.connection.lock();
            let mut poll = write.as_mut().poll(context);
            if poll.is_pending() && priority > Priority::Background {
                connection.set_send_window(limit_bytes(priority));
                poll = write.as_mut().poll(context);
                connection.set_send_window(BACKGROUND_BYTES);
            }
            poll
        })
        .await
    }
}
