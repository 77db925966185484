//! Tests the inbox: ordering, dependencies, gap detection and capacity sharing.

use super::inbox::{Dequeued, Inbox, MissingRange, OfferOutcome};
use crate::model::causality::VersionVector;
use crate::model::ids::{Key, PartitionId, RegionId, Seq, SubKey};
use crate::model::limits;
use crate::model::records::change::{Change, Commit, Delta, EncodedCommit};
use crate::model::records::{RecordId, RecordType};
use crate::model::samples::{replica, vector};
use crate::model::time::{Hlc, Tick};

fn commit(origin: &str, first_seq: Seq, changes: usize, deps: &[(&str, Seq)]) -> EncodedCommit {
    let record = RecordId::new("ns".parse().unwrap(), RecordType::Set, Key::new("k").unwrap());
    let change = Change {
        record,
        delta: Delta::MemberAdd {
            member: SubKey::new("m").unwrap(),
        },
    };
    Commit {
        origin: replica(origin),
        first_seq,
        hlc: Hlc(first_seq),
        deps: vector(deps),
        changes: vec![change; changes],
        notifications: Vec::new(),
    }
    .into()
}

fn region(name: &str) -> RegionId {
    name.parse().unwrap()
}

const NOW: Tick = Tick::from_millis(1000);

fn drain(inbox: &mut Inbox, mut vector: VersionVector) -> Vec<(String, Seq)> {
    let mut order = Vec::new();
    while let Some(Dequeued::Next(EncodedCommit { commit, .. }, _)) = inbox.take_next(&vector) {
        vector.advance(commit.origin, commit.last_seq());
        order.push((commit.origin.region.to_string(), commit.first_seq));
    }
    order
}

#[test]
fn release_blocks_only_its_origin_until_its_frontier_is_applied() {
    let mut release = commit("a", 1, 1, &[]);
    release
        .trailer
        .frontier
        .insert_vector(PartitionId(1), &vector(&[("c", 7)]));
    let mut inbox = Inbox::default();
    for commit in [release, commit("a", 2, 1, &[]), commit("b", 1, 1, &[])] {
        inbox.offer(&vector(&[]), commit, region("a"), NOW).unwrap();
    }
    assert_eq!(drain(&mut inbox, vector(&[])), [("b".to_owned(), 1)]);
    let first = inbox.blocked().next().unwrap().first;
    assert_eq!(inbox.blocked_through(first.replica), Some(2));
    inbox.unblock(first);
    assert_eq!(inbox.blocked_through(first.replica), None);
    assert_eq!(drain(&mut inbox, vector(&[("b", 1)])).len(), 2);
}

#[test]
fn commits_are_dequeued_in_causal_order() {
    let mut inbox = Inbox::default();
    let applied = vector(&[]);
    for commit in [
        commit("b", 1, 1, &[("a", 3)]),
        commit("a", 3, 1, &[]),
        commit("a", 1, 2, &[]),
    ] {
        assert_eq!(
            inbox.offer(&applied, commit, region("b"), NOW),
            Ok(OfferOutcome::Held)
        );
    }
    let order = drain(&mut inbox, applied);
    assert_eq!(order, [("a".into(), 1), ("a".into(), 3), ("b".into(), 1)]);
    assert!(inbox.is_empty());
    assert_eq!(inbox.size_bytes(), 0);
}

#[test]
fn applied_commit_is_duplicate_and_overlap_is_rejected() {
    let mut inbox = Inbox::default();
    let applied = vector(&[("a", 2)]);
    assert_eq!(
        inbox.offer(&applied, commit("a", 1, 2, &[]), region("a"), NOW),
        Ok(OfferOutcome::Duplicate)
    );
    assert!(
        inbox
            .offer(&applied, commit("a", 2, 2, &[]), region("a"), NOW)
            .is_err()
    );
}

#[test]
fn missing_dependencies_block_commit_and_are_reported() {
    let mut inbox = Inbox::default();
    let applied = vector(&[("a", 1)]);
    inbox
        .offer(&applied, commit("b", 1, 1, &[("a", 3)]), region("b"), NOW)
        .unwrap();
    assert!(inbox.take_next(&applied).is_none());
    assert!(
        inbox.missing(&applied, Tick::from_millis(1099), 100).is_empty(),
        "too early to request a fetch"
    );
    let missing = inbox.missing(&applied, Tick::from_millis(1100), 100);
    let expected = MissingRange {
        replica: replica("a"),
        first_seq: 2,
        last_seq: 3,
        holder: region("b"),
    };
    assert_eq!(missing, [expected]);
}

#[test]
fn missing_range_ends_at_first_buffered_commit() {
    let mut inbox = Inbox::default();
    let applied = vector(&[]);
    inbox
        .offer(&applied, commit("a", 5, 1, &[]), region("a"), NOW)
        .unwrap();
    inbox
        .offer(&applied, commit("a", 6, 1, &[]), region("a"), NOW)
        .unwrap();
    let missing = inbox.missing(&applied, Tick::from_millis(5000), 100);
    let expected = MissingRange {
        replica: replica("a"),
        first_seq: 1,
        last_seq: 4,
        holder: region("a"),
    };
    assert_eq!(missing, [expected]);
}

