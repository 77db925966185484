//! Tests that the reported outcome of a proposal matches the final log across leader changes.

use proptest::prelude::*;

use super::*;
use crate::model::consensus::member::MemberId;
use crate::model::ids::Incarnation;

fn epoch(term: u64) -> LeaderEpoch {
    let leader = MemberId {
        node: "n".parse().unwrap(),
        incarnation: Incarnation::FIRST,
    };
    LeaderEpoch { term, leader }
}

fn proposed(term: u64) -> OpenProposal<ProposalId> {
    let mut open = OpenProposal::default();
    open.on_proposed(ID, epoch(term), ID);
    open
}

const ID: ProposalId = ProposalId(1);

#[test]
fn applying_entry_resolves_proposal() {
    let mut open = proposed(5);
    assert_eq!(open.on_applied(epoch(4), None), None);
    assert_eq!(open.on_applied(epoch(5), None), None);
    assert_eq!(
        open.on_applied(epoch(5), Some(ID)),
        Some((ID, ProposalResolution::Applied))
    );
    assert_eq!((open.is_open(), open.on_applied(epoch(6), None)), (false, None));
}

#[test]
fn later_epoch_resolves_proposal_as_never_applied() {
    let mut open = proposed(5);
    assert_eq!(
        open.on_applied(epoch(5), None),
        None,
        "the proposal can still be applied"
    );
    assert_eq!(
        open.on_applied(epoch(6), None),
        Some((ID, ProposalResolution::NeverApplied))
    );
}

#[test]
fn entry_logged_in_different_epoch_has_no_effect() {
    assert!(takes_effect(epoch(5), epoch(5)));
    assert!(!takes_effect(epoch(5), epoch(7)) && !takes_effect(epoch(7), epoch(5)));
}

#[test]
#[should_panic(expected = "one proposal is in flight")]
fn second_in_flight_proposal_panics() {
    proposed(5).on_proposed(ProposalId(2), epoch(5), ID);
}

/// Outcome of a leader's proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// Never appended to the log.
    Lost,
    /// Appended and committed.
    Committed,
    /// Appended, but missing from the next leader's log.
    Overwritten,
    /// Appended only after the proposer has lost and regained leadership.
    Late,
}

/// A deliberate violation of one protocol rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedBug {
    None,
    /// Any other entry resolves a proposal, even an entry from the same epoch.
    SameEpochResolves,
    /// An entry takes effect regardless of the epoch in which it was proposed.
    StaleEntriesCount,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    logged_in: LeaderEpoch,
    proposed_in: LeaderEpoch,
    id: Option<ProposalId>,
}

/// Builds the final log. Each epoch has a barrier, optionally an unrelated entry, and one proposal.
fn log(fates: &[(Fate, bool)]) -> Vec<Entry> {
    let entry = |logged: u64, proposed_term: u64, id| Entry {
        logged_in: epoch(logged),
        proposed_in: epoch(proposed_term),
        id,
    };
    let mut log: Vec<Entry> = Vec::new();
    let mut late = None;
    for (term, (fate, has_others)) in (1_u64..).zip(fates) {
        log.push(entry(term, term, None));
        if let Some((proposed_term, id)) = late.take() {
            log.push(entry(term, proposed_term, Some(id)));
        }
        if *has_others {
            log.push(entry(term, term, None));
        }
        let id = ProposalId(term);
        match fate {
            Fate::Committed => log.push(entry(term, term, Some(id))),
            Fate::Late => late = Some((term, id)),
            Fate::Lost | Fate::Overwritten => {}
        }
    }
    let end = u64::try_from(fates.len()).unwrap() + 1;
    log.push(entry(end, end, None));
    log
}

/// Counts the proposals whose reported resolution differs from their effect in the log.
fn differences(fates: &[(Fate, bool)], bug: InjectedBug) -> usize {
    let log = log(fates);
    let has_effect = |entry: &Entry| {
        bug == InjectedBug::StaleEntriesCount || takes_effect(entry.proposed_in, entry.logged_in)
    };
    let mut differences = 0;
    for term in 1..=u64::try_from(fates.len()).unwrap() {
        let id = ProposalId(term);
        let mut open = OpenProposal::default();
        // The leader proposes right after applying its barrier.
        open.on_proposed(id, epoch(term), id);
        let barrier = log
            .iter()
            .position(|entry| entry.logged_in == epoch(term))
            .unwrap();
        let mut reported = None;
        for entry in &log[barrier + 1..] {
            let counted = match bug {
                InjectedBug::SameEpochResolves => epoch(entry.logged_in.term + 1),
                InjectedBug::None | InjectedBug::StaleEntriesCount => entry.logged_in,
            };
            let applied_id = entry.id.filter(|_| has_effect(entry));
            reported = reported.or(open.on_applied(counted, applied_id));
        }
        let is_applied = log.iter().any(|entry| entry.id == Some(id) && has_effect(entry));
        let expected = if is_applied {
            ProposalResolution::Applied
        } else {
            ProposalResolution::NeverApplied
        };
        differences += usize::from(reported != Some((id, expected)));
    }
    differences
}

fn fates() -> impl Strategy<Value = Vec<(Fate, bool)>> {
    let fate = prop::sample::select(vec![Fate::Lost, Fate::Committed, Fate::Overwritten, Fate::Late]);
    prop::collection::vec((fate, any::<bool>()), 1..20)
}

proptest! {
    #[test]
    fn resolutions_match_log(fates in fates()) {
        prop_assert_eq!(differences(&fates, InjectedBug::None), 0);
    }
}

#[test]
fn injected_bugs_are_detected() {
    let all = [
        Fate::Committed,
        Fate::Late,
        Fate::Lost,
        Fate::Committed,
        Fate::Overwritten,
    ]
    .map(|fate| (fate, true));
    assert_eq!(differences(&all, InjectedBug::None), 0);
    assert!(differences(&all, InjectedBug::SameEpochResolves) > 0);
    assert!(differences(&all, InjectedBug::StaleEntriesCount) > 0);
}

#[test]
fn close_returns_unresolved_proposal_once() {
    let mut open = proposed(3);
    // The proposal can still be applied within its own epoch.
    assert_eq!(open.on_applied(epoch(3), None), None);
    assert_eq!(open.close(), Some(ID));
    assert_eq!((open.close(), open.is_open()), (None, false));
}
