//! Tests which partition messages run inline in the sender and which run in the actor.

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::*;
use crate::context::NodeContext;
use crate::model::request::Operation;
use crate::partition::PartitionHandle;
use crate::partition::engine::tests::{pending_write, test_record};
use crate::partition::supervisor::Supervisor;
use crate::replication::kit_test::{P, TestNode, run_all_tasks};

/// Starts a partition actor on a node whose committer never writes.
async fn partition() -> (Arc<NodeContext>, PartitionHandle) {
    let context = TestNode::start(1, &[]).await.context;
    let supervisor = ractor::Actor::spawn(None, Supervisor, Arc::clone(&context));
    let (supervisor, _) = supervisor.await.unwrap();
    let handle = PartitionHandle::start(&context, P, supervisor.get_cell());
    let handle = handle.await.unwrap();
    (context, handle)
}

#[tokio::test]
async fn uncontended_write_bypasses_actor() {
    let (context, handle) = partition().await;
    let record = test_record(&context);
    let send = || {
        let (write, response) = pending_write(&context, &record, 1);
        assert!(handle.send(PartitionMessage::Write(write)));
        response
    };
    // The actor cannot run until this test awaits.
    let mut uncontended = send();
    assert!(context.partitions.read(P, |view| view.is_writing));
    handle.send(PartitionMessage::Written(Ok(())));
    assert!(uncontended.try_recv().unwrap().is_ok());

    let (mut first, mut second) = (send(), send());
    handle.send(PartitionMessage::Written(Ok(())));
    assert!(matches!(first.try_recv(), Err(TryRecvError::Empty)));
    run_all_tasks().await;
    assert!(first.try_recv().unwrap().is_ok());
    assert!(matches!(second.try_recv(), Err(TryRecvError::Empty)));
    handle.send(PartitionMessage::Written(Ok(())));
    assert!(second.try_recv().unwrap().is_ok());
}

#[tokio::test]
async fn committer_defers_large_entry_to_actor() {
    let (context, handle) = partition().await;
    let record = test_record(&context);
    for (changes, is_inline) in [(16, true), (17, false)] {
        let (mut write, mut response) = pending_write(&context, &record, changes);
        for put in &mut write.transaction.writes {
            if let Operation::PutRegister { content, .. } = &mut put.operation {
                content.payload = Bytes::new();
            }
        }
        assert!(handle.send(PartitionMessage::Write(write)));
        handle.send(PartitionMessage::Written(Ok(())));
        let has_response = response.try_recv().is_ok();
        assert_eq!(has_response, is_inline);
        run_all_tasks().await;
        assert!(has_response || response.try_recv().is_ok());
    }
}

#[tokio::test]
async fn actor_yields_while_draining_backlog() {
    let (_, handle) = partition().await;
    let drain = |_| {
        let (done, drained) = oneshot::channel();
        assert!(handle.send(PartitionMessage::Drain(done)));
        drained
    };
    let mut drained: Vec<_> = (0..1000).map(drain).collect();
    let other = tokio::spawn(async move {
        let done = drained.iter_mut().filter_map(|drained| drained.try_recv().ok());
        done.count()
    });
    let done = other.await.unwrap();
    assert!((1..1000).contains(&done), "{done}");
}
