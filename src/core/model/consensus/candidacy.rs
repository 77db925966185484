//! Decides when this node starts an election in a leaderless Raft group.
//!
//! Voters campaign at staggered times in the order of [`super::replica_assignment`], which balances leaders
//! across nodes. Two candidates overlap only if the first is slow, so randomized timeouts are
//! unnecessary.

use crate::model::consensus::member::MemberId;
use crate::model::time::Tick;

/// Delay between the election attempts of consecutive candidates: three heartbeat intervals.
///
/// One interval allows for nodes detecting the leader's failure at different times, and another for
/// polling delay. The third covers the election and the new leader's first heartbeat.
pub(crate) const CANDIDATE_STEP_MS: u64 = 300;
/// Upper bound on the delay between candidates in a slow region.
const CANDIDATE_STEP_MS_MAX: u64 = 3_000;

/// A node's election timer for one Raft group.
#[derive(Debug, Default)]
pub struct Candidacy {
    /// Time at which the group was first seen without a leader.
    leaderless_at: Option<Tick>,
    /// Time at which this node last campaigned or voted for another candidate.
    voted_at: Option<Tick>,
    /// Whether a voter rejected this node because its log is behind. The node cannot win an
    /// election while the voters with newer entries are running.
    rejected_for_stale_log: bool,
    /// Estimated time to request and store a vote.
    latency_ms: u64,
}

/// Number of election rounds that a candidate with a stale log waits before trying again. Without
/// this wait it would keep raising its term, and then reject candidates that could win because
/// their terms are lower.
const STALE_LOG_BACKOFF_ROUNDS: usize = 3;

impl Candidacy {
    /// Resets the timer because the group has a leader.
    pub fn on_leader_elected(&mut self) {
        *self = Self::default();
    }

    /// Sets the estimated time to request and store a vote. Slow candidates campaign further apart,
    /// because each would otherwise interrupt the election of its predecessor.
    pub fn set_latency(&mut self, latency_ms: u64) {
        self.latency_ms = latency_ms;
    }

    /// Records a vote for another candidate, which postpones this node's own campaign.
    pub fn on_voted(&mut self, now: Tick) {
        self.voted_at = Some(now);
    }

    /// Records that a voter rejected this candidate because its log is behind.
    pub fn on_rejected_for_stale_log(&mut self) {
        self.rejected_for_stale_log = true;
    }

    /// Returns whether this node should start an election now.
    ///
    /// `order` lists the voters by priority, and voters for which `is_down` is true are skipped. If
    /// the election fails, this node is due again after all other voters have had their turn.
    pub fn is_due(
        &mut self,
        now: Tick,
        local: MemberId,
        order: &[MemberId],
        is_down: impl Fn(MemberId) -> bool,
    ) -> bool {
        let Some(rank) = order.iter().position(|voter| *voter == local) else {
            // Learners do not campaign.
            return false;
        };
        let since = *self.leaderless_at.get_or_insert(now);
        let step_ms = self
            .latency_ms
            .saturating_mul(2)
            .clamp(CANDIDATE_STEP_MS, CANDIDATE_STEP_MS_MAX);
        let steps = |count: usize| step_ms.saturating_mul(u64::try_from(count).unwrap_or(u64::MAX));
        let before = order[..rank].iter().filter(|voter| !is_down(**voter)).count();
        let due_at = match self.voted_at {
            None => since.plus_millis(steps(before)),
            // Each voter keeps its own offset. Otherwise nodes that voted at the same time would
            // collide in every round.
            Some(at) => {
                let rounds = if self.rejected_for_stale_log {
                    STALE_LOG_BACKOFF_ROUNDS
                } else {
                    1
                };
                at.plus_millis(steps(rounds * order.len() + before))
            }
        };
        let is_due = now >= due_at;
        if is_due {
            self.voted_at = Some(now);
        }
        is_due
    }
}

#[cfg(test)]
#[path = "candidacy_test.rs"]
mod tests;
