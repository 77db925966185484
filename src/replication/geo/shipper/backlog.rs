//! Reads and compresses backlogs outside the shipper's actor, so that heartbeats and small commits
//! never wait for that work.

use std::collections::VecDeque;
use std::fmt;

use atoll_core::format::Commits;
use atoll_core::format::batch::BatchEncoder;
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::replication::{LaneKind, Outbox};
use atoll_runtime::env::store::Store;

use crate::geo::shipper::batches::{self, BatchBudget, Frame, PartitionSpans, ReadOutcome, ReadPart};

/// Maximum number of batches per read. On a busy machine, each thread handoff takes milliseconds.
pub(super) const BATCHES_MAX: usize = 4;

/// An encoded batch that the outbox has not recorded as sent.
pub struct PreparedBatch {
    /// The positions at which the read started.
    starts: Vec<(PartitionId, Dot)>,
    pub(super) read: Vec<ReadPart>,
    pub(super) frame: Frame,
}

impl PreparedBatch {
    /// Returns `false` if a partition has been rewound, paused or moved since the read started.
    pub(super) fn is_current(&self, outbox: &Outbox, lane: LaneKind) -> bool {
        self.starts.iter().all(|(partition, first)| {
            outbox.is_shipping(*partition)
                && outbox.lane(*partition) == lane
                && outbox.next_seq(*partition, &first.replica) == first.seq
        })
    }
}

impl fmt::Debug for PreparedBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PreparedBatch")
            .field("starts", &self.starts)
            .finish_non_exhaustive()
    }
}

/// Reads up to `count` consecutive batches, in which the partitions take turns.
pub(super) fn prepare(
    store: &dyn Store,
    parts: Vec<PartitionSpans>,
    budget: BatchBudget,
    packer: &mut BatchEncoder,
    count: usize,
) -> Vec<PreparedBatch> {
    let mut unread = VecDeque::from(parts);
    let mut prepared = Vec::new();
    let mut bytes = 0;
    while !unread.is_empty() && prepared.len() < count && bytes < BATCHES_MAX * limits::BATCH_BYTES_MAX {
        let read = batches::read_parts(store, unread.make_contiguous(), budget);
        let mut starts = Vec::new();
        let mut commits = Commits::default();
        for (partition, outcome) in &read {
            let mut part = unread.pop_front().expect("each outcome belongs to one part");
            starts.extend(part.starts());
            if let Ok(ReadOutcome::Commits(found)) = outcome
                && !found.is_empty()
            {
                bytes += found.iter().map(|commit| commit.bytes.len()).sum::<usize>();
                let encoded = found.iter().map(|commit| commit.bytes.clone()).collect();
                commits.parts.push((*partition, encoded));
                if part.advance(found) {
                    unread.push_back(part);
                }
            }
        }
        let frame = Frame::pack(packer, commits);
        prepared.push(PreparedBatch { starts, read, frame });
    }
    prepared
}
