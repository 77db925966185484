//! Partition leadership as reported by the nodes of a region. Determines which node a partition is
//! shipped to, when a region's response is complete, and which node may declare acknowledged data
//! lost. In a single-node region, that node leads every partition.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::model::causality::VersionVector;
use crate::model::consensus::Term;
use crate::model::ids::PartitionId;
use crate::model::limits;
use crate::model::time::Tick;

/// The partitions that a node claims to lead. The variant order is part of the wire format, so only
/// append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeadershipClaim {
    /// Every partition, because the region has a single node.
    All,
    /// The listed partitions, each with its leadership term.
    Partitions(BTreeMap<PartitionId, Term>),
}

impl LeadershipClaim {
    /// Returns an empty claim, for a node that leads no partitions or has not reported yet.
    #[must_use]
    pub fn empty() -> Self {
        Self::Partitions(BTreeMap::new())
    }

    /// Returns the term in which the node claims to lead `partition`, if any.
    #[must_use]
    pub fn term(&self, partition: PartitionId) -> Option<Term> {
        match self {
            Self::All => Some(Term::default()),
            Self::Partitions(terms) => terms.get(&partition).copied(),
        }
    }

    /// Returns whether the node claims to lead `partition`.
    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.term(partition).is_some()
    }

    /// Returns the explicitly listed partitions. Empty for `All`.
    pub fn listed_partitions(&self) -> impl Iterator<Item = PartitionId> + '_ {
        let terms = match self {
            Self::All => None,
            Self::Partitions(terms) => Some(terms),
        };
        terms.into_iter().flat_map(|terms| terms.keys().copied())
    }
}

/// Returns the index of the node that leads `partition`, given each node's latest report.
///
/// The claim with the highest term wins. A deposed leader's claim can linger for a while, and a
/// dead leader's indefinitely, but their successor has a higher term. Returns `None` if no node
/// claims the partition, in which case changes stay in the log unshipped.
pub fn leader<'a>(
    reports: impl Iterator<Item = &'a LeadershipClaim>,
    partition: PartitionId,
) -> Option<usize> {
    let claims: Vec<(usize, Term)> = reports
        .enumerate()
        .filter_map(|(node, leads)| Some((node, leads.term(partition)?)))
        .collect();
    // A term has one leader, so a tie means that two misconfigured nodes both claim every
    // partition. Reverse to pick the first, because `max_by_key` returns the last of equal
    // elements.
    let latest = claims.into_iter().rev().max_by_key(|(_, term)| *term);
    latest.map(|(node, _)| node)
}

/// Collects the applied version vectors reported by a region's nodes. Only a partition's leader has
/// an authoritative view of the acknowledged changes, so the result is complete once every
/// partition's leader has responded.
#[derive(Debug)]
pub struct RegionResponses {
    pending: BTreeSet<PartitionId>,
    vectors: BTreeMap<PartitionId, VersionVector>,
}

impl RegionResponses {
    /// Starts collecting responses for the given partitions.
    #[must_use]
    pub fn new(partitions: impl IntoIterator<Item = PartitionId>) -> Self {
        Self {
            pending: partitions.into_iter().collect(),
            vectors: BTreeMap::new(),
        }
    }

    /// Returns whether a leader has responded for every requested partition.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.pending.is_empty()
    }

    /// Records a node's response for the partitions it leads. An omitted version vector is empty.
    /// If two nodes respond for one partition, leadership moved between the responses. Both report
    /// only committed changes, so their vectors are merged.
    pub fn record(
        &mut self,
        leads: &LeadershipClaim,
        vectors: impl IntoIterator<Item = (PartitionId, VersionVector)>,
    ) {
        for (partition, vector) in vectors {
            if leads.contains(partition) {
                self.vectors.entry(partition).or_default().merge(&vector);
            }
        }
        self.pending.retain(|partition| !leads.contains(*partition));
    }

    /// Returns the region's applied version vector for each partition.
    #[must_use]
    pub fn into_vectors(self) -> BTreeMap<PartitionId, VersionVector> {
        self.vectors
    }
}

/// Maximum time that one interval between checks contributes to the data loss timeout. A longer
/// interval may mean that the process was paused, and the node may have lost leadership during the
/// pause.
const CHECK_GAP_MS_MAX: u64 = 500;

/// Tracks how long changes from the local region have been missing.
#[derive(Debug)]
struct SuspectedLoss {
    term: Term,
    checked_at: Tick,
    duration_ms: u64,
}

/// Decides whether this node's disk has lost acknowledged data. Loss is suspected when peers report
/// changes that originated in this region but are missing on this node.
///
/// In a single-node region, the loss is certain immediately. With several nodes, this node may
/// merely be behind, either as a follower or as a leader that has not yet detected its replacement.
/// Both cases are ruled out once the node has led in the same term for longer than a deposed leader
/// takes to step down.
#[derive(Debug, Default)]
pub struct LossDetector(BTreeMap<PartitionId, SuspectedLoss>);

impl LossDetector {
    /// Clears the suspicion of data loss for a partition. Call this when no local changes are
    /// missing, or when this node does not lead the partition.
    pub fn clear(&mut self, partition: PartitionId) {
        self.0.remove(&partition);
    }

