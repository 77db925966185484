//! Builds batches by reading the commits that the outbox marks as unsent.
//!
//! Commits are located through the sequence number index, so interleaved entries from other regions
//! add almost no cost.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::format::batch::BatchEncoder;
use atoll_core::format::{Commits, Message, TracedCommit};
use atoll_core::model::causality::Dot;
use atoll_core::model::ids::{PartitionId, RegionId};
use atoll_core::model::limits;
use atoll_core::model::replication::{Outbox, ShippingPause};
use atoll_core::model::time::Tick;
use atoll_runtime::env::blocking::BlockingTaskError;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::{LogEntry, ReadError, commits_from};
use bytes::Bytes;

use crate::geo::shipper::ShipperShared;

/// Maximum number of changes to read directly on the async task. Reading this many takes a few
/// tenths of a millisecond, and normal batches are smaller. A larger backlog is read on another
/// thread, because reading batch after batch inline would delay client requests.
const INLINE_READ_CHANGES_MAX: u64 = 32;

/// An encoded commit ready to ship.
pub(super) struct ReadyCommit {
    last: Dot,
    changes: u64,
    pub(super) bytes: Bytes,
}

/// Inclusive range of one replica's changes.
#[derive(Clone, Copy)]
struct ChangeSpan {
    first: Dot,
    last_seq: u64,
    /// Whether the changes originated in another region.
    is_relayed: bool,
}

/// Ranges to read from one partition's log.
pub(super) struct PartitionSpans {
    partition: PartitionId,
    spans: Vec<ChangeSpan>,
    /// Number of further commits that the peer can accept.
    capacity: u64,
}

impl PartitionSpans {
    pub(super) fn starts(&self) -> impl Iterator<Item = (PartitionId, Dot)> {
        self.spans.iter().map(|span| (self.partition, span.first))
    }

    /// Removes `commits` from the ranges. Returns whether more commits may be read.
    pub(super) fn advance(&mut self, commits: &[ReadyCommit]) -> bool {
        for span in &mut self.spans {
            let newest = commits
                .iter()
                .rfind(|commit| commit.last.replica == span.first.replica);
            span.first.seq = newest.map_or(span.first.seq, |commit| commit.last.seq + 1);
        }
        self.spans.retain(|span| span.first.seq <= span.last_seq);
        self.capacity = self.capacity.saturating_sub(commits.len() as u64);
        self.capacity > 0 && !self.spans.is_empty()
    }
}

/// An encoded batch.
pub(super) struct Frame {
    pub(super) bytes: Bytes,
    /// Size before compression.
    pub(super) plain_bytes: u64,
}

impl Frame {
    pub(super) fn pack(packer: &mut BatchEncoder, commits: Commits) -> Self {
        let batch = packer.pack(commits);
        let plain_bytes = batch.plain_bytes();
        let bytes = Message::Batch(batch).encode();
        Self {
            plain_bytes: plain_bytes.map_or(bytes.len() as u64, u64::from),
            bytes,
        }
    }
}

/// Result of reading one partition's log.
pub(super) enum ReadOutcome {
    Commits(Vec<ReadyCommit>),
    /// The log is missing the next change that the peer needs.
    Missing(Dot),
}

pub(super) type ReadPart = (PartitionId, Result<ReadOutcome, ReadError>);

/// Remaining capacity of a batch. One commit is always allowed, regardless of its size.
#[derive(Clone, Copy)]
pub(super) struct BatchBudget {
    changes: u64,
    bytes: usize,
}

impl BatchBudget {
    pub(super) fn new(shared: &ShipperShared) -> Self {
        Self {
            changes: shared.replication.batch_changes as u64,
            bytes: limits::BATCH_BYTES_MAX,
        }
    }

    /// Appends `entry` to `commits` and deducts its size. Returns `false` if it does not fit.
    fn push(&mut self, entry: LogEntry, commits: &mut Vec<ReadyCommit>) -> bool {
        let changes = entry.header.changes;
        let bytes = entry.commit;
        if (changes > self.changes || bytes.len() > self.bytes) && !commits.is_empty() {
            return false;
        }
        self.changes = self.changes.saturating_sub(changes);
        self.bytes = self.bytes.saturating_sub(bytes.len());
        let last = entry.header.last();
        commits.push(ReadyCommit { last, changes, bytes });
        true
    }
}

/// A batch, and the partitions whose log could not be read.
pub(super) struct Collected {
    pub(super) commits: Commits,
    pub(super) changes: u64,
    /// Uncompressed size of the commits.
    pub(super) bytes: usize,
    /// Commits in the batch that came from traced requests.
    pub(super) traced: Vec<TracedCommit>,
    pub(super) failures: Vec<(PartitionId, ReadError)>,
    /// Whether a partition was left out because it has left its regular lane.
    pub(super) has_diverted: bool,
}

