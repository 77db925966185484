//! Tests the staggered schedule on which voters start elections.

use super::*;
use crate::model::ids::Incarnation;

fn at(ms: u64) -> Tick {
    Tick::from_millis(ms)
}

fn members() -> [MemberId; 3] {
    [1, 2, 3].map(|number| MemberId {
        node: "n".parse().unwrap(),
        incarnation: Incarnation(number),
    })
}

/// Returns the times, in milliseconds, at which a voter campaigns if it polls every 50 ms and never
/// wins.
fn campaign_times(rank: usize, is_unreachable: impl Fn(MemberId) -> bool) -> Vec<u64> {
    let mut candidacy = Candidacy::default();
    let polls = (0..2200).step_by(50);
    polls
        .filter(|ms| candidacy.is_due(at(1000 + ms), members()[rank], &members(), &is_unreachable))
        .collect()
}

#[test]
fn campaigns_are_staggered() {
    assert_eq!(campaign_times(0, |_| false), [0, 900, 1800]);
    assert_eq!(campaign_times(1, |_| false), [300, 1500]);
    assert_eq!(campaign_times(2, |_| false), [600, 2100]);
}

#[test]
fn unreachable_voters_are_skipped() {
    let first = members()[0];
    assert_eq!(campaign_times(1, |voter| voter == first), [0, 900, 1800]);
    assert_eq!(campaign_times(2, |voter| voter == first), [300, 1500]);
}

#[test]
fn non_voter_never_campaigns() {
    let mut candidacy = Candidacy::default();
    assert!(!candidacy.is_due(at(0), members()[0], &members()[1..], |_| false));
}

#[test]
fn elected_leader_resets_timer() {
    let mut candidacy = Candidacy::default();
    let [_, second, _] = members();
    assert!(!candidacy.is_due(at(0), second, &members(), |_| false));
    candidacy.on_leader_elected();
    assert!(!candidacy.is_due(at(400), second, &members(), |_| false));
    assert!(candidacy.is_due(at(700), second, &members(), |_| false));
}

#[test]
fn granting_vote_delays_campaign() {
    let mut candidacy = Candidacy::default();
    let [_, second, _] = members();
    assert!(!candidacy.is_due(at(0), second, &members(), |_| false));
    candidacy.on_voted(at(290));
    assert!(!candidacy.is_due(at(300), second, &members(), |_| false));
    assert!(!candidacy.is_due(at(1480), second, &members(), |_| false));
    assert!(candidacy.is_due(at(1490), second, &members(), |_| false));
}

#[test]
fn campaigns_stay_staggered_after_simultaneous_votes() {
    let due = |rank: usize| {
        let mut candidacy = Candidacy::default();
        candidacy.on_voted(at(0));
        let mut polls = (0..5000).step_by(10);
        polls.find(|ms| candidacy.is_due(at(*ms), members()[rank], &members(), |_| false))
    };
    assert_eq!([0, 1, 2].map(due), [Some(900), Some(1200), Some(1500)]);
}

#[test]
fn campaigns_only_once_after_process_pause() {
    let mut candidacy = Candidacy::default();
    let [first, ..] = members();
    assert!(candidacy.is_due(at(0), first, &members(), |_| false));
    assert!(candidacy.is_due(at(60_000), first, &members(), |_| false));
    assert!(!candidacy.is_due(at(60_100), first, &members(), |_| false));
}

#[test]
fn candidate_with_stale_log_backs_off() {
    let mut candidacy = Candidacy::default();
    let [first, ..] = members();
    assert!(candidacy.is_due(at(0), first, &members(), |_| false));
    candidacy.on_rejected_for_stale_log();
    assert!(!candidacy.is_due(at(2690), first, &members(), |_| false));
    assert!(candidacy.is_due(at(2700), first, &members(), |_| false));
    candidacy.on_leader_elected();
    assert!(candidacy.is_due(at(3000), first, &members(), |_| false));
}

#[test]
fn slow_election_is_not_interrupted() {
    let mut candidacy = Candidacy::default();
    candidacy.set_latency(900);
    let polls = (0..10_000).step_by(100);
    let due = polls.filter(|ms| candidacy.is_due(at(*ms), members()[1], &members(), |_| false));
    assert_eq!(due.collect::<Vec<u64>>(), [1800, 9000]);
}
