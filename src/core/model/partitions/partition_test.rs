//! Tests how a partition classifies, applies and rejects commits.

use super::*;
use crate::model::ids::{Incarnation, Key, SubKey};
use crate::model::records::RecordType;
use crate::model::records::change::Delta;
use crate::model::samples::{replica, vector};

fn commit(origin: &str, first_seq: Seq, changes: usize, deps: &[(&str, Seq)]) -> Commit {
    let record = RecordId::new("shop".parse().unwrap(), RecordType::Set, Key::new("a").unwrap());
    let delta = Delta::MemberAdd {
        member: SubKey::new("m").unwrap(),
    };
    Commit {
        origin: replica(origin),
        first_seq,
        hlc: Hlc(first_seq.saturating_mul(100)),
        deps: vector(deps),
        changes: vec![Change { record, delta }; changes],
        notifications: Vec::new(),
    }
}

/// Partition of the record that [`commit`] changes. Pinned by the golden placement test.
const HOME: PartitionId = PartitionId(33);

fn state(entries: &[(&str, Seq)]) -> PartitionState {
    let mut state = PartitionState::new(HOME);
    state.vector = vector(entries);
    state
}

#[test]
fn delivery_classifies_commits() {
    let state = state(&[("a", 3), ("b", 1)]);
    for (commit, expected) in [
        (commit("a", 1, 1, &[]), CommitOrder::Duplicate),
        (commit("a", 3, 1, &[]), CommitOrder::Duplicate),
        (commit("a", 1, 3, &[("c", 9)]), CommitOrder::Duplicate),
        (commit("a", 3, 2, &[]), CommitOrder::Overlapping),
        (commit("a", 1, 9, &[]), CommitOrder::Overlapping),
        (commit("a", 4, 2, &[]), CommitOrder::Next),
        (commit("a", 4, 2, &[("b", 1)]), CommitOrder::Next),
        (commit("a", 4, 2, &[("b", 2)]), CommitOrder::Early),
        (commit("a", 5, 1, &[]), CommitOrder::Early),
        (commit("c", 1, 1, &[("a", 3), ("b", 1)]), CommitOrder::Next),
        (commit("c", 1, 1, &[("c", 0)]), CommitOrder::Next),
        (commit("c", 2, 1, &[]), CommitOrder::Early),
        (commit("c", u64::MAX - 1, 1, &[]), CommitOrder::Early),
    ] {
        assert_eq!(delivery(&state.vector, &commit), expected, "{commit:?}");
    }
}

#[test]
fn applied_commit_advances_state() {
    let mut state = state(&[("a", 3)]);
    let remote = commit("b", 1, 2, &[("a", 3)]);
    assert_eq!(state.advance(&remote, 70), Ok(LogIndex(1)));
    assert_eq!(state.vector, vector(&[("a", 3), ("b", 2)]));
    assert_eq!(
        state.last_hlc,
        Hlc(101),
        "must be the timestamp of the last change, not the first"
    );
    assert_eq!((state.log_entries(), state.log_bytes), (1, 70));

    let older = Commit {
        hlc: Hlc(5),
        ..commit("a", 4, 1, &[])
    };
    assert_eq!(state.advance(&older, 30), Ok(LogIndex(2)));
    assert_eq!(state.last_hlc, Hlc(101), "the timestamp never decreases");
    assert_eq!((state.log_entries(), state.log_bytes), (2, 100));
}

#[test]
fn rejected_commit_changes_nothing() {
    let first = |region, seq| Dot {
        replica: replica(region),
        seq,
    };
    let overlap = |first, last_seq| CommitRejection::Overlap {
        first,
        last_seq,
        applied: 3,
    };
    let gap = CommitRejection::Gap {
        first: first("a", 5),
        applied: 3,
    };
    let early = CommitRejection::MissingDependencies { first: first("b", 1) };
    for (commit, rejection) in [
        (commit("a", 5, 1, &[]), gap),
        (commit("a", 3, 2, &[]), overlap(first("a", 3), 4)),
        (commit("a", 2, 2, &[]), overlap(first("a", 2), 3)),
        (commit("b", 1, 1, &[("a", 4)]), early.clone()),
        (commit("b", 1, 1, &[("c", 1)]), early),
    ] {
        let mut state = state(&[("a", 3)]);
        let before = state.clone();
        assert_eq!(state.advance(&commit, 10), Err(rejection));
        assert_eq!(state, before);
    }
}

#[test]
fn lost_local_commits_are_rejected_under_same_replica_id() {
    let count = PartitionCount::new(64).unwrap();
    let state = state(&[("a", 3)]);
    let check = |local: ReplicaId, commit: &Commit| state.check_remote(local, count, commit);
    let second = ReplicaId {
        incarnation: Incarnation(2),
        ..replica("a")
    };
    assert_eq!(
        check(replica("a"), &commit("a", 3, 1, &[])),
        Ok(()),
        "echo of an applied local commit"
    );
    assert_eq!(
        check(replica("b"), &commit("a", 4, 1, &[])),
        Ok(()),
        "commit from another region"
    );
    assert_eq!(
        check(second, &commit("a", 4, 1, &[])),
        Ok(()),
        "commit from an earlier incarnation"
    );
    let lost = commit("a", 4, 1, &[]);
    let rejection = CommitRejection::LocalReplica {
        first: lost.change_meta(0).dot,
        applied: 3,
    };
    assert_eq!(check(replica("a"), &lost), Err(rejection));
    let from_second = Commit {
        origin: second,
        ..commit("a", 1, 1, &[])
    };
    assert_eq!(
        check(replica("a"), &from_second),
        Ok(()),
        "commit from a later incarnation, lost in a rollback that also set the clock back"
    );
}

#[test]
fn commit_for_other_partition_is_rejected() {
    let count = PartitionCount::new(64).unwrap();
    let mut sent = commit("b", 1, 2, &[]);
    assert_eq!(state(&[]).check_remote(replica("a"), count, &sent), Ok(()));
    sent.changes[1].record.key = Key::new("b").unwrap();
    let rejection = state(&[]).check_remote(replica("a"), count, &sent).unwrap_err();
    assert!(
        matches!(
            &rejection,
            CommitRejection::Misplaced {
                partition: HOME,
                home: PartitionId(4),
                ..
            }
        ),
        "{rejection}"
    );
}
