//! Decides how a node rejoins a Raft group after a restart (decision 0046).
//!
//! Raft assumes that a node never forgets a vote or a log entry. A disk restored from a snapshot
//! breaks that assumption, and the node cannot detect the restore by reading the disk. A restarted
//! node therefore neither votes nor accepts entries until it has collected a [`ReplicaReport`] from
//! the other nodes, as in the recovery protocol of Viewstamped Replication (Liskov and Cowling
//! 2012, section 4.3). There are two outcomes:
//!
//! - If every possible majority includes a recovered node that reported, the reports cover each
//!   vote and entry that the node could have forgotten. The node adopts the highest vote, and
//!   supports only candidates whose log is at least as long as every reported log.
//! - Otherwise committed entries may be gone. The node moves to the first term of a new
//!   incarnation ([`Term::first_of`]). It cannot have taken part in that incarnation before, so
//!   neither log IDs nor sequence numbers are reused.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::consensus::member::MemberId;
use crate::model::consensus::membership::Members;
use crate::model::consensus::raft::{RaftIndex, RaftNodeId, Term};
use crate::model::ids::{Incarnation, NodeId};

/// Maximum time that a recovering node waits for a voter that responds without a report, once a
/// majority has reported. The voter's replica is starting or has stopped.
pub const REPORT_TIMEOUT_MS: u64 = 5000;

/// Maximum time that a node waits for a voter that does not respond, if there is a sign that the
/// voter has acknowledged entries that no other node has. A new leader would overwrite the voter's
/// unapplied entries. Covers an overload, and the boot of a machine after a power failure.
pub const MISSING_VOTER_TIMEOUT_MS: u64 = 60_000;

/// Time for which a node rejects candidates, because their logs are shorter than a log reported
/// during recovery, before it checks whether a voter still has that log. Covers a normal election.
pub const REQUIRED_LOG_CHECK_MS: u64 = 5000;

/// A Raft log ID. The ordering matches Raft's rule for deciding which of two logs is more up to
/// date.
pub type LogPosition = (Term, RaftNodeId, RaftIndex);

/// The Raft state of one replica, as reported to a recovering node or to `atoll node recover`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// Term and candidate of the replica's latest vote.
    pub vote: (Term, RaftNodeId),
    /// End of the replica's log.
    pub last_log: Option<LogPosition>,
    /// The position that a candidate's log must reach to receive this replica's vote.
    pub required_log: Option<LogPosition>,
    /// The voter set, or both sets during a membership change. Empty if the log is empty.
    pub voters: Vec<BTreeSet<MemberId>>,
    /// The region's latest incarnation that appears in the replica's log or version vector.
    pub last_incarnation: Incarnation,
    /// Whether the replica has finished its own recovery. If so, this report accounts for all of
    /// its earlier votes and log entries.
    pub is_recovered: bool,
    /// The last entry that is known to be committed.
    pub committed: Option<LogPosition>,
    /// End of the log of a replica that the node has dropped. The node never votes for a candidate
    /// whose log ends earlier.
    pub dropped_log: Option<LogPosition>,
    /// Whether an interrupted snapshot has left a partition ahead of the log.
    pub is_ahead_of_log: bool,
    /// All voters and learners.
    pub members: Members,
}

impl ReplicaReport {
    /// Makes `atoll node recover` count this replica toward no quorum, by requiring a log that no
    /// candidate has. A diverged replica votes, but rejects all entries until it has been merged.
    pub fn exclude_from_quorum(&mut self) {
        let (_, leader) = self.vote;
        self.dropped_log = Some((Term(u64::MAX), leader, RaftIndex::default()));
    }
}

/// An empty replica.
#[cfg(any(test, feature = "testing"))]
impl Default for ReplicaReport {
    fn default() -> Self {
        Self {
            vote: Default::default(),
            last_log: None,
            required_log: None,
            voters: Vec::new(),
            last_incarnation: Incarnation::FIRST,
            is_recovered: true,
            committed: None,
            dropped_log: None,
            is_ahead_of_log: false,
            members: Members::new(),
        }
    }
}

/// The state that a node adopts to finish its recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rejoin {
    /// The vote to adopt. The node rejects leaders and candidates whose term and ID compare lower.
    pub vote: (Term, RaftNodeId),
    /// The node rejects candidates whose log ends before this position.
    pub required_log: Option<LogPosition>,
}

