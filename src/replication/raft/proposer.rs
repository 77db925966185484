//! Combines the proposals of a group's partitions into log entries (decision 0063).
//!
//! One batch is in flight at a time, and the proposals that arrive in the meantime form the next
//! batch. A busy group briefly delays that batch to make it larger, as ext4 does for journal
//! commits. Under light load, proposals are never delayed.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use atoll_core::format::group::{PartitionProposal, ProposalBatch};
use atoll_core::model::consensus::LeaderEpoch;
use atoll_core::model::ids::PartitionId;
use bytes::Bytes;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, sleep_until};

use super::committed::CommittedEntry;
use super::types::GroupTypes;

/// Maximum total size of the proposals in a batch, unless the first proposal is larger. At this
/// size, the fixed cost of a log entry is negligible.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Minimum number of concurrent proposals at which a group delays its batches.
const BUSY_PROPOSALS: usize = 6;
/// Number of proposals beyond the current concurrency for which a delayed batch waits. Without a
/// margin, batches would stay as small as they started.
const GROWTH_PROPOSALS: usize = 2;
/// Maximum delay of a batch. The delay is also limited to twice the latency of the last commit.
const DELAY_MAX: Duration = Duration::from_millis(2);
/// Size of the queued proposals that ends a delay, because a larger batch would save little.
const DELAY_BYTES_MAX: usize = 64 * 1024;

/// Time after a delayed batch during which the group counts as busy. Spans many batches, so that
/// one small batch does not end the busy period.
const BUSY_PERIOD: Duration = Duration::from_millis(50);

type Outcome = oneshot::Receiver<ClientWriteResult<GroupTypes>>;

/// Submits an encoded batch to openraft without blocking. Returns `None` if the group has stopped.
type Submit = Box<dyn Fn(Bytes) -> Option<Outcome> + Send + Sync>;

struct Queued {
    epoch: LeaderEpoch,
    partition: PartitionId,
    proposal: PartitionProposal,
}

impl Queued {
    fn size_bytes(&self) -> usize {
        self.proposal.entry.as_ref().map_or(0, Bytes::len)
    }
}

/// A batch that has been submitted but not committed.
struct InFlight {
    id: BatchId,
    outcome: Outcome,
    proposals: usize,
    submitted_at: Instant,
}

/// Holds back the next batch until `deadline`, or until it has the given number of proposals.
struct Delay {
    deadline: Instant,
    proposals: usize,
}

#[derive(Default)]
struct State {
    /// Latest epoch of any proposal or committed entry.
    epoch: Option<LeaderEpoch>,
    boot_id: u64,
    /// Unsubmitted proposals in arrival order, at most one per partition. Proposals of earlier
    /// epochs remain here until they are withdrawn or replaced.
    queue: Vec<Queued>,
    in_flight: Option<InFlight>,
    delay: Option<Delay>,
    busy_until: Option<Instant>,
}

/// Identifies a batch by its first proposal.
#[derive(Clone, Copy, PartialEq, Eq)]
struct BatchId {
    boot_id: u64,
    partition: PartitionId,
    number: u64,
}

fn batch_id(batch: &ProposalBatch) -> Option<BatchId> {
    let (partition, proposal) = batch.proposals.first()?;
    Some(BatchId {
        boot_id: batch.boot_id,
        partition: *partition,
        number: proposal.number,
    })
}

impl State {
    /// Stops waiting for a batch of an earlier epoch, which may never be committed.
    fn observe_epoch(&mut self, epoch: Option<LeaderEpoch>) {
        if epoch > self.epoch {
            self.epoch = epoch;
            self.in_flight = None;
        }
    }

    fn withdraw(&mut self, partition: PartitionId) -> Option<PartitionProposal> {
        let at = self
            .queue
            .iter()
            .position(|queued| queued.partition == partition)?;
        Some(self.queue.remove(at).proposal)
    }

    fn next_batch(&self) -> Option<ProposalBatch> {
        let epoch = self.epoch?;
        let boot_id = self.boot_id;
        let mut proposals = Vec::with_capacity(self.queue.len());
        let mut bytes = 0;
        for queued in self.queue.iter().filter(|queued| queued.epoch == epoch) {
            bytes += queued.size_bytes();
            if bytes > BATCH_BYTES_MAX && !proposals.is_empty() {
                break;
            }
            proposals.push((queued.partition, queued.proposal.clone()));
        }
        Some(ProposalBatch {
            epoch,
            boot_id,
            proposals,
        })
    }
}

