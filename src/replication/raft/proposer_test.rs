//! Tests when the proposer submits a batch, and which proposals the batch contains.

use std::sync::Arc;

use atoll_core::model::consensus::RaftIndex;
use atoll_core::model::samples::member;

use super::*;
use crate::raft::AppliedRecord;

type Submitted = (ProposalBatch, oneshot::Sender<ClientWriteResult<GroupTypes>>);

#[derive(Default)]
struct Fixture {
    proposer: Arc<Proposer>,
    log: Arc<Mutex<Vec<Submitted>>>,
}

fn epoch(term: u64) -> LeaderEpoch {
    let leader = member("a");
    LeaderEpoch { term, leader }
}

impl Fixture {
    fn start() -> Self {
        let fixture = Self {
            proposer: Proposer::new(21),
            ..Self::default()
        };
        let log = Arc::clone(&fixture.log);
        fixture.proposer.connect(Box::new(move |bytes| {
            let (sender, outcome) = oneshot::channel();
            log.lock().push((ProposalBatch::decode(&bytes).unwrap(), sender));
            Some(outcome)
        }));
        fixture
    }

    fn propose(&self, term: u64, partition: u16, bytes: usize) {
        let number = bytes as u64;
        let entry = Some(vec![0; bytes].into());
        self.proposer.propose(
            epoch(term),
            7,
            PartitionId(partition),
            PartitionProposal { number, entry },
        );
    }

    /// Commits the submitted batch at `position`, or a blank entry.
    fn commit(&self, term: u64, position: Option<usize>) {
        let batch = position.map(|position| self.log.lock()[position].0.clone());
        self.proposer.on_committed(&[CommittedEntry {
            applied: AppliedRecord {
                index: RaftIndex(1),
                bytes: Bytes::new(),
            },
            epoch: Some(epoch(term)),
            is_membership: false,
            batch,
            size_bytes: 0,
        }]);
    }

    /// Returns the partitions in each submitted batch.
    fn batches(&self) -> Vec<Vec<u16>> {
        let partitions = |(batch, _): &Submitted| batch.proposals.iter().map(|(id, _)| id.0).collect();
        self.log.lock().iter().map(partitions).collect()
    }
}

#[test]
fn proposals_wait_only_for_the_batch_in_flight() {
    let fixture = Fixture::start();
    for (partition, bytes) in [(1, 1), (2, 1), (3, 1), (2, 0)] {
        fixture.propose(1, partition, bytes);
    }
    fixture.commit(1, None);
    assert_eq!(fixture.batches(), [[1]]);
    fixture.commit(1, Some(0));
    fixture.commit(1, Some(1));
    fixture.propose(1, 4, 1);
    assert_eq!(fixture.batches(), [vec![1], vec![3, 2], vec![4]]);
}

#[test]
fn batches_are_limited_by_size_and_keep_their_order() {
    let fixture = Fixture::start();
    for (partition, bytes) in (1..).zip([1, BATCH_BYTES_MAX - 1, 1, 2 * BATCH_BYTES_MAX, 1]) {
        fixture.propose(1, partition, bytes);
    }
    (0..4).for_each(|position| fixture.commit(1, Some(position)));
    assert_eq!(fixture.batches(), [vec![1], vec![2, 3], vec![4], vec![5]]);
}

#[test]
fn new_epoch_proceeds_and_unsubmitted_proposal_can_be_withdrawn() {
    let fixture = Fixture::start();
    for (term, partition) in [(1, 1), (1, 2), (2, 3)] {
        fixture.propose(term, partition, 1);
    }
    fixture.commit(2, Some(1));
    assert_eq!(fixture.batches(), [[1], [3]]);
    let withdrawn = [1, 2, 3].map(|id| fixture.proposer.withdraw(PartitionId(id)).is_some());
    assert_eq!(withdrawn, [false, true, false]);
}

#[test]
fn discarded_batch_does_not_block_its_epoch() {
    let fixture = Fixture::start();
    fixture.propose(1, 1, 1);
    fixture.propose(1, 2, 1);
    fixture.log.lock().clear();
    fixture.propose(1, 1, 0);
    assert_eq!(fixture.batches(), [[2, 1]]);
}

#[test]
fn proposal_to_stopped_group_can_be_withdrawn() {
    let fixture = Fixture::default();
    fixture.proposer.connect(Box::new(|_| None));
    fixture.propose(1, 1, 1);
    assert!(fixture.proposer.withdraw(PartitionId(1)).is_some());
}

#[tokio::test(start_paused = true)]
async fn busy_group_delays_a_batch_until_it_is_large_or_due() {
    for (added, bytes, is_delayed) in [(7..9, 1, true), (7..10, 1, false), (7..8, DELAY_BYTES_MAX, false)] {
        let fixture = Fixture::start();
        (1..7).for_each(|partition| fixture.propose(1, partition, 1));
        tokio::time::sleep(DELAY_MAX).await;
        assert!(!fixture.proposer.is_busy());
        fixture.commit(1, Some(0));
        let expected: Vec<u16> = (2..added.end).collect();
        added.for_each(|partition| fixture.propose(1, partition, bytes));
        assert_eq!(fixture.batches().len() == 1, is_delayed);
        tokio::time::sleep(DELAY_MAX + Duration::from_millis(1)).await;
        assert_eq!(fixture.batches(), [vec![1], expected]);
        assert!(fixture.proposer.is_busy());
        tokio::time::sleep(BUSY_PERIOD).await;
        assert!(!fixture.proposer.is_busy());
    }
}