/// The result of checking whether a candidate with the required log can still be elected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequiredLogStatus {
    /// A voter can be elected with that log, or there is no quorum for any candidate.
    Keep,
    /// Only a voter that has not reported can have that log.
    Missing,
    /// All voters have reported, and none can be elected with that log.
    Lost,
}

/// The Raft state that a recovering node has collected from the replicas of one group, including
/// its own replica.
#[derive(Debug)]
pub struct RecoverySurvey {
    local: MemberId,
    reports: BTreeMap<MemberId, ReplicaReport>,
}

impl RecoverySurvey {
    /// Creates an empty survey for the recovering node `local`.
    #[must_use]
    pub fn new(local: MemberId) -> Self {
        let reports = BTreeMap::new();
        Self { local, reports }
    }

    /// Records a report, replacing any earlier report from the same member.
    pub fn insert(&mut self, member: MemberId, report: ReplicaReport) {
        self.reports.insert(member, report);
    }

    /// Returns the voter sets reported by the replica with the most up-to-date log.
    fn voters(&self) -> &[BTreeSet<MemberId>] {
        let longest = self.reports.values().max_by_key(|report| report.last_log);
        longest.map_or(&[], |report| &report.voters)
    }

    fn highest_vote(&self) -> (Term, RaftNodeId) {
        let votes = self.reports.values().map(|report| report.vote);
        votes.max().unwrap_or_default()
    }

    fn required_log(&self) -> Option<LogPosition> {
        let logs = self.reports.values().map(|report| report.required_log);
        logs.max().flatten()
    }

    /// Returns whether a majority of the voters has reported its Raft state. No leader can be
    /// elected until then.
    #[must_use]
    pub fn has_quorum(&self) -> bool {
        let has_majority = |voters: &BTreeSet<MemberId>| {
            let reported = voters.iter().filter(|voter| self.reports.contains_key(voter));
            reported.count() * 2 > voters.len()
        };
        !self.voters().is_empty() && self.voters().iter().all(has_majority)
    }

    /// Returns the voters that have not reported.
    pub fn missing_voters(&self) -> impl Iterator<Item = MemberId> {
        let voters = self.voters().iter().flatten().copied();
        voters.filter(|voter| !self.reports.contains_key(voter))
    }

    /// Returns whether the survey includes this node's own replica.
    #[must_use]
    pub fn has_local_report(&self) -> bool {
        self.reports.contains_key(&self.local)
    }

    /// Returns the end of the longest log among the reporting voters that may campaign.
    #[must_use]
    pub fn longest_candidate_log(&self) -> Option<LogPosition> {
        let candidates = self.reports.iter().filter(|(member, report)| {
            let is_voter = report.voters.iter().any(|voters| voters.contains(member));
            is_voter && !report.is_ahead_of_log && report.last_log >= report.dropped_log
        });
        candidates.filter_map(|(_, report)| report.last_log).max()
    }

    /// Checks whether a voter can still be elected with a log that reaches `required`.
    #[must_use]
    pub fn status_of(&self, required: Option<LogPosition>) -> RequiredLogStatus {
        if !self.has_quorum() || self.longest_candidate_log() >= required {
            RequiredLogStatus::Keep
        } else if self.missing_voters().next().is_some() {
            RequiredLogStatus::Missing
        } else {
            RequiredLogStatus::Lost
        }
    }

    /// Returns the nodes whose reports [`Self::rejoin_under`] needs, as far as they are known.
    #[must_use]
    pub fn sources(&self, leader: NodeId) -> BTreeSet<NodeId> {
        let voters = self.voters().iter().flatten();
        voters.map(|voter| voter.node).chain([leader]).collect()
    }

    /// Like [`Self::rejoin`], for a survey that queried only the [sources](Self::sources). `leader`
    /// must have sent heartbeats as the leader since this node started, and must have the highest
    /// vote. Otherwise the reported voters could be outdated.
    #[must_use]
    pub fn rejoin_under(&self, leader: NodeId) -> Option<Rejoin> {
        self.rejoin()
            .filter(|rejoin| rejoin.vote.1.node() == Some(leader))
    }

