//! Applies a peer's version vectors and retransmission requests to the outbox.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::link::{Link, QUARANTINE};
use atoll_core::format::{PartitionVector, Rewind, RewindReason};
use atoll_core::inject_bug;
use atoll_core::model::causality::{Dot, VersionVector};
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::replication::{LaneKind, Outbox, ShippingPause};
use atoll_runtime::env::Clock as _;

use crate::geo::shipper::ShipperShared;
use crate::partition::PartitionMessage;

/// Delay before retrying a partition that the peer rejected or whose log could not be read.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Validates the receipts of one peer and publishes its watermarks.
pub(super) struct ReceiptHandler {
    pub(super) shared: Arc<ShipperShared>,
    pub(super) link: Arc<Link>,
}

impl ReceiptHandler {
    /// Detects changes that this region wrote and the peer still has, but that this node has lost.
    /// Notifies the affected partition before it reuses their sequence numbers.
    ///
    /// The check is skipped in multi-node regions, where the node is more likely just lagging.
    /// Those regions detect data loss when they process heartbeats.
    pub(super) fn check_for_lost_changes(&self, vectors: &[PartitionVector]) {
        if !self.shared.groups.is_single_node() {
            return;
        }
        let local = self.shared.local_region();
        for (partition, vector) in vectors {
            let Some(handle) = self.shared.handles.get(usize::from(partition.0)) else {
                continue;
            };
            let applied = self
                .shared
                .partitions
                .read(*partition, |view| view.vector.clone());
            let missing: VersionVector = vector
                .iter()
                .filter(|dot| dot.replica.region == local && !applied.covers(dot))
                .collect();
            if !missing.is_empty() {
                handle.send(PartitionMessage::CatchUp {
                    holder: self.link.peer().region,
                    vector: missing,
                });
            }
        }
    }

    pub(super) fn record_vectors(
        &self,
        outbox: &mut Outbox,
        origins: &[RegionId],
        vectors: &[PartitionVector],
    ) {
        let count = self.shared.partition_count().get();
        for (partition, vector) in vectors.iter().filter(|(partition, _)| partition.0 < count) {
            outbox.acknowledge(*partition, vector);
            self.publish_watermark(outbox, *partition);
            if outbox.lane(*partition) == LaneKind::Regular {
                continue;
            }
            let pending = self.shared.partitions.read(*partition, |view| {
                outbox.pending_changes(*partition, origins, &view.vector)
            });
            if pending == 0 {
                outbox.on_backlog_sent(*partition);
            }
        }
    }

    /// Publishes the peer's watermark, which is its acknowledged replication progress in a
    /// partition. The update is skipped if the peer claims more changes than this region has
    /// written. Only the partition's leader can detect such a claim reliably.
    pub(super) fn publish_watermark(&self, outbox: &mut Outbox, partition: PartitionId) {
        // Before the incarnation is confirmed, the peer may be reporting changes lost in a
        // rollback.
        let is_confirmed = self.shared.local_replica.is_confirmed();
        let replica = self.shared.local_replica.replica_for(partition);
        if is_confirmed
            && self.shared.groups.leads_by_lease(partition)
            && let Some(seq) = self.shared.local_replica.origin_seq(&replica, partition)
        {
            let was_clamped = outbox.clamp_watermark(partition, Dot { replica, seq });
            // The peer may hold different changes under the same sequence numbers, so its report
            // must not count toward a quorum.
            if was_clamped {
                return;
            }
        }
        self.link.set_watermark(partition, outbox.watermark(partition));
    }

    pub(super) fn handle_rewound(&self, outbox: &mut Outbox, origins: &[RegionId], rewind: Rewind) {
        let Rewind {
            partition,
            vector,
            reason,
            detail,
        } = rewind;
        if partition.0 >= self.shared.partition_count().get() {
            return;
        }
        let now = self.shared.clock.tick();
        let peer = self.link.peer().region;
        self.record_vectors(outbox, origins, &[(partition, vector)]);
        let hold = match reason {
            RewindReason::Full => ShippingPause::Until(now.plus(self.shared.replication.batch_delay)),
            RewindReason::Storage => ShippingPause::Until(now.plus(RETRY_DELAY)),
            RewindReason::Clock => {
                if !self.link.is_quarantined(now) {
                    tracing::warn!(own = %self.shared.local_region(), %peer, %partition, %detail, "link quarantined: the peer rejects this region's timestamps");
                }
                self.link.quarantine(
                    now.plus(QUARANTINE),
                    format!("{peer} rejects this region's commits: {detail}"),
                );
                ShippingPause::Until(now.plus(RETRY_DELAY))
            }
            RewindReason::NotLeader => {
                tracing::debug!(own = %self.shared.local_region(), %peer, node = %self.link.peer().node, %partition, %detail, "the node does not lead the partition");
                ShippingPause::NotLeader
            }
            RewindReason::Poison => {
                tracing::error!(own = %self.shared.local_region(), %peer, %partition, %detail, "the peer failed to apply a commit: replication of this partition stops; \
                     other partitions continue");
                self.link
                    .record_error(format!("{peer} has stopped partition {partition}: {detail}"));
                ShippingPause::Stopped(detail)
            }
        };
        outbox.rewind(partition, Some(hold));
        inject_bug!(RewindAcknowledges, {
            let everything = self.shared.partitions.view(partition).vector;
            outbox.acknowledge(partition, &everything);
            self.link.set_watermark(partition, outbox.watermark(partition));
        });
    }
}
