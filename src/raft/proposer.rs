//! Combines the proposals of a group's partitions into log entries (decision 0063).
//!
//! One batch is in flight at a time, and the proposals that arrive in the meantime form the next
//! batch. There is no timer, so a lone proposal is never delayed.

use std::sync::OnceLock;

use bytes::Bytes;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::oneshot::{self, error::TryRecvError};

use super::committed::CommittedEntry;
use super::types::GroupTypes;
use crate::model::consensus::Epoch;
use crate::model::ids::PartitionId;
use crate::wire::group::{Proposal, ProposalBatch};

/// Maximum total size of the proposals in a batch, unless the first proposal is larger. At this
/// size, the fixed cost of a log entry is negligible.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

type Outcome = oneshot::Receiver<ClientWriteResult<GroupTypes>>;

/// Submits an encoded batch to openraft without blocking. Returns `None` if the group has stopped.
type Submit = Box<dyn Fn(Bytes) -> Option<Outcome> + Send + Sync>;

struct Queued {
    epoch: Epoch,
    partition: PartitionId,
    proposal: Proposal,
}

#[derive(Default)]
struct State {
    /// Latest epoch of any proposal or committed entry.
    epoch: Option<Epoch>,
    boot_id: u64,
    /// Unsubmitted proposals in arrival order, at most one per partition. Proposals of earlier
    /// epochs remain here until they are withdrawn or replaced.
    queue: Vec<Queued>,
    /// Identity and outcome of the uncommitted batch.
    in_flight: Option<(BatchId, Outcome)>,
}

/// The boot ID of a batch, and the partition and number of its first proposal.
type BatchId = (u64, PartitionId, u64);

fn batch_id(batch: &ProposalBatch) -> Option<BatchId> {
    let (partition, proposal) = batch.proposals.first()?;
    Some((batch.boot_id, *partition, proposal.number))
}

impl State {
    /// Stops waiting for a batch of an earlier epoch, which may never be committed.
    fn observe_epoch(&mut self, epoch: Option<Epoch>) {
        if epoch > self.epoch {
            (self.epoch, self.in_flight) = (epoch, None);
        }
    }

    fn withdraw(&mut self, partition: PartitionId) -> Option<Proposal> {
        let at = self
            .queue
            .iter()
            .position(|queued| queued.partition == partition)?;
        Some(self.queue.remove(at).proposal)
    }

    fn next_batch(&self) -> Option<ProposalBatch> {
        let (epoch, boot_id) = (self.epoch?, self.boot_id);
        let (mut proposals, mut bytes) = (Vec::with_capacity(self.queue.len()), 0);
        for queued in self.queue.iter().filter(|queued| queued.epoch == epoch) {
            bytes += queued.proposal.entry.as_ref().map_or(0, Bytes::len);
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
    submit: OnceLock<Submit>,
    state: Mutex<State>,
}

impl Proposer {
    /// Sets the destination of batches, which exists only once openraft has started.
    pub(super) fn connect(&self, submit: Submit) {
        self.submit.get_or_init(|| submit);
    }

    /// Queues a proposal in place of the partition's unsubmitted proposal, if any. Only a barrier
    /// can follow an unresolved proposal, and applying the barrier resolves that proposal as lost.
    pub(super) fn propose(&self, epoch: Epoch, boot_id: u64, partition: PartitionId, proposal: Proposal) {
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
    pub(super) fn withdraw(&self, partition: PartitionId) -> Option<Proposal> {
        self.state.lock().withdraw(partition)
    }

    /// Submits the next batch if `entries` include the batch in flight.
    pub(super) fn on_committed(&self, entries: &[CommittedEntry]) {
        let mut state = self.state.lock();
        for entry in entries {
            state.observe_epoch(entry.epoch);
            let committed = entry.batch.as_ref().and_then(batch_id);
            state.in_flight.take_if(|(id, _)| committed == Some(*id));
        }
        self.submit_next(&mut state);
    }

    fn submit_next(&self, state: &mut State) {
        // An outcome that precedes the commit means that openraft rejected or discarded the batch.
        state
            .in_flight
            .take_if(|(_, outcome)| !matches!(outcome.try_recv(), Err(TryRecvError::Empty)));
        if state.in_flight.is_none()
            && let Some(batch) = state.next_batch()
            && let Some(id) = batch_id(&batch)
            && let Some(outcome) = self.submit.get().and_then(|submit| submit(batch.encode()))
        {
            state.in_flight = Some((id, outcome));
            let current = state.queue.extract_if(.., |queued| queued.epoch == batch.epoch);
            current.take(batch.proposals.len()).for_each(drop);
        }
    }
}

#[cfg(test)]
#[path = "proposer_test.rs"]
mod tests;