/// The proposal queue of one openraft instance.
#[derive(Default)]
pub(super) struct Proposer {
    /// Number of partitions in the group, which limits the proposals in a batch.
    partitions: usize,
    submit: OnceLock<Submit>,
    state: Mutex<State>,
}

impl Proposer {
    pub(super) fn new(partitions: usize) -> Arc<Self> {
        Arc::new(Self {
            partitions,
            ..Self::default()
        })
    }

    /// Sets the destination of batches, which exists only once openraft has started.
    pub(super) fn connect(&self, submit: Submit) {
        self.submit.get_or_init(|| submit);
    }

    /// Queues a proposal in place of the partition's unsubmitted proposal, if any. Only a barrier
    /// can follow an unresolved proposal, and applying the barrier resolves that proposal as lost.
    pub(super) fn propose(
        &self,
        epoch: LeaderEpoch,
        boot_id: u64,
        partition: PartitionId,
        proposal: PartitionProposal,
    ) {
        let mut state = self.state.lock();
        state.observe_epoch(Some(epoch));
        state.boot_id = boot_id;
        state.withdraw(partition);
        state.queue.push(Queued {
            epoch,
            partition,
            proposal,
        });
        self.submit_next(&mut state);
    }

    /// Removes and returns the partition's proposal if it has not been submitted.
    pub(super) fn withdraw(&self, partition: PartitionId) -> Option<PartitionProposal> {
        self.state.lock().withdraw(partition)
    }

    /// Returns whether the group has recently had enough concurrent proposals to delay a batch.
    pub(super) fn is_busy(&self) -> bool {
        let until = self.state.lock().busy_until;
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Submits or delays the next batch if `entries` include the batch in flight.
    pub(super) fn on_committed(self: &Arc<Self>, entries: &[CommittedEntry]) {
        let mut state = self.state.lock();
        for entry in entries {
            state.observe_epoch(entry.epoch);
            let committed = entry.batch.as_ref().and_then(batch_id);
            if let Some(batch) = state.in_flight.take_if(|batch| committed == Some(batch.id)) {
                self.delay_if_busy(&mut state, &batch);
            }
        }
        self.submit_next(&mut state);
    }

    /// Delays the next batch of a busy group, so that the clients of `committed` can join it.
    fn delay_if_busy(self: &Arc<Self>, state: &mut State, committed: &InFlight) {
        let concurrency = committed.proposals + state.queue.len();
        if concurrency < BUSY_PROPOSALS {
            return;
        }
        let deadline = Instant::now() + (committed.submitted_at.elapsed() * 2).min(DELAY_MAX);
        let proposals = (concurrency + GROWTH_PROPOSALS).min(self.partitions);
        state.delay = Some(Delay { deadline, proposals });
        state.busy_until = Some(deadline + BUSY_PERIOD);
        let proposer = Arc::clone(self);
        tokio::spawn(async move {
            sleep_until(deadline).await;
            let mut state = proposer.state.lock();
            state.delay.take_if(|delay| delay.deadline <= deadline);
            proposer.submit_next(&mut state);
        });
    }

    fn submit_next(&self, state: &mut State) {
        // An outcome that precedes the commit means that openraft rejected or discarded the batch.
        state
            .in_flight
            .take_if(|batch| !matches!(batch.outcome.try_recv(), Err(TryRecvError::Empty)));
        state.delay.take_if(|delay| {
            let bytes: usize = state.queue.iter().map(Queued::size_bytes).sum();
            state.queue.len() >= delay.proposals || bytes >= DELAY_BYTES_MAX
        });
        if state.in_flight.is_none()
            && state.delay.is_none()
            && let Some(batch) = state.next_batch()
            && let Some(id) = batch_id(&batch)
            && let Some(outcome) = self.submit.get().and_then(|submit| submit(batch.encode()))
        {
            state.in_flight = Some(InFlight {
                id,
                outcome,
                proposals: batch.proposals.len(),
                submitted_at: Instant::now(),
            });
            let current = state.queue.extract_if(.., |queued| queued.epoch == batch.epoch);
            current.take(batch.proposals.len()).for_each(drop);
        }
    }
}

#[cfg(test)]
#[path = "proposer_test.rs"]
mod tests;