/// Returns the partitions assigned to a lane, in rotating order so that a busy partition cannot
/// starve the rest.
///
/// `turn` counts the batches sent on all lanes. It is divided by the lane count, so the rotation
/// advances by one partition per full round of lanes. Without the division, a lane would always
/// start with the same few partitions.
pub(super) fn lane_partitions(
    lane: u16,
    lanes: u16,
    count: u16,
    turn: u16,
) -> impl Iterator<Item = PartitionId> {
    let len = count.saturating_sub(lane).div_ceil(lanes);
    (0..len).map(move |index| PartitionId(lane + (turn / lanes + index) % len * lanes))
}

/// Collects a lane's next batch, which is empty if nothing is ready. A partition that cannot be
/// read is put on hold for `retry` without affecting other partitions.
///
/// # Errors
/// Returns [`BlockingTaskError`] if the read task panics or the runtime shuts down.
pub(super) async fn collect(
    shared: &ShipperShared,
    outbox: &mut Outbox,
    origins: &[RegionId],
    partitions: impl Iterator<Item = PartitionId>,
    now: Tick,
    retry: Duration,
) -> Result<Collected, BlockingTaskError> {
    let parts = unsent_parts(shared, outbox, origins, partitions, now);
    let spans = parts.iter().flat_map(|part| &part.spans);
    let unsent: u64 = spans.map(|span| span.last_seq - span.first.seq + 1).sum();
    let budget = BatchBudget::new(shared);
    let store = Arc::clone(&shared.database.store);
    let read = move || read_parts(store.as_ref(), &parts, budget);
    let is_backlog = unsent > INLINE_READ_CHANGES_MAX;
    let read = shared
        .database
        .blocking
        .run_background_if(is_backlog, read)
        .await?;
    Ok(assemble_batch(shared, outbox, read, now.plus(retry)))
}

/// Returns the unsent ranges of the `partitions` that may send at `now`.
pub(super) fn unsent_parts(
    shared: &ShipperShared,
    outbox: &mut Outbox,
    origins: &[RegionId],
    partitions: impl Iterator<Item = PartitionId>,
    now: Tick,
) -> Vec<PartitionSpans> {
    let mut parts = Vec::new();
    for partition in partitions {
        if outbox.may_send(partition, now) {
            parts.push(PartitionSpans {
                partition,
                spans: unsent_spans(shared, outbox, origins, partition),
                capacity: outbox.available_commit_slots(partition) as u64,
            });
        }
    }
    parts.retain(|part| !part.spans.is_empty());
    parts
}

/// Assembles the batch and records sent commits and read failures in the outbox.
pub(super) fn assemble_batch(
    shared: &ShipperShared,
    outbox: &mut Outbox,
    read: Vec<ReadPart>,
    retry_at: Tick,
) -> Collected {
    let mut collected = Collected {
        commits: Commits::default(),
        changes: 0,
        bytes: 0,
        traced: Vec::new(),
        failures: Vec::new(),
        has_diverted: false,
    };
    for (partition, result) in read {
        match result {
            Ok(ReadOutcome::Commits(commits)) => {
                let bytes = commits.iter().map(|commit| commit.bytes.len()).sum();
                let is_diverted = outbox.divert(partition, bytes);
                if is_diverted {
                    collected.has_diverted = true;
                    continue;
                }
                let mut encoded = Vec::with_capacity(commits.len());
                for commit in commits {
                    collected.changes += commit.changes;
                    collected.bytes += commit.bytes.len();
                    if let Some(traces) = shared.tracer.traces_for_commit(partition, commit.last) {
                        collected.traced.push((partition, commit.last, traces));
                    }
                    outbox.sent(partition, commit.last, commit.changes, commit.bytes.len());
                    encoded.push(commit.bytes);
                }
                if !encoded.is_empty() {
                    collected.commits.parts.push((partition, encoded));
                }
            }
            Ok(ReadOutcome::Missing(first)) => {
                if outbox.on_log_gap(partition) {
                    let local = shared.identity.region;
                    tracing::warn!(%local, %partition, replica = %first.replica, first_seq = first.seq, "the log no longer contains commits that a peer needs: the peer requires a resync");
                }
            }
            Err(error) => {
                outbox.hold(partition, ShippingPause::Until(retry_at));
                collected.failures.push((partition, error));
            }
        }
    }
    collected
}

/// Returns the number of changes from `origins` that have not been sent.
pub(super) fn unsent_changes(shared: &ShipperShared, outbox: &Outbox, origins: &[RegionId]) -> u64 {
    let ids = shared.identity.partitions.ids();
    ids.map(|partition| {
        shared.partitions.read(partition, |view| {
            outbox.pending_changes(partition, origins, &view.vector)
        })
    })
    .sum()
}

/// Returns the ranges of unsent changes from `origins` in a partition.
fn unsent_spans(
    shared: &ShipperShared,
    outbox: &Outbox,
    origins: &[RegionId],
    partition: PartitionId,
) -> Vec<ChangeSpan> {
    let local = shared.identity.region;
    // The partition table only contains durable state.
    shared.partitions.read(partition, |view| {
        let durable = view
            .vector
            .iter()
            .filter(|dot| origins.contains(&dot.replica.region));
        let wanted = durable.map(|last| ChangeSpan {
            first: Dot {
                replica: last.replica,
                seq: outbox.next_seq(partition, &last.replica),
            },
            last_seq: last.seq,
            is_relayed: last.replica.region != local,
        });
        // Skip incarnations whose changes have all been sent.
        wanted.filter(|span| span.first.seq <= span.last_seq).collect()
    })
}

