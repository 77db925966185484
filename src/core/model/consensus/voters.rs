//! Voter sets and quorum calculations.

use std::collections::BTreeSet;

use crate::model::consensus::member::MemberId;

/// The voters of a group, excluding learners. During a membership change there are two sets, and a
/// quorum needs a majority of each (joint consensus, Ongaro and Ousterhout 2014).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voters {
    current: BTreeSet<MemberId>,
    next: Option<BTreeSet<MemberId>>,
}

impl Voters {
    /// Creates a configuration with a single voter set.
    ///
    /// # Panics
    /// Panics if `members` is empty.
    #[must_use]
    pub fn new(members: BTreeSet<MemberId>) -> Self {
        assert!(!members.is_empty(), "a group has voters");
        Self {
            current: members,
            next: None,
        }
    }

    /// Creates a joint configuration for a membership change.
    ///
    /// # Panics
    /// Panics if either set is empty.
    #[must_use]
    pub fn joint(current: BTreeSet<MemberId>, next: BTreeSet<MemberId>) -> Self {
        assert!(!next.is_empty(), "a group has voters");
        Self {
            next: Some(next),
            ..Self::new(current)
        }
    }

    /// Whether the membership is changing.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.next.is_some()
    }

    /// Returns the voter set that applies once any pending membership change completes.
    #[must_use]
    pub fn latest(&self) -> &BTreeSet<MemberId> {
        self.next.as_ref().unwrap_or(&self.current)
    }

    /// Returns whether `member` is in either voter set.
    #[must_use]
    pub fn contains(&self, member: MemberId) -> bool {
        self.current.contains(&member) || self.latest().contains(&member)
    }

    /// Returns the joint configuration for replacing the current voters with `next`.
    #[must_use]
    pub fn joint_with(&self, next: &BTreeSet<MemberId>) -> Self {
        Self::joint(self.current.clone(), next.clone())
    }

    /// Returns the first voters in `order` that form a quorum together with `leader`. `order` lists
    /// the reachable members.
    ///
    /// Returns `None` during joint consensus, if the leader is not a voter, or if too few voters
    /// are reachable. Entries must then be sent to all members.
    #[must_use]
    pub fn quorum_followers(&self, leader: MemberId, mut order: Vec<MemberId>) -> Option<Vec<MemberId>> {
        if self.is_joint() || !self.contains(leader) {
            return None;
        }
        // The leader needs one follower with 3 voters, and two with 4.
        let follower_count = self.current.len() / 2;
        order.retain(|other| *other != leader && self.contains(*other));
        order.truncate(follower_count);
        (order.len() == follower_count).then_some(order)
    }

    /// Returns whether the healthy voters form a quorum without `member`. A group with one or two
    /// voters cannot spare a voter.
    #[must_use]
    pub fn can_spare(&self, member: MemberId, is_healthy: impl Fn(MemberId) -> bool) -> bool {
        self.reached_by_majority(|voter| voter != member && is_healthy(voter))
    }

    /// Returns the highest value that a majority of each voter set has reached. For `bool`, this is
    /// whether a quorum returns `true`.
    #[must_use]
    pub fn reached_by_majority<T: Ord + Copy>(&self, value: impl Fn(MemberId) -> T) -> T {
        let reached = |members: &BTreeSet<MemberId>| {
            let mut values: Vec<T> = members.iter().map(|member| value(*member)).collect();
            values.sort_unstable();
            // The lower median: this value and the values above it form a majority.
            values[(values.len() - 1) / 2]
        };
        let current = reached(&self.current);
        self.next
            .as_ref()
            .map_or(current, |next| reached(next).min(current))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::Incarnation;

    fn members(numbers: std::ops::RangeInclusive<u32>) -> BTreeSet<MemberId> {
        let member = |number| MemberId {
            node: "n".parse().unwrap(),
            incarnation: Incarnation(number),
        };
        numbers.map(member).collect()
    }

    #[test]
    fn a_majority_is_more_than_half() {
        for (count, majority) in [(1, 1), (2, 2), (3, 2), (4, 3), (5, 3), (6, 4), (7, 4)] {
            let voters = Voters::new(members(1..=count));
            for agreeing in 0..=count {
                let agrees = voters.reached_by_majority(|member| member.incarnation.0 <= agreeing);
                assert_eq!(agrees, agreeing >= majority, "{agreeing} of {count}");
            }
        }
    }

    #[test]
    fn quorum_uses_first_reachable_voters_or_falls_back_to_all() {
        let needed = |voters: &Voters, leader: u32, reached: &[u32]| -> Vec<u32> {
            let member = |number| members(number..=number).pop_first().unwrap();
            let order = reached.iter().map(|number| member(*number)).collect();
            let needed = voters.quorum_followers(member(leader), order);
            let is_needed = |number: &u32| {
                let needed = needed.as_ref();
                needed.is_none_or(|needed| needed.contains(&member(*number)))
            };
            (1..=6).filter(is_needed).collect()
        };
        let three = Voters::new(members(1..=3));
        assert_eq!(needed(&three, 1, &[1, 3, 2]), [3]);
        assert_eq!(needed(&three, 3, &[1, 2]), [1]);
        // Member 6 is not a voter.
        assert_eq!(needed(&three, 1, &[6, 2]), [2]);
        assert_eq!(needed(&Voters::new(members(1..=4)), 1, &[2, 3, 4]), [2, 3]);
        assert_eq!(needed(&Voters::new(members(1..=5)), 1, &[5, 4, 3, 2]), [4, 5]);
        assert_eq!(needed(&Voters::new(members(1..=2)), 1, &[2]), [2]);
        assert!(needed(&Voters::new(members(1..=1)), 1, &[]).is_empty());
        // All members are needed if too few are reachable, if the leader is not a voter, or during
        // joint consensus.
        let all: Vec<u32> = (1..=6).collect();
        assert_eq!(needed(&Voters::new(members(1..=5)), 1, &[2]), all);
        assert_eq!(needed(&three, 4, &[1, 2, 3]), all);
        let joint = Voters::joint(members(1..=3), members(2..=4));
        assert_eq!(needed(&joint, 2, &[1, 2, 3, 4]), all);
    }

    #[test]
    fn a_member_can_be_spared_when_a_majority_is_left_without_it() {
        let can_spare = |voters: &Voters, unhealthy: u32| {
            let first = members(1..=1).pop_first().unwrap();
            voters.can_spare(first, |voter| voter.incarnation.0 != unhealthy)
        };
        let none = 0;
        for (count, is_spared) in [(1, false), (2, false), (3, true), (4, true)] {
            let voters = Voters::new(members(1..=count));
            assert_eq!(can_spare(&voters, none), is_spared, "one of {count}");
        }
        assert!(!can_spare(&Voters::new(members(1..=3)), 2));
        assert!(can_spare(&Voters::new(members(1..=5)), 2));
        // Both sets must have a majority without the member.
        assert!(!can_spare(&Voters::joint(members(1..=1), members(1..=3)), none));
    }

    #[test]
    fn returns_highest_value_reached_by_majority() {
        let reached = Voters::new(members(1..=3)).reached_by_majority(|member| member.incarnation.0 * 10);
        assert_eq!(reached, 20);
    }

    #[test]
    fn joint_consensus_requires_both_majorities() {
        let voters = Voters::joint(members(1..=3), members(3..=5));
        assert!(!voters.reached_by_majority(|member| member.incarnation.0 <= 3));
        assert!(!voters.reached_by_majority(|member| member.incarnation.0 >= 3));
        assert!(voters.reached_by_majority(|member| member.incarnation.0 >= 2 && member.incarnation.0 <= 4));
    }
}
