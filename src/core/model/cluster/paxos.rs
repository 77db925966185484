//! Single-decree Paxos among regions (Lamport, "Paxos Made Simple", 2001; decision 0065).
//!
//! Each region is one acceptor. A *subject* has a sequence of numbered *instances*, and each
//! instance chooses one value. An acceptor stores only its latest instance and rejects earlier
//! ones, so its state does not grow.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Number of random low bits in a ballot.
const TIE_BREAK_BITS: u32 = 16;

/// A proposal number.
///
/// Two proposers may use the same ballot. An acceptor promises each ballot only once, so at most
/// one of them obtains a majority and proposes a value.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot(pub u64);

impl Ballot {
    /// Returns a higher ballot. `random` breaks ties between concurrent proposers.
    #[must_use]
    pub fn next(self, random: u64) -> Self {
        let tie_break = (1 << TIE_BREAK_BITS) - 1;
        Self((self.0 | tie_break).saturating_add(1) | (random & tie_break))
    }
}

/// A message from a proposer to an acceptor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub instance: u64,
    pub ballot: Ballot,
    /// `None` in the prepare phase, and the value to accept in the accept phase.
    pub value: Option<Bytes>,
}

/// An acceptor's response to a [`Proposal`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Vote {
    /// The proposal was granted. A promise includes the latest accepted value, if any.
    Granted(Option<(Ballot, Bytes)>),
    /// The acceptor has promised this ballot, which outranks the proposal.
    Outranked(Ballot),
    /// The acceptor has moved on to this later instance.
    Superseded(u64),
}

/// The durable state of one region for one subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Acceptor {
    instance: u64,
    promised: Ballot,
    accepted: Option<(Ballot, Bytes)>,
}

impl Acceptor {
    /// Returns the accepted value with its instance and ballot. The value may not have been chosen.
    #[must_use]
    pub fn into_accepted(self) -> Option<(u64, Ballot, Bytes)> {
        self.accepted
            .map(|(ballot, value)| (self.instance, ballot, value))
    }

    /// Votes on a proposal. The updated state must be durable before a granted vote is sent.
    ///
    /// `replicated` holds the states of other regions as far as they have been replicated here. A
    /// promise also reports their accepted values, which is always safe. A region that joined after
    /// a value was chosen therefore still reports that value. Their promises are honored too, because
    /// this region may have made the same promises before a rollback.
    pub fn vote(&mut self, proposal: &Proposal, replicated: &[Self]) -> Vote {
        let instance = proposal.instance;
        let ballot = proposal.ballot;
        if instance < self.instance {
            return Vote::Superseded(self.instance);
        }
        if instance > self.instance {
            *self = Self {
                instance,
                ..Self::default()
            };
        }
        if ballot < self.promised || (ballot == self.promised && proposal.value.is_none()) {
            return Vote::Outranked(self.promised);
        }
        let others = replicated.iter().filter(|state| state.instance == instance);
        let promised = others.map(|state| state.promised).max().unwrap_or_default();
        if ballot < promised {
            return Vote::Outranked(promised);
        }
        if let Some(value) = &proposal.value {
            self.promised = ballot;
            self.accepted = Some((ballot, value.clone()));
            return Vote::Granted(None);
        }
        let states = replicated.iter().chain([&*self]);
        let accepted = states
            .filter(|state| state.instance == instance)
            .filter_map(|state| state.accepted.as_ref());
        match accepted.max().cloned() {
            Some((later, _)) if later >= ballot => Vote::Outranked(later),
            latest => {
                self.promised = ballot;
                Vote::Granted(latest)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    fn proposal(instance: u64, ballot: u64, value: Option<&'static str>) -> Proposal {
        Proposal {
            instance,
            ballot: Ballot(ballot),
            value: value.map(Bytes::from),
        }
    }

    #[test]
    fn acceptor_keeps_its_promises_until_a_later_instance_starts() {
        let mut acceptor = Acceptor::default();
        for (proposal, expected) in [
            (proposal(1, 5, None), Vote::Granted(None)),
            (proposal(1, 5, None), Vote::Outranked(Ballot(5))),
            (proposal(1, 4, Some("a")), Vote::Outranked(Ballot(5))),
            (proposal(1, 5, Some("b")), Vote::Granted(None)),
            (proposal(1, 6, None), Vote::Granted(Some((Ballot(5), "b".into())))),
            (proposal(2, 1, None), Vote::Granted(None)),
            (proposal(1, 9, Some("c")), Vote::Superseded(2)),
        ] {
            assert_eq!(acceptor.vote(&proposal, &[]), expected, "{proposal:?}");
        }
    }

    #[test]
    fn new_region_reports_a_value_that_was_chosen_before_it_joined() {
        let mut old = Acceptor::default();
        old.vote(&proposal(1, 5, Some("a")), &[]);
        let vote = |ballot| Acceptor::default().vote(&proposal(1, ballot, None), std::slice::from_ref(&old));
        assert_eq!(vote(4), Vote::Outranked(Ballot(5)));
        assert_eq!(vote(6), Vote::Granted(Some((Ballot(5), "a".into()))));
    }

    #[test]
    fn rolled_back_region_honors_a_replicated_promise() {
        let mut other = Acceptor::default();
        other.vote(&proposal(1, 5, None), &[]);
        let replicated = [other];
        for (proposal, expected) in [
            (proposal(1, 4, Some("a")), Vote::Outranked(Ballot(5))),
            (proposal(1, 5, None), Vote::Granted(None)),
            (proposal(2, 4, Some("a")), Vote::Granted(None)),
        ] {
            assert_eq!(Acceptor::default().vote(&proposal, &replicated), expected);
        }
    }

    #[test]
    fn next_ballot_is_higher_for_any_random_bits() {
        let ballot = Ballot::default().next(u64::MAX);
        assert!(ballot > Ballot::default() && ballot.next(0) > ballot);
    }

    proptest! {
        /// Four proposers, two of which share a ballot, send messages to three acceptors in any
        /// order.
        #[test]
        fn at_most_one_value_is_chosen(steps in prop::collection::vec((0..4_usize, 0..3_usize), 0..60)) {
            let mut acceptors = vec![Acceptor::default(); 3];
            let mut promises = vec![BTreeMap::new(); 4];
            let mut accepted_by = vec![BTreeSet::new(); 4];
            let mut chosen = BTreeSet::new();
            for (proposer, index) in steps {
                let value = (promises[proposer].len() == 2).then(|| {
                    let latest: Option<(Ballot, Bytes)> = promises[proposer].values().cloned().max().flatten();
                    latest.map_or_else(|| Bytes::from(proposer.to_string()), |(_, value)| value)
                });
                let proposal = Proposal { instance: 0, ballot: Ballot([1, 2, 2, 3][proposer]), value };
                let replicated = [acceptors[0].clone()];
                match (acceptors[index].vote(&proposal, &replicated), proposal.value) {
                    (Vote::Granted(latest), None) => drop(promises[proposer].insert(index, latest)),
                    (Vote::Granted(_), Some(value)) => {
                        accepted_by[proposer].insert(index);
                        chosen.extend((accepted_by[proposer].len() >= 2).then_some(value));
                    }
                    _ => {}
                }
            }
            prop_assert!(chosen.len() <= 1, "{chosen:?}");
        }
    }
}