    /// Returns the state that this node must adopt to rejoin the group in the current incarnation.
    /// Returns `None` if the reports do not cover every vote and log entry that the node could have
    /// lost.
    #[must_use]
    pub fn rejoin(&self) -> Option<Rejoin> {
        let local_vote = self.reports.get(&self.local)?.vote;
        let is_covered = |voters: &BTreeSet<MemberId>| {
            let is_unknown = |voter: &&MemberId| self.reports.get(voter).is_none_or(|r| !r.is_recovered);
            voters.iter().filter(is_unknown).count() * 2 <= voters.len()
        };
        let (term, leader) = self.highest_vote();
        // Only the leader has every entry that this node may have acknowledged.
        let has_leader_reported = leader.member().is_none_or(|id| self.reports.contains_key(&id));
        if self.voters().is_empty() || !self.voters().iter().all(is_covered) || !has_leader_reported {
            return None;
        }
        // A candidacy that this node has forgotten must not be repeated in the same term.
        let has_forgotten_candidacy = leader == self.local.into() && (term, leader) > local_vote;
        let vote = if has_forgotten_candidacy {
            (Term(term.0.saturating_add(1)), RaftNodeId::default())
        } else {
            (term, leader)
        };
        let required_log = self.required_log();
        Some(Rejoin { vote, required_log })
    }

    /// Returns the state that this node must adopt to rejoin the group in a new incarnation.
    /// `earliest` must be later than every incarnation that was in use before this node started. If
    /// the clock is behind, `random` determines how many incarnation numbers to skip.
    #[must_use]
    pub fn start_incarnation(&self, earliest: Incarnation, random: u64) -> Rejoin {
        let used = self
            .reports
            .values()
            .map(|report| report.last_incarnation)
            .max()
            .unwrap_or(Incarnation::FIRST)
            .skip_if_ahead_of(earliest, random);
        let unused = Incarnation(used.0.saturating_add(1));
        let first = (Term::first_of(earliest.max(unused)), RaftNodeId::default());
        let (term, _) = self.highest_vote();
        // Nodes that restart together choose the same term, which then need not be incremented.
        let vote = if self.highest_vote() <= first {
            first
        } else {
            (Term(term.0.saturating_add(1)), RaftNodeId::default())
        };
        let required_log = self.required_log();
        Rejoin { vote, required_log }
    }
}