#[test]
fn full_inbox_accepts_next_commit() {
    let mut inbox = Inbox::default();
    let applied = vector(&[]);
    // Commits after a gap can use only half of the capacity.
    for seq in 0..limits::HELD_COMMITS_MAX as u64 / 2 {
        inbox
            .offer(&applied, commit("a", seq + 2, 1, &[]), region("a"), NOW)
            .unwrap();
    }
    let excess = commit("a", 1_000_000, 1, &[]);
    assert_eq!(
        inbox.offer(&applied, excess, region("a"), NOW),
        Ok(OfferOutcome::Full)
    );
    assert_eq!(
        inbox.offer(&applied, commit("a", 1, 1, &[]), region("a"), NOW),
        Ok(OfferOutcome::Held)
    );
    assert_eq!(drain(&mut inbox, applied).len(), limits::HELD_COMMITS_MAX / 2 + 1);
}

#[test]
fn inbox_buffers_full_send_window() {
    let mut inbox = Inbox::for_peers(4);
    for seq in 1..=limits::UNACKED_COMMITS_MAX as u64 {
        let offered = inbox.offer(&vector(&[]), commit("a", seq, 1, &[]), region("a"), NOW);
        assert_eq!(offered, Ok(OfferOutcome::Held), "{seq}");
    }
}

#[test]
fn full_share_leaves_capacity_for_dependencies() {
    let mut inbox = Inbox::for_peers(2);
    let applied = vector(&[]);
    let share = limits::HELD_COMMITS_MAX as u64 / 2;
    // The commits of two regions alternately depend on each other, and all commits from `a` arrive
    // first.
    for seq in 1..=share {
        let commit = commit("a", seq, 1, &[("b", seq)]);
        assert_eq!(
            inbox.offer(&applied, commit, region("a"), NOW),
            Ok(OfferOutcome::Held)
        );
    }
    let excess = commit("a", share + 1, 1, &[("b", share + 1)]);
    assert_eq!(
        inbox.offer(&applied, excess, region("a"), NOW),
        Ok(OfferOutcome::Full)
    );
    for seq in 1..=share {
        let commit = commit("b", seq, 1, &[("a", seq - 1)]);
        assert_eq!(
            inbox.offer(&applied, commit, region("b"), NOW),
            Ok(OfferOutcome::Held)
        );
    }
    assert_eq!(drain(&mut inbox, applied).len(), limits::HELD_COMMITS_MAX);
}

#[test]
fn commits_after_gap_leave_capacity_for_retransmission() {
    let mut inbox = Inbox::for_peers(2);
    let applied = vector(&[]);
    let share = limits::HELD_COMMITS_MAX as u64 / 2;
    let blocked = |seq| commit("a", seq, 1, &[("b", 1)]);
    // These commits were in flight when the second commit was rejected.
    assert_eq!(
        inbox.offer(&applied, blocked(1), region("a"), NOW),
        Ok(OfferOutcome::Held)
    );
    let accepted = (3..)
        .take_while(|seq| inbox.offer(&applied, blocked(*seq), region("a"), NOW) == Ok(OfferOutcome::Held))
        .count() as u64;
    assert_eq!(accepted, share / 2 - 1);
    // The sender retransmits starting at the gap.
    assert_eq!(
        inbox.offer(&applied, blocked(2), region("a"), NOW),
        Ok(OfferOutcome::Held)
    );
    let next = accepted + 3;
    for seq in next..next + share / 2 - 1 {
        assert_eq!(
            inbox.offer(&applied, blocked(seq), region("a"), NOW),
            Ok(OfferOutcome::Held),
            "{seq}"
        );
    }
    assert_eq!(
        inbox.offer(&applied, blocked(share + 1), region("a"), NOW),
        Ok(OfferOutcome::Full)
    );
}

#[test]
fn buffered_commit_is_rejected_once_it_overlaps() {
    let mut inbox = Inbox::default();
    inbox
        .offer(&vector(&[]), commit("a", 3, 2, &[]), region("a"), NOW)
        .unwrap();
    let Some(Dequeued::Rejected(rejection, source)) = inbox.take_next(&vector(&[("a", 3)])) else {
        panic!("the overlapping commit must be rejected")
    };
    assert_eq!(
        (
            source,
            rejection.to_string().contains("sequence number was reused")
        ),
        (region("a"), true)
    );
    assert!(inbox.is_empty());
}

#[test]
fn a_blocked_origin_does_not_block_another() {
    let mut inbox = Inbox::default();
    let applied = vector(&[]);
    inbox
        .offer(&applied, commit("a", 7, 1, &[]), region("a"), NOW)
        .unwrap();
    inbox
        .offer(&applied, commit("c", 1, 1, &[]), region("c"), NOW)
        .unwrap();
    assert_eq!(drain(&mut inbox, applied), [("c".into(), 1)]);
    assert_eq!(inbox.len(), 1);
}