/// Reads partitions until a batch is full.
pub(super) fn read_parts(
    store: &dyn Store,
    parts: &[PartitionSpans],
    mut budget: BatchBudget,
) -> Vec<ReadPart> {
    let mut read = Vec::new();
    for part in parts {
        if budget.changes == 0 || budget.bytes == 0 {
            break;
        }
        let found = read_partition(store, part, budget);
        if let Ok(ReadOutcome::Commits(commits)) = &found {
            for commit in commits {
                budget.changes = budget.changes.saturating_sub(commit.changes);
                budget.bytes = budget.bytes.saturating_sub(commit.bytes.len());
            }
        }
        read.push((part.partition, found));
    }
    read
}

fn read_partition(
    store: &dyn Store,
    part: &PartitionSpans,
    budget: BatchBudget,
) -> Result<ReadOutcome, ReadError> {
    let mut commits = Vec::new();
    // Each commit has at least one change, so limiting changes also limits commits.
    let mut remaining = BatchBudget {
        changes: budget.changes.min(part.capacity),
        ..budget
    };
    if part.spans.iter().any(|span| span.is_relayed) {
        return read_interleaved(store, part, remaining);
    }
    for span in &part.spans {
        if !read_replica(store, part.partition, *span, &mut remaining, &mut commits)? {
            return Ok(ReadOutcome::Missing(span.first));
        }
    }
    Ok(ReadOutcome::Commits(commits))
}

/// Reads the commits of several regions in timestamp order, which is a causal order. Sending one
/// region's backlog first would fill the peer's inbox with commits that it cannot apply.
///
/// A gap in relayed changes is skipped, because a hub that has resynced does not have them in its
/// log. The peer then fetches those changes from another region.
fn read_interleaved(
    store: &dyn Store,
    part: &PartitionSpans,
    mut remaining: BatchBudget,
) -> Result<ReadOutcome, ReadError> {
    let mut commits = Vec::new();
    let mut heads = BTreeMap::new();
    let mut unread = part.spans.clone();
    loop {
        for span in unread.drain(..) {
            let mut head = None;
            commits_from(store, part.partition, span.first, |entry| {
                head = (entry.header.first_seq == span.first.seq).then_some(entry);
                ControlFlow::Break(())
            })?;
            if let Some(entry) = head {
                heads.insert((entry.header.hlc, span.first), (span, entry));
            } else if !span.is_relayed {
                return Ok(ReadOutcome::Missing(span.first));
            }
        }
        let Some((_, (mut span, entry))) = heads.pop_first() else {
            break;
        };
        if !remaining.push(entry, &mut commits) {
            break;
        }
        span.first.seq += commits.last().map_or(0, |commit| commit.changes);
        if span.first.seq <= span.last_seq {
            unread.push(span);
        }
    }
    Ok(ReadOutcome::Commits(commits))
}

/// Reads as much of `wanted` as fits in the batch. Returns `false` if the log is missing the
/// next change.
fn read_replica(
    store: &dyn Store,
    partition: PartitionId,
    wanted: ChangeSpan,
    remaining: &mut BatchBudget,
    commits: &mut Vec<ReadyCommit>,
) -> Result<bool, ReadError> {
    let mut next = wanted.first.seq;
    let mut is_full = false;
    commits_from(store, partition, wanted.first, |entry| {
        let last = entry.header.last();
        if entry.header.first_seq != next || last.seq > wanted.last_seq {
            return ControlFlow::Break(());
        }
        let bytes = entry.commit.len();
        if !remaining.push(entry, commits) {
            is_full = true;
            return ControlFlow::Break(());
        }
        next = last.seq + 1;
        // Avoid reading a commit that is unlikely to fit.
        is_full = remaining.bytes < bytes;
        if is_full {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;
    // There is no gap if the read filled the batch or reached the end of the range.
    Ok(is_full || next > wanted.last_seq)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn rotation_puts_every_partition_first() {
        for (lanes, count) in [(4, 64), (1, 64), (3, 10), (16, 5)] {
            let batches = 0..lanes * count;
            let first: BTreeSet<PartitionId> = batches
                .filter_map(|batch| lane_partitions(batch % lanes, lanes, count, batch % count).next())
                .collect();
            assert_eq!(first.len(), usize::from(count), "{lanes} lanes");
        }
    }

    #[test]
    fn rotation_includes_all_lane_partitions() {
        let partitions_at = |turn| {
            lane_partitions(1, 4, 10, turn)
                .map(|partition| partition.0)
                .collect::<Vec<_>>()
        };
        assert_eq!(partitions_at(0), [1, 5, 9]);
        assert_eq!(partitions_at(9), [9, 1, 5]);
    }
}