/// Returns whether two entries must come from divergent Raft logs. Terms never decrease within one
/// log, so the entry from the later leader must also have the higher index.
#[must_use]
pub fn are_on_different_branches(one: LogPosition, other: LogPosition) -> bool {
    let (term, leader, index) = one;
    let (other_term, other_leader, other_index) = other;
    let by_leader = (term, leader).cmp(&(other_term, other_leader));
    by_leader.is_ne() && by_leader != index.cmp(&other_index)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::samples::member;

    const NOW: Incarnation = Incarnation(500);

    fn position(term: u64, index: u64) -> LogPosition {
        (Term(term), member("b").into(), RaftIndex(index))
    }

    /// A replica of a group with the given voters, which follows `b` in term 7.
    fn report(voters: &str, last_index: u64, is_recovered: bool) -> ReplicaReport {
        ReplicaReport {
            vote: (Term(7), member("b").into()),
            last_log: Some(position(7, last_index)),
            required_log: Some(position(7, last_index)),
            voters: vec![voters.split(' ').map(member).collect()],
            last_incarnation: Incarnation(100),
            is_recovered,
            ..ReplicaReport::default()
        }
    }

    /// The survey of `a`, with reports from `recovered` and `recovering`.
    fn survey(voters: &str, recovered: &[&str], recovering: &[&str]) -> RecoverySurvey {
        let mut survey = RecoverySurvey::new(member("a"));
        survey.insert(member("a"), report(voters, 3, false));
        for (names, is_recovered) in [(recovered, true), (recovering, false)] {
            for name in names {
                survey.insert(member(name), report(voters, 9, is_recovered));
            }
        }
        survey
    }

    #[test]
    fn keeps_the_incarnation_only_if_every_majority_includes_a_recovered_report() {
        let cases: [(&str, &[&str], &[&str], bool); 8] = [
            ("a", &[], &[], false),
            ("a b", &["b"], &[], true),
            ("a b c", &["b", "c"], &[], true),
            ("a b c", &["b"], &[], false),
            ("a b c", &["b"], &["c"], false),
            ("a b c d e", &["b", "c", "d"], &[], true),
            ("a b c d e", &["b", "c"], &["d", "e"], false),
            // The leader, b, has not reported.
            ("a b c d e", &["c", "d", "e"], &[], false),
        ];
        for (voters, recovered, recovering, keeps) in cases {
            let survey = survey(voters, recovered, recovering);
            assert!(survey.has_quorum());
            assert_eq!(survey.rejoin().is_some(), keeps, "{voters} {recovered:?}");
        }
        assert!(!survey("a b c", &[], &[]).has_quorum());
    }

    #[test]
    fn partial_survey_needs_the_current_leader_and_a_majority() {
        let [b, c, d] = ["b", "c", "d"].map(|name| member(name).node);
        let mut survey = RecoverySurvey::new(member("a"));
        survey.insert(member("a"), ReplicaReport::default());
        assert_eq!(survey.sources(b), BTreeSet::from([b]));
        survey.insert(member("b"), report("b c d", 9, true));
        assert_eq!(survey.sources(b), BTreeSet::from([b, c, d]));
        assert_eq!(survey.rejoin_under(b), None);
        survey.insert(member("c"), report("b c d", 8, true));
        assert_eq!(survey.rejoin_under(b).unwrap().required_log, Some(position(7, 9)));
        assert_eq!(survey.rejoin_under(c), None);
    }

    #[test]
    fn requires_the_longest_reported_log_in_either_outcome() {
        let survey = survey("a b c", &["b", "c"], &[]);
        let longest = Some(position(7, 9));
        assert_eq!(survey.rejoin().unwrap().required_log, longest);
        assert_eq!(survey.start_incarnation(NOW, 0).required_log, longest);
    }

    #[test]
    fn required_log_is_lost_only_if_no_voter_can_be_elected_with_it() {
        let intact = report("a b c", 9, true);
        let mut diverged = intact.clone();
        diverged.exclude_from_quorum();
        let ahead_of_log = ReplicaReport {
            is_ahead_of_log: true,
            ..intact.clone()
        };
        let required = Some(position(7, 9));
        for (holder, expected) in [
            (Some(intact), RequiredLogStatus::Keep),
            (None, RequiredLogStatus::Missing),
            (Some(report("a b c", 4, true)), RequiredLogStatus::Lost),
            (Some(report("a c", 9, true)), RequiredLogStatus::Lost),
            (Some(diverged), RequiredLogStatus::Lost),
            (Some(ahead_of_log), RequiredLogStatus::Lost),
        ] {
            let mut survey = survey("a b c", &[], &[]);
            assert_eq!(survey.status_of(required), RequiredLogStatus::Keep, "no quorum");
            survey.insert(member("c"), report("a b c", 5, true));
            if let Some(holder) = holder {
                survey.insert(member("b"), holder);
            }
            assert_eq!(survey.status_of(required), expected, "{survey:?}");
        }
    }

    #[test]
    fn skips_a_term_in_which_the_node_has_forgotten_that_it_led() {
        let mut survey = survey("a b c", &["b"], &[]);
        let vote = (Term(8), member("a").into());
        let follower = ReplicaReport {
            vote,
            ..report("a b c", 9, true)
        };
        survey.insert(member("c"), follower);
        assert_eq!(survey.rejoin().unwrap().vote, (Term(9), RaftNodeId::default()));
    }

    #[test]
    fn a_new_incarnation_follows_the_used_ones_even_if_the_clock_is_behind() {
        let survey = survey("a b c", &["b"], &[]);
        let started = |earliest| survey.start_incarnation(earliest, 7).vote.0.incarnation();
        assert_eq!(started(NOW), NOW);
        assert_eq!(started(Incarnation(99)), Incarnation(101));
        assert_eq!(started(Incarnation(20)), Incarnation(108));
    }

    #[test]
    fn detects_entries_that_cannot_share_a_log() {
        let committed = position(7, 50);
        for (term, index, diverges) in [
            (7, 10, false),
            (7, 90, false),
            (6, 49, false),
            (8, 51, false),
            (8, 50, true),
            (8, 10, true),
            (6, 50, true),
            (6, 90, true),
        ] {
            let found = are_on_different_branches(committed, position(term, index));
            assert_eq!(found, diverges, "term {term}, index {index}");
        }
    }
}
