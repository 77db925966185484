//! Backpressure for large commits on a lane or in a fetch (decision 0110).
//!
//! A retransmitted packet releases a round trip's worth of data at once. That burst could overflow a
//! partition's inbox, and the sender would then have to resend everything in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_cluster::state::{PartitionTable, PeerRegions};
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::records::change::EncodedCommit;
use futures_util::future::select_all;
use tokio::time::{Instant, timeout, timeout_at};

/// Minimum divisor of an inbox's size. Unapplied commits beyond that share would only use memory.
const INBOX_SHARES_MIN: usize = 4;
/// Time after which a partition no longer delays the lane, which may carry its dependencies.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum unapplied bytes across partitions. All other writes queue behind these bytes for the disk.
const QUEUED_BYTES_MAX: usize = limits::HELD_BYTES_MAX / 2;

/// An offer that counts toward [`QUEUED_BYTES_MAX`] until it is applied or has stalled.
struct QueuedOffer {
    partition: PartitionId,
    last: Dot,
    bytes: usize,
    stalls_at: Instant,
}

#[derive(Default)]
struct Unapplied {
    /// The last change and the size of each offer.
    offers: VecDeque<(Dot, usize)>,
    /// Whether the oldest offer has exceeded [`APPLY_TIMEOUT`].
    is_stalled: bool,
}

/// The large offers of one stream that its partitions have not applied.
pub(crate) struct ApplyWindow<'a> {
    table: &'a PartitionTable,
    peers: &'a PeerRegions,
    unapplied: BTreeMap<PartitionId, Unapplied>,
    queued: Vec<QueuedOffer>,
}

impl<'a> ApplyWindow<'a> {
    pub(crate) fn new(table: &'a PartitionTable, peers: &'a PeerRegions) -> Self {
        Self {
            table,
            peers,
            unapplied: BTreeMap::new(),
            queued: Vec::new(),
        }
    }

    /// Waits until `partition` has room for `commits`. Returns `false` if it has stalled instead.
    pub(crate) async fn reserve(&mut self, partition: PartitionId, commits: &[EncodedCommit]) -> bool {
        let bytes: usize = commits.iter().map(|sent| sent.bytes.len()).sum();
        let Some(newest) = commits.last().filter(|_| bytes > limits::BULK_BYTES_MIN) else {
            return true;
        };
        self.wait_for_queue().await;
        let table = self.table;
        let bytes_max = limits::HELD_BYTES_MAX / self.peers.len().max(INBOX_SHARES_MIN);
        let unapplied = self.unapplied.entry(partition).or_default();
        while let Some((oldest, _)) = unapplied.offers.front().copied() {
            if !table.is_missing(partition, &oldest) {
                unapplied.offers.pop_front();
                unapplied.is_stalled = false;
                continue;
            }
            if unapplied.is_stalled {
                return false;
            }
            let offered: usize = unapplied.offers.iter().map(|(_, size)| *size).sum();
            if offered + bytes <= bytes_max {
                break;
            }
            let applied = table.wait_until(partition, |view| view.vector.covers(&oldest));
            unapplied.is_stalled = timeout(APPLY_TIMEOUT, applied).await.is_err();
        }
        let last = Dot {
            replica: newest.commit.origin,
            seq: newest.commit.last_seq(),
        };
        unapplied.offers.push_back((last, bytes));
        let stalls_at = Instant::now() + APPLY_TIMEOUT;
        self.queued.push(QueuedOffer {
            partition,
            last,
            bytes,
            stalls_at,
        });
        true
    }

    async fn wait_for_queue(&mut self) {
        let table = self.table;
        loop {
            let now = Instant::now();
            self.queued
                .retain(|offer| offer.stalls_at > now && table.is_missing(offer.partition, &offer.last));
            let bytes: usize = self.queued.iter().map(|offer| offer.bytes).sum();
            if bytes < QUEUED_BYTES_MAX {
                return;
            }
            let mut applied = Vec::new();
            for &QueuedOffer { partition, last, .. } in &self.queued {
                applied.push(Box::pin(
                    table.wait_until(partition, move |view| view.vector.covers(&last)),
                ));
            }
            drop(timeout_at(self.queued[0].stalls_at, select_all(applied)).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_kit::{P, Q, TestNode, dot, large_commit};

    #[tokio::test(start_paused = true)]
    async fn full_queue_delays_other_partitions() {
        let node = TestNode::start(1, &[("eu", 1)]).await;
        let mut window = ApplyWindow::new(&node.handles.partitions, &node.handles.peers);
        let commits = vec![large_commit(dot("eu", 1)); 16];
        assert!(window.reserve(P, &commits).await);
        let mut next = std::pin::pin!(window.reserve(Q, &commits));
        assert!(timeout(APPLY_TIMEOUT / 4, next.as_mut()).await.is_err());
        node.set_applied(P, &[dot("eu", 1)]);
        assert_eq!(timeout(APPLY_TIMEOUT / 4, next).await, Ok(true));
    }

    #[tokio::test(start_paused = true)]
    async fn full_partition_delays_the_lane_once_per_stall() {
        let node = TestNode::start(1, &[("eu", 1)]).await;
        let mut window = ApplyWindow::new(&node.handles.partitions, &node.handles.peers);
        for (applied, offered, should_wait) in [
            (1, 2, false),
            (1, 3, true),
            (1, 4, false),
            (4, 5, false),
            (4, 6, true),
        ] {
            node.set_applied(P, &[dot("eu", applied)]);
            let started = Instant::now();
            let commits = vec![large_commit(dot("eu", offered)); 6];
            window.reserve(P, &commits).await;
            assert_eq!(started.elapsed() >= APPLY_TIMEOUT, should_wait, "{offered}");
        }
    }
}
