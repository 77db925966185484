//! Limits how often a failing component is restarted, to prevent an endless crash loop.

use std::collections::VecDeque;

use crate::model::limits;
use crate::model::time::Tick;

/// Action to take after a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartDecision {
    Restart,
    /// Suspend the component. Contains the number of recent failures that counted toward the
    /// restart limit.
    Stop(usize),
}

/// Failures of one component within the last [`limits::PARTITION_FAILURES_WINDOW_MS`].
#[derive(Debug, Clone, Default)]
pub struct RestartBudget(VecDeque<Tick>);

impl RestartBudget {
    pub fn on_failure(&mut self, now: Tick) -> RestartDecision {
        self.0.push_back(now);
        let is_old = |at: &Tick| now.millis_since(*at) > limits::PARTITION_FAILURES_WINDOW_MS;
        while self.0.front().is_some_and(is_old) {
            self.0.pop_front();
        }
        // The limit is inclusive.
        if self.0.len() > limits::PARTITION_FAILURES_MAX {
            RestartDecision::Stop(self.0.len())
        } else {
            RestartDecision::Restart
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_failures_within_sliding_window() {
        let mut budget = RestartBudget::default();
        let at = |millis| Tick::default().plus_millis(millis);
        for millis in 0..5 {
            assert_eq!(budget.on_failure(at(millis)), RestartDecision::Restart);
        }
        // The first failure is exactly one minute old and still counts.
        assert_eq!(budget.on_failure(at(60_000)), RestartDecision::Stop(6));
        // The second and third failures are still within the window.
        assert_eq!(budget.on_failure(at(60_001)), RestartDecision::Stop(6));
        assert_eq!(budget.on_failure(at(60_010)), RestartDecision::Restart);
        assert_eq!(budget.on_failure(at(60_020)), RestartDecision::Restart);
    }
}
