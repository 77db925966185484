//! Backpressure for large commits on a lane (decision 0110).
//!
//! A retransmitted packet releases a round trip's worth of data at once. That burst could overflow a
//! partition's inbox, and the sender would then have to resend everything in flight.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::timeout;

use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::vector::Dot;
use crate::topology::partition_table::PartitionTable;

/// One region's share of an inbox in a five-region cluster.
const UNAPPLIED_BYTES_MAX: usize = limits::HELD_BYTES_MAX / 4;
/// Time after which a partition no longer delays the lane, which may carry its dependencies.
const APPLY_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Unapplied {
    /// The last change and the size of each offer.
    offers: VecDeque<(Dot, usize)>,
    /// Whether the oldest offer has exceeded [`APPLY_TIMEOUT`].
    is_stalled: bool,
}

/// The large offers of one lane that its partitions have not applied.
#[derive(Default)]
pub(super) struct ApplyWindow(BTreeMap<PartitionId, Unapplied>);

impl ApplyWindow {
    /// Waits until `partition` has room for `bytes` of commits that end with `last`, or has stalled.
    pub(super) async fn reserve(
        &mut self,
        table: &PartitionTable,
        partition: PartitionId,
        last: Dot,
        bytes: usize,
    ) {
        if bytes <= limits::BULK_BYTES_MIN {
            return;
        }
        let unapplied = self.0.entry(partition).or_default();
        while let Some((oldest, _)) = unapplied.offers.front().copied() {
            if !table.is_missing(partition, &oldest) {
                unapplied.offers.pop_front();
                unapplied.is_stalled = false;
                continue;
            }
            if unapplied.is_stalled {
                return;
            }
            let offered: usize = unapplied.offers.iter().map(|(_, size)| *size).sum();
            if offered + bytes <= UNAPPLIED_BYTES_MAX {
                break;
            }
            let applied = table.wait_until(partition, |view| view.vector.covers(&oldest));
            unapplied.is_stalled = timeout(APPLY_TIMEOUT, applied).await.is_err();
        }
        unapplied.offers.push_back((last, bytes));
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::replication::kit_test::{P, TestNode, dot};

    #[tokio::test(start_paused = true)]
    async fn full_partition_delays_the_lane_once_per_stall() {
        let node = TestNode::start(1, &[("eu", 1)]).await;
        let mut window = ApplyWindow::default();
        for (applied, offered, should_wait) in [
            (1, 2, false),
            (1, 3, true),
            (1, 4, false),
            (4, 5, false),
            (4, 6, true),
        ] {
            node.set_applied(P, &[dot("eu", applied)]);
            let started = Instant::now();
            window
                .reserve(
                    &node.handles.partitions,
                    P,
                    dot("eu", offered),
                    UNAPPLIED_BYTES_MAX,
                )
                .await;
            assert_eq!(started.elapsed() >= APPLY_TIMEOUT, should_wait, "{offered}");
        }
    }
}
