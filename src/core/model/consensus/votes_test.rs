//! Tests how granted leases and earlier votes restrict a voter.

use super::*;
use crate::model::ids::PartitionId;
use crate::model::samples::member;

const G: GroupId = GroupId::single(PartitionId(1));
const OTHER: GroupId = GroupId::single(PartitionId(2));

fn at(ms: u64) -> Tick {
    Tick::from_millis(10_000 + ms)
}

fn epoch(term: u64, leader: &str) -> LeaderEpoch {
    LeaderEpoch {
        term,
        leader: member(leader),
    }
}

/// Returns a voter whose startup voting delay has elapsed.
fn voter() -> VoterLeases {
    VoterLeases::new(Tick::default())
}

fn heartbeat(votes: &mut VoterLeases, now: Tick, leader: &str, term: u64) -> Vec<GroupId> {
    votes.acknowledge(now, member(leader), &[(G, term)].into())
}

fn grant(votes: &mut VoterLeases, now: Tick, epoch: LeaderEpoch) -> bool {
    let is_allowed = votes.try_start_vote(now, G, epoch);
    if is_allowed {
        votes.finish_vote(G, true);
    }
    is_allowed
}

#[test]
fn lease_lasts_one_second_and_is_per_group() {
    let mut votes = voter();
    assert!(heartbeat(&mut votes, at(0), "a", 5).is_empty());
    assert!(!votes.try_start_vote(at(999), G, epoch(6, "b")));
    assert!(votes.try_start_vote(at(0), OTHER, epoch(6, "b")));
    assert!(votes.try_start_vote(at(1000), G, epoch(6, "b")));
}

#[test]
fn heartbeat_extends_lease() {
    let mut votes = voter();
    heartbeat(&mut votes, at(0), "a", 5);
    heartbeat(&mut votes, at(700), "a", 5);
    assert!(!votes.try_start_vote(at(1699), G, epoch(6, "b")));
    assert!(votes.try_start_vote(at(1700), G, epoch(6, "b")));
}

#[test]
fn lease_allows_voting_for_leaseholder() {
    let mut votes = voter();
    heartbeat(&mut votes, at(0), "a", 5);
    assert!(grant(&mut votes, at(1), epoch(6, "a")));
}

#[test]
fn unpersisted_vote_is_discarded_on_group_restart() {
    let mut votes = voter();
    heartbeat(&mut votes, at(0), "a", 5);
    assert!(votes.try_start_vote(at(1000), G, epoch(6, "b")));
    // The group fails just before the vote is persisted.
    votes.observe_epoch(G, epoch(6, "b"));
    assert_eq!(heartbeat(&mut votes, at(1001), "a", 5), [G]);
    votes.start_group(G, Some(epoch(5, "a")));
    assert!(heartbeat(&mut votes, at(1002), "a", 5).is_empty());
}

#[test]
fn lease_survives_group_restart() {
    let mut votes = voter();
    heartbeat(&mut votes, at(0), "b", 6);
    votes.start_group(G, Some(epoch(5, "a")));
    assert_eq!(heartbeat(&mut votes, at(1), "a", 5), [G]);
    assert!(!votes.try_start_vote(at(999), G, epoch(7, "c")));
}

#[test]
fn voting_is_blocked_for_one_second_after_startup() {
    let mut votes = VoterLeases::new(at(0));
    assert!(!votes.try_start_vote(at(999), G, epoch(6, "b")));
    assert!(votes.try_start_vote(at(1000), G, epoch(6, "b")));
}

#[test]
fn old_leader_gets_no_lease_after_later_vote() {
    let mut votes = voter();
    assert!(grant(&mut votes, at(0), epoch(6, "b")));
    let leads = [(G, 5), (OTHER, 5)].into();
    assert_eq!(votes.acknowledge(at(1), member("a"), &leads), [G]);
    assert!(heartbeat(&mut votes, at(2), "b", 6).is_empty());
}

#[test]
fn a_stored_vote_counts_after_a_restart() {
    let mut votes = VoterLeases::new(at(0));
    votes.observe_epoch(G, epoch(6, "b"));
    votes.observe_epoch(G, epoch(4, "c"));
    assert_eq!(heartbeat(&mut votes, at(1), "a", 5), [G]);
}

#[test]
fn leaders_in_same_term_are_distinguished() {
    let mut votes = voter();
    assert!(grant(&mut votes, at(0), epoch(6, "b")));
    assert_eq!(heartbeat(&mut votes, at(1), "a", 6), [G], "b's epoch sorts later");
    assert!(heartbeat(&mut votes, at(2), "c", 6).is_empty());
}

#[test]
fn pending_vote_counts_until_rejected() {
    let mut votes = voter();
    assert!(votes.try_start_vote(at(0), G, epoch(6, "b")));
    assert_eq!(heartbeat(&mut votes, at(1), "a", 5), [G]);
    assert!(
        !votes.try_start_vote(at(2), G, epoch(7, "c")),
        "only one vote can be pending"
    );
    votes.finish_vote(G, false);
    assert!(heartbeat(&mut votes, at(3), "a", 5).is_empty());
}

#[test]
fn votes_are_monotonic_and_idempotent() {
    let mut votes = voter();
    assert!(grant(&mut votes, at(0), epoch(6, "b")));
    assert!(!votes.try_start_vote(at(1), G, epoch(6, "a")));
    assert!(grant(&mut votes, at(2), epoch(6, "b")));
    assert!(grant(&mut votes, at(3), epoch(6, "c")));
}

#[test]
fn release_ends_lease_of_matching_epoch() {
    let mut votes = voter();
    assert!(heartbeat(&mut votes, at(0), "a", 5).is_empty());
    assert!(!votes.try_start_vote(at(1), G, epoch(6, "b")));
    // A release from another node or for another term has no effect.
    votes.release(G, epoch(5, "c"));
    votes.release(G, epoch(4, "a"));
    assert!(!votes.try_start_vote(at(2), G, epoch(6, "b")));
    votes.release(G, epoch(5, "a"));
    assert!(grant(&mut votes, at(3), epoch(6, "b")));
}

#[test]
fn stale_release_does_not_end_newer_lease() {
    let mut votes = voter();
    assert!(heartbeat(&mut votes, at(0), "a", 5).is_empty());
    assert!(heartbeat(&mut votes, at(1), "a", 7).is_empty());
    votes.release(G, epoch(5, "a"));
    assert!(!votes.try_start_vote(at(2), G, epoch(8, "b")));
}

#[test]
fn children_inherit_lease_and_epoch() {
    let parent = GroupId {
        first: G.first,
        last: PartitionId(2),
    };
    let mut votes = voter();
    votes.acknowledge(at(0), member("a"), &[(parent, 5)].into());
    votes.split(parent, &[G, OTHER]);
    for child in [G, OTHER] {
        votes.start_group(child, None);
        assert_eq!(
            votes.acknowledge(at(1), member("b"), &[(child, 4)].into()),
            [child]
        );
        assert!(!votes.try_start_vote(at(999), child, epoch(6, "b")));
        assert!(votes.try_start_vote(at(1000), child, epoch(6, "b")));
    }
}
