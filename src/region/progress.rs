//! Detects stalls by reading from every Raft group, as a client would (decision 0107).
//!
//! Heartbeats can arrive although reads cannot complete: an election may never finish, the leader
//! may be unreachable from only this node, or the local replica may have stopped applying entries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::health::monitor::HealthMonitor;
use crate::region::read_index::ReadIndex;
use crate::supervision::{Activity, Failure};

/// Duration of a read at which the node is stalled: twice the default request timeout.
const STALL_SECONDS: u32 = 10;
/// Duration above which a read is slow: the default request timeout.
const SLOW_SECONDS: u32 = 5;
/// Number of consecutive slow reads at which the node is stalled.
const SLOW_READS_MAX: u32 = 3;

/// Reports to the health monitor whether linearizable reads complete on this node.
pub(super) struct ProgressProbe {
    pub(super) reads: Arc<ReadIndex>,
    pub(super) health: Arc<HealthMonitor>,
    /// Number of consecutive slow reads.
    pub(super) slow_reads: AtomicU32,
}

impl ProgressProbe {
    pub(super) async fn probe(self: Arc<Self>, _: Activity) -> Result<(), Failure> {
        let mut reads = Vec::new();
        for group in self.reads.groups.layout().groups() {
            reads.push(self.reads.catch_up_with_leader(group.first));
        }
        // A read fails only after a lost quorum or a removal, which have their own health checks.
        let seconds = seconds_to_complete(join_all(reads)).await;
        if let Some(seconds) = seconds.filter(|seconds| *seconds <= SLOW_SECONDS) {
            self.slow_reads.store(0, Ordering::Relaxed);
            // A read in the last second does not end a stall, so that a slow node does not flap.
            if seconds < SLOW_SECONDS {
                self.health.set_reads_stalled(false);
            }
        } else if seconds.is_none() || self.slow_reads.fetch_add(1, Ordering::Relaxed) + 1 >= SLOW_READS_MAX {
            self.health.set_reads_stalled(true);
        }
        Ok(())
    }
}

/// Returns the duration of `work`, rounded up, or `None` after [`STALL_SECONDS`]. A pause of the
/// whole process counts as one second.
async fn seconds_to_complete(work: impl Future) -> Option<u32> {
    let mut work = std::pin::pin!(work);
    for seconds in 1..=STALL_SECONDS {
        if timeout(Duration::from_secs(1), work.as_mut()).await.is_ok() {
            return Some(seconds);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use tokio::time::{advance, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn process_pause_is_not_a_stall() {
        let read = || seconds_to_complete(sleep(Duration::from_millis(60_500)));
        assert_eq!(read().await, None);
        let (seconds, ()) = tokio::join!(read(), advance(Duration::from_secs(60)));
        assert_eq!(seconds, Some(2));
    }
}
