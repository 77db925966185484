//! Tests applying several committed Raft entries in a single store write.

use std::ops::ControlFlow;

use super::*;
use crate::model::agreement::Epoch;
use crate::model::change::{Change, Commit, ConflictPolicy, Content, Delta, Replaces};
use crate::model::entry::RowsStep;
use crate::model::hlc::WallTime;
use crate::model::samples_test::member;
use crate::partition::engine::tests::record_of;
use crate::partition::replication::Replication;
use crate::ports::clock::Clock as _;
use crate::ports::store::StoreError;
use crate::replication::kit_test::{P, TestNode, commit, dot};
use crate::wire::group::{Proposal, encode_entry};
use crate::wire::raft::{StoredApplied, StoredEntry, StoredLogId, StoredPayload};

/// Builds a committed entry proposed by another node at wall time `index` seconds.
fn agreed(index: u64, entry: Entry) -> Agreed {
    let (term, leader) = (1, member("us-2"));
    let at = WallTime::from_micros(index * 1_000_000);
    let proposal = Proposal {
        epoch: Epoch { term, leader },
        boot_id: 1,
        number: index,
        entry: Some(encode_entry(&Entry { at, ..entry }).into()),
    };
    let id = StoredLogId {
        term: Term(term),
        leader: leader.into(),
        index: RaftIndex(index),
    };
    let payload = StoredPayload::Proposal(proposal.encode());
    Agreed {
        entry: StoredEntry { id, payload },
        applied: StoredApplied {
            last: Some(id),
            ..StoredApplied::default()
        },
    }
}

/// Returns seven entries. The third causes a conflict, and the sixth contains no commit.
fn entries(context: &NodeContext) -> Vec<Agreed> {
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
        let record = record_of(context);
        let made = Commit {
            changes: vec![Change { record, delta }],
            ..commit(dot(region, seq))
        };
        Entry {
            commits: vec![made.into()],
            ..Entry::default()
        }
    };
    let dots = [("eu", 1), ("eu", 2), ("ap", 1), ("eu", 3), ("eu", 4), ("eu", 5)];
    let mut entries = Vec::from(dots.map(put));
    let forget = Entry {
        rows: Some(RowsStep::Forget),
        ..Entry::default()
    };
    entries.insert(5, forget);
    (0..)
        .zip(entries)
        .map(|(index, entry)| agreed(index, entry))
        .collect()
}

/// Applies the entries in batches of `at_a_time`, rejecting the first store write. Returns the
/// number of entries in each write and the final store contents.
async fn apply(at_a_time: usize) -> (Vec<usize>, Vec<(Vec<u8>, Vec<u8>)>) {
    let context = TestNode::start(1, &[]).await.context;
    let mut engine = PartitionEngine::load(Arc::clone(&context), P).unwrap();
    engine.replication = Replication::of_member(member("us-1"), &context);
    let mut written = Vec::new();
    for entries in entries(&context).chunks(at_a_time) {
        let (done, mut applied) = oneshot::channel();
        engine.member().agree(entries.to_vec(), done);
        while let Command::Write(writes, durability) = engine.next(context.clock.now()) {
            written.push(engine.in_flight.as_ref().unwrap().agreed.len());
            if written.len() == 1 {
                engine.written(Err(StoreError::Overloaded {
                    waiting_sets: 1,
                    waiting_bytes: 1,
                }));
                engine.recovered();
            } else {
                engine.written(context.store.write(&[writes], durability));
            }
        }
        assert_eq!(applied.try_recv(), Ok(Ok(())));
    }
    let mut stored = Vec::new();
    for family in Family::ALL {
        let mut note = |key: &[u8], value: &[u8]| {
            stored.push((key.to_vec(), value.to_vec()));
            ControlFlow::Continue(())
        };
        context.store.scan(family, &[], &[u8::MAX], &mut note).unwrap();
    }
    (written, stored)
}

#[tokio::test]
async fn entries_that_are_applied_together_leave_the_store_as_one_after_the_other_does() {
    let ((singly, expected), (together, stored)) = (apply(1).await, apply(7).await);
    assert_eq!((singly, together), (vec![1; 8], vec![3, 3, 2, 1, 1]));
    assert_eq!(stored, expected);
}
