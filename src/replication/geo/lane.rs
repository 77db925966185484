//! Receipts are the acknowledgments and retransmission requests that the receiver of a lane (a
//! replication stream) sends back. Pending receipts are keyed by partition, which coalesces
//! acknowledgments and bounds memory by the partition count.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use atoll_cluster::state::link::{Link, QUARANTINE};
use atoll_core::format::{Message, Rewind, RewindReason, TracedCommit};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::cluster::PeerNode;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::replication::VectorStream;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{Clock as _, ClusterClock, FrameSender, LinkError};
use atoll_runtime::telemetry::Tracer;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::partition::Receipts;

/// Number of the express lane in `OpenLane`. Regular lanes are numbered from zero.
pub(super) const EXPRESS_LANE: u8 = 254;
/// Number of the bulk lane in `OpenLane`.
pub(super) const BULK_LANE: u8 = 255;

#[derive(Default)]
struct PendingReceipts {
    applied: BTreeMap<PartitionId, VersionVector>,
    rewinds: BTreeMap<PartitionId, Rewind>,
}

/// Queues and sends the acknowledgments and retransmission requests for one lane (replication
/// stream).
pub(super) struct LaneReceipts {
    local: RegionId,
    clock: Arc<ClusterClock>,
    tracer: Arc<Tracer>,
    link: Arc<Link>,
    pending: Mutex<PendingReceipts>,
    changed: Notify,
    /// Traced commits that are not applied yet, with the time each was announced.
    traced: Mutex<VecDeque<(WallTime, TracedCommit)>>,
}

impl LaneReceipts {
    pub(super) fn new(
        local: RegionId,
        clock: Arc<ClusterClock>,
        tracer: Arc<Tracer>,
        link: Arc<Link>,
    ) -> Self {
        Self {
            local,
            clock,
            tracer,
            link,
            pending: Mutex::new(PendingReceipts::default()),
            changed: Notify::new(),
            traced: Mutex::default(),
        }
    }

    /// Sends queued acknowledgments and retransmission requests until the stream fails.
    pub(super) async fn run(
        &self,
        sender: &mut dyn FrameSender,
        mut sent: VectorStream,
    ) -> Result<(), LinkError> {
        loop {
            self.changed.notified().await;
            let pending = std::mem::take(&mut *self.pending.lock());
            // Send acknowledgments first, because a rewind is based on the same version vector.
            if !pending.applied.is_empty() {
                let vectors = sent.compress(pending.applied);
                sender.send(Message::Acknowledge(vectors).encode()).await?;
            }
            for rewind in pending.rewinds.into_values() {
                sender.send(Message::Rewind(rewind).encode()).await?;
            }
        }
    }

    /// Registers traced commits that are about to arrive.
    pub(crate) fn register_traced(&self, commits: Vec<TracedCommit>) {
        let now = self.clock.now();
        let mut traced = self.traced.lock();
        traced.extend(commits.into_iter().map(|(partition, last, mut traces)| {
            traces.truncate(limits::TRACES_PER_COMMIT_MAX);
            traces.shrink_to_fit();
            (now, (partition, last, traces))
        }));
        // Evict the oldest entries, since some commits never arrive.
        let surplus = traced.len().saturating_sub(limits::TRACED_COMMITS_MAX);
        traced.drain(..surplus);
    }

    /// Emits spans for the traced commits that `vector` covers.
    fn finish_traces(&self, partition: PartitionId, vector: &VersionVector) {
        let mut traced = self.traced.lock();
        traced.retain(|(received, (commit_partition, last, traces))| {
            let is_applied = *commit_partition == partition && vector.covers(last);
            if is_applied {
                for trace in traces {
                    self.tracer.on_applied(partition, *last, *trace, *received);
                }
            }
            !is_applied
        });
    }

    fn record_rejection(&self, partition: PartitionId, reason: RewindReason, detail: &str) {
        let link = &self.link;
        let local = self.local;
        let PeerNode { region: peer, node } = link.peer();
        let now = self.clock.tick();
        match reason {
            RewindReason::Clock => {
                if !link.is_quarantined(now) {
                    tracing::warn!(%local, %peer, %node, %partition, %detail, "link quarantined: rejecting timestamps from the future");
                }
                link.quarantine(
                    now.plus(QUARANTINE),
                    format!("rejected commits from {peer}: {detail}"),
                );
            }
            RewindReason::Poison => {
                tracing::error!(%local, %peer, %node, %partition, %detail, "failed to apply a commit: replication of this partition stops; other \
                     partitions continue");
                link.record_error(format!("partition {partition} stopped: {detail}"));
            }
            RewindReason::Full | RewindReason::Storage | RewindReason::NotLeader => {
                tracing::debug!(%local, %peer, %node, %partition, ?reason, %detail, "deferred a commit");
            }
        }
    }
}

impl Receipts for LaneReceipts {
    fn applied(&self, partition: PartitionId, vector: VersionVector) {
        self.finish_traces(partition, &vector);
        self.pending.lock().applied.insert(partition, vector);
        self.changed.notify_one();
    }

    fn rewind(&self, partition: PartitionId, vector: VersionVector, reason: RewindReason, detail: String) {
        self.record_rejection(partition, reason, &detail);
        let rewind = Rewind {
            partition,
            vector,
            reason,
            detail,
        };
        self.pending.lock().rewinds.insert(partition, rewind);
        self.changed.notify_one();
    }
}
