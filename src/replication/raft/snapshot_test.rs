//! Tests for a member that receives a group snapshot, or restarts after an interrupted transfer.

use atoll_core::format::group::{GroupRequest, GroupResponse, GroupSnapshot, PartitionPosition};
use atoll_core::format::keys::raft;
use atoll_core::format::raft::{StoredApplied, StoredMembers, StoredVote, encode_applied};
use atoll_core::model::causality::VersionVector;
use atoll_core::model::consensus::NodeRole;
use atoll_runtime::env::store::{Durability, Family, WriteSet};
use atoll_storage::MemoryStore;
use openraft::storage::RaftLogStorageExt as _;

use super::dropped_test::start;
use super::log_test_kit::{GROUP, Machine, entries, id, log_bounds, node};
use super::types::{LogId, OpenraftVote};
use super::{Group, GroupRpcError};
use crate::raft::stored::IntoStored;

/// A term in a later incarnation than the terms of the other entries.
const RESTORED_TERM: u64 = 7_000_000;

fn applied(last: LogId) -> StoredApplied {
    StoredApplied {
        last: Some(last.into_stored()),
        members_from: Some(id(1, 1).into_stored()),
        members: StoredMembers {
            voters: vec![[node("n1"), node("n4")].into()],
            nodes: ["n1", "n4"].map(|name| (node(name), NodeRole::Active)).into(),
        },
    }
}

fn store_position(machine: &Machine, key: &[u8], last: LogId) {
    let mut set = WriteSet::new();
    set.put(Family::Raft, key, &encode_applied(&applied(last)));
    machine.store.write(&[set], Durability::Synced).unwrap();
}

fn leader(term: u64) -> StoredVote {
    OpenraftVote::new_committed(term, node("n1")).into_stored()
}

/// Returns a snapshot at index 55. The first partition is idle, and the second is further ahead.
fn snapshot(term: u64) -> GroupSnapshot {
    let positions = GROUP
        .partitions()
        .zip([40, 70])
        .map(|(partition, index)| PartitionPosition {
            partition,
            last: Some(id(term, index).into_stored()),
            vector: VersionVector::new(),
        });
    GroupSnapshot {
        checkpoint: applied(id(term, 55)),
        partitions: positions.collect(),
    }
}

async fn begin(member: &Group, term: u64) -> Result<GroupResponse, GroupRpcError> {
    let group = GROUP;
    let vote = leader(term);
    let snapshot = snapshot(term);
    member
        .handle_request(GroupRequest::BeginSnapshot {
            group,
            vote,
            snapshot,
        })
        .await
}

async fn finish(member: &Group, term: u64) -> Result<GroupResponse, GroupRpcError> {
    let group = GROUP;
    let vote = leader(term);
    let snapshot = snapshot(term);
    member
        .handle_request(GroupRequest::FinishSnapshot {
            group,
            vote,
            snapshot,
        })
        .await
}

#[tokio::test]
async fn transfer_resumes_after_a_crash_with_the_missing_partitions() {
    let mut machine = Machine::in_memory(&MemoryStore::new());
    for (partition, index, needed) in [
        (GROUP.first, 39, vec![GROUP.first, GROUP.last]),
        (GROUP.last, 54, vec![GROUP.first, GROUP.last]),
        (GROUP.last, 55, vec![GROUP.first]),
    ] {
        store_position(&machine, &raft::applied(partition), id(3, index));
        let group = start(&machine).await;
        let needed = GroupResponse::PartitionsNeeded(needed.into_iter().collect());
        assert_eq!(begin(&group, 3).await, Ok(needed));
        let error = finish(&group, 3).await.unwrap_err();
        assert!(error.0.contains("partition 3 is not installed"), "{error}");
        assert!(group.campaign().await.is_err());
        assert_eq!(
            begin(&group, 2).await,
            Ok(GroupResponse::SnapshotFinished(leader(3)))
        );
        assert!(group.stop().await);
        machine = machine.crash();
    }
}

#[tokio::test]
async fn divergence_is_detected_in_a_partition_ahead_of_the_log() {
    let machine = Machine::in_memory(&MemoryStore::new());
    store_position(&machine, &raft::applied(GROUP.last), id(3, 45));
    let group = start(&machine).await;
    let previous = Some(id(RESTORED_TERM, 45).into_stored());
    let appended = group
        .append(leader(RESTORED_TERM), previous, Vec::new(), None)
        .await;
    for response in [appended, begin(&group, RESTORED_TERM).await] {
        assert!(response.unwrap_err().0.contains("diverged"));
    }
    assert!(group.stop().await);
}

/// Regression test for seed 1967 of the three-node simulation.
#[tokio::test]
async fn resent_snapshot_is_accepted_if_openraft_missed_the_install() {
    let machine = Machine::in_memory(&MemoryStore::new());
    let group = start(&machine).await;
    store_position(&machine, &raft::applied(GROUP.first), id(3, 40));
    store_position(&machine, &raft::applied(GROUP.last), id(3, 70));
    store_position(&machine, &raft::checkpoint(GROUP), id(3, 55));
    group.raft.trigger().snapshot().await.unwrap();
    tokio::time::pause();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    assert_eq!(
        finish(&group, 3).await,
        Ok(GroupResponse::SnapshotFinished(leader(3)))
    );
    let committed = group.raft.with_raft_state(|state| state.committed).await;
    assert_eq!(committed.unwrap(), Some(id(3, 55)));
    assert!(group.stop().await);
}

#[tokio::test]
async fn log_without_the_checkpoint_is_discarded_at_startup() {
    let checkpoint = Some(id(3, 55));
    for (stored, expected) in [
        (entries(3, 0..60), (None, Some(id(3, 59)))),
        (entries(3, 0..50), (checkpoint, checkpoint)),
        (entries(2, 0..60), (checkpoint, checkpoint)),
    ] {
        let mut log = Machine::in_memory(&MemoryStore::new()).log(GROUP);
        log.blocking_append(stored).await.unwrap();
        log.resume_from(checkpoint).await.unwrap();
        assert_eq!(log_bounds(&mut log).await, expected);
    }
}
