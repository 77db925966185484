//! Tests how a follower batches committed Raft entries and publishes the resulting state.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::{Context, Wake, Waker};

use atoll_cluster::state::PartitionView;
use atoll_core::format::group::{PartitionProposal, ProposalBatch, encode_entry};
use atoll_core::format::raft::{StoredApplied, StoredEntry, StoredLogId, StoredPayload};
use atoll_core::model::consensus::LeaderEpoch;
use atoll_core::model::partitions::ResyncStep;
use atoll_core::model::records::change::{Change, Commit, ConflictPolicy, Content, Delta, Replaces};
use atoll_core::model::samples::member;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::Clock as _;
use atoll_runtime::env::store::StoreError;

use super::*;
use crate::partition::apply_queue::ApplyQueue;
use crate::partition::engine::tests::{test_engine, test_record, test_services};
use crate::partition::replication::Replication;
use crate::test_kit::{P, commit, dot};

/// Builds a committed entry proposed by another node at wall time `index` seconds.
fn committed_entry(index: u64, entry: Entry) -> CommittedEntry {
    let term = 1;
    let leader = member("us-2");
    let at = WallTime::from_micros(index * 1_000_000);
    let proposal = PartitionProposal {
        number: index,
        entry: Some(encode_entry(&Entry { at, ..entry }).into()),
    };
    let id = StoredLogId {
        term: Term(term),
        leader: leader.into(),
        index: RaftIndex(index),
    };
    let batch = ProposalBatch {
        epoch: LeaderEpoch { term, leader },
        boot_id: 1,
        proposals: vec![(P, proposal)],
    };
    let payload = StoredPayload::Proposal(batch.encode());
    CommittedEntry::decode(StoredEntry { id, payload }, &mut StoredApplied::default()).unwrap()
}

fn enqueue(engine: &mut PartitionEngine, entries: &[CommittedEntry]) {
    for entry in entries.iter().cloned().map(Arc::new) {
        engine.member().apply_queue.push(&entry, None).unwrap();
    }
}

/// Returns seven entries. The third causes a conflict, and the sixth contains no commit.
fn entries(services: &EngineServices) -> Vec<CommittedEntry> {
    let put = |(region, seq)| {
        let delta = Delta::Register {
            policy: ConflictPolicy::Lww,
            replaces: Replaces::Seen,
            content: Some(Content {
                content_type: "text/plain".to_owned(),
                payload: format!("{region} {seq}").into(),
                expires_at: None,
            }),
        };
        let record = test_record(services);
        let remote = Commit {
            changes: vec![Change { record, delta }],
            ..commit(dot(region, seq))
        };
        Entry {
            commits: vec![remote.into()],
            ..Entry::default()
        }
    };
    let dots = [("eu", 1), ("eu", 2), ("ap", 1), ("eu", 3), ("eu", 4), ("eu", 5)];
    let mut entries = Vec::from(dots.map(put));
    let discard = Entry {
        resync_step: Some(ResyncStep::Discard),
        ..Entry::default()
    };
    entries.insert(5, discard);
    (0..)
        .zip(entries)
        .map(|(index, entry)| committed_entry(index, entry))
        .collect()
}

fn follower(services: &Arc<EngineServices>) -> PartitionEngine {
    let mut engine = test_engine(services);
    engine.replication = Replication::for_member(
        member("us-1"),
        services.identity.boot_id,
        services.entropy.as_ref(),
        &ApplyQueue::new(P, services.partitions.queue(P)),
    );
    engine
}

/// Applies the entries in batches of `batch_size`, rejecting the first store write. Returns the
/// number of entries in each write and the final store contents.
async fn apply(batch_size: usize) -> (Vec<usize>, Vec<(Vec<u8>, Vec<u8>)>) {
    let services = test_services(&[]).await;
    let mut engine = follower(&services);
    let mut written = Vec::new();
    for entries in entries(&services).chunks(batch_size) {
        enqueue(&mut engine, entries);
        while let PartitionCommand::Write(writes, durability) = engine.next(services.clock.now()) {
            written.push(engine.in_flight.as_ref().unwrap().committed.len());
            if written.len() == 1 {
                engine.on_written(Err(StoreError::Overloaded {
                    waiting_sets: 1,
                    waiting_bytes: 1,
                }));
                engine.on_store_recovered();
            } else {
                engine.on_written(services.database.store.write(&[writes], durability));
            }
        }
        assert!(engine.member().apply_queue.is_empty());
    }
    let mut stored = Vec::new();
    for family in Family::ALL {
        let mut visit = |key: &[u8], value: &[u8]| {
            stored.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        services
            .database
            .store
            .scan(family, &[], &[u8::MAX], &mut visit)
            .unwrap();
    }
    (written, stored)
}

#[tokio::test]
async fn batched_apply_equals_sequential_apply() {
    let (unbatched, expected) = apply(1).await;
    let (batched, stored) = apply(7).await;
    assert_eq!((unbatched, batched), (vec![1; 8], vec![3, 3, 2, 1, 1]));
    assert_eq!(stored, expected);
}

#[tokio::test]
async fn replay_never_runs_on_a_senders_thread() {
    let services = test_services(&[]).await;
    let mut engine = follower(&services);
    enqueue(&mut engine, &entries(&services));
    engine.member().is_inline = true;
    assert!(matches!(
        engine.next(services.clock.now()),
        PartitionCommand::Yield
    ));
}

/// Reads the partition's view at the moment of the wakeup, as a waiter on another thread might.
struct ViewObserver {
    services: Arc<EngineServices>,
    view: OnceLock<PartitionView>,
}

impl Wake for ViewObserver {
    fn wake(self: Arc<Self>) {
        self.view.get_or_init(|| self.services.partitions.view(P));
    }
}

#[tokio::test]
async fn applied_index_is_published_atomically_with_the_state() {
    let services = test_services(&[]).await;
    let mut engine = follower(&services);
    enqueue(&mut engine, &entries(&services)[..2]);
    let PartitionCommand::Write(writes, durability) = engine.next(services.clock.now()) else {
        panic!("committed entries must be written");
    };
    let observer = Arc::new(ViewObserver {
        services: Arc::clone(&services),
        view: OnceLock::new(),
    });
    let waker = Waker::from(Arc::clone(&observer));
    let mut waiting = pin!(services.partitions.wait_until(P, |_| false));
    assert!(
        waiting
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
    );

    engine.on_written(services.database.store.write(&[writes], durability));
    let view = observer.view.get().unwrap();
    assert_eq!(view.raft_applied, RaftIndex(1));
    assert!(view.vector.covers(&dot("eu", 2)));
    assert_eq!(view.timestamps, engine.state.timestamps);
}