    /// Records that local changes are missing from a partition that this node leads in `term`.
    /// Returns whether they have been missing long enough to be considered lost.
    #[must_use]
    pub fn is_lost(&mut self, partition: PartitionId, term: Term, now: Tick) -> bool {
        let new = || SuspectedLoss {
            term,
            checked_at: now,
            duration_ms: 0,
        };
        let missing = self.0.entry(partition).or_insert_with(new);
        if missing.term != term {
            *missing = new();
        }
        missing.duration_ms += now.millis_since(missing.checked_at).min(CHECK_GAP_MS_MAX);
        missing.checked_at = now;
        missing.duration_ms >= limits::LOCAL_LOSS_AFTER_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::causality::Dot;
    use crate::model::ids::{Incarnation, ReplicaId};

    const P: PartitionId = PartitionId(1);
    const Q: PartitionId = PartitionId(2);

    fn leads(terms: &[(PartitionId, u64)]) -> LeadershipClaim {
        LeadershipClaim::Partitions(
            terms
                .iter()
                .map(|(partition, term)| (*partition, Term(*term)))
                .collect(),
        )
    }

    fn vector(seq: u64) -> VersionVector {
        let replica = ReplicaId {
            region: "eu".parse().unwrap(),
            incarnation: Incarnation::FIRST,
        };
        [Dot { replica, seq }].into_iter().collect()
    }

    #[test]
    fn highest_term_claim_wins() {
        let reports = [
            leads(&[(P, 3), (Q, 7)]),
            LeadershipClaim::empty(),
            leads(&[(P, 4), (Q, 6)]),
        ];
        assert_eq!(leader(reports.iter(), P), Some(2));
        assert_eq!(leader(reports.iter(), Q), Some(0), "node 2 was deposed");
        assert_eq!(leader(reports.iter(), PartitionId(9)), None);
        assert_eq!(
            leader([LeadershipClaim::empty()].iter(), P),
            None,
            "a node may lead nothing"
        );
        assert_eq!(leader([LeadershipClaim::All].iter(), P), Some(0));
        assert_eq!(
            leader([LeadershipClaim::All, LeadershipClaim::All].iter(), P),
            Some(0)
        );
        let grown = [LeadershipClaim::All, leads(&[(P, 1)])];
        assert_eq!(
            leader(grown.iter(), P),
            Some(1),
            "node 0 has a stale single-node claim"
        );
        assert_eq!(leader(grown.iter(), Q), Some(0));
    }

    #[test]
    fn complete_once_all_leaders_respond() {
        let mut responses = RegionResponses::new([P, Q]);
        assert!(!responses.is_complete());
        // The node reports both partitions, but lags in the partition it does not lead.
        responses.record(&leads(&[(P, 1)]), [(P, vector(5)), (Q, vector(1))]);
        assert!(!responses.is_complete(), "the leader of Q has not responded");
        responses.record(&LeadershipClaim::empty(), []);
        assert!(!responses.is_complete());
        responses.record(&leads(&[(Q, 1)]), []);
        assert!(responses.is_complete());
        assert_eq!(responses.into_vectors(), [(P, vector(5))].into());
    }

    #[test]
    fn single_node_response_covers_all_partitions() {
        let mut responses = RegionResponses::new([P, Q]);
        responses.record(
            &LeadershipClaim::All,
            [(Q, vector(4)), (PartitionId(9), vector(1))],
        );
        assert!(responses.is_complete());
        assert_eq!(responses.into_vectors().get(&Q), Some(&vector(4)));
    }

    #[test]
    fn responses_from_two_leaders_are_merged() {
        let mut responses = RegionResponses::new([P]);
        responses.record(&leads(&[(P, 2)]), [(P, vector(9))]);
        responses.record(&leads(&[(P, 1)]), [(P, vector(5))]);
        assert_eq!(responses.into_vectors(), [(P, vector(9))].into());
    }

    /// Checks every 200 ms from `from_ms` to `to_ms` and returns whether the last check detected a
    /// loss.
    fn watch(watch: &mut LossDetector, term: u64, from_ms: u64, to_ms: u64) -> bool {
        let checks = (from_ms..=to_ms).step_by(200);
        checks.fold(false, |_, ms| watch.is_lost(P, Term(term), Tick::from_millis(ms)))
    }

    #[test]
    fn loss_requires_stable_leadership() {
        let mut losses = LossDetector::default();
        let limit = limits::LOCAL_LOSS_AFTER_MS;
        assert!(!watch(&mut losses, 1, 0, limit - 200));
        // A re-elected leader has applied all earlier entries, so the timer restarts.
        assert!(!watch(&mut losses, 2, limit, 2 * limit - 200));
        assert!(watch(&mut losses, 2, 2 * limit, 2 * limit));
        let now = Tick::from_millis(2 * limit);
        assert!(
            !losses.is_lost(Q, Term(2), now),
            "partitions are tracked independently"
        );
        losses.clear(P);
        assert!(!watch(&mut losses, 2, 2 * limit, 3 * limit - 200));
    }

    #[test]
    fn paused_time_does_not_count_toward_loss() {
        let mut losses = LossDetector::default();
        assert!(!watch(&mut losses, 1, 0, 0));
        // Reports queued during the pause are all processed at the same instant.
        for _ in 0..100 {
            assert!(!watch(&mut losses, 1, 60_000, 60_000));
        }
    }
}
