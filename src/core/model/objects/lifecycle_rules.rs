//! A bucket's lifecycle rules as a whole, and the time at which they next act on an object version.

use crate::model::objects::lifecycle::{
    ExpirationCandidate, ExpirationRule, TransitionMinimum, common_rule_prefix,
};
use crate::model::objects::lock::Lock;
use crate::model::time::WallTime;

/// All settings that determine the lifecycle actions in a bucket.
#[derive(Debug)]
pub struct LifecycleRules {
    pub rules: Vec<ExpirationRule>,
    pub minimum: TransitionMinimum,
    /// Differs whenever the rules differ. A release that parses the rules differently also changes
    /// the fingerprint, which rebuilds the lifecycle indexes.
    pub fingerprint: [u8; 32],
}

impl LifecycleRules {
    #[must_use]
    pub fn new(rules: Vec<ExpirationRule>, minimum: TransitionMinimum) -> Self {
        let fingerprint = *blake3::hash(format!("{rules:?}{minimum:?}").as_bytes()).as_bytes();
        Self {
            rules,
            minimum,
            fingerprint,
        }
    }

    /// Returns the key prefix of all objects that the rules affect, or `None` if they affect none.
    #[must_use]
    pub fn prefix(&self) -> Option<&str> {
        common_rule_prefix(&self.rules)
    }

    /// Returns the earliest time at which a version expires or changes its class, provided that its
    /// object does not change. `lock` is the version's lock.
    #[must_use]
    pub fn next_action(&self, candidate: &ExpirationCandidate<'_>, lock: Lock) -> Option<WallTime> {
        // The expiration of a current version only adds a delete marker, which locks permit.
        let lock = candidate.noncurrent_since.map_or_else(Lock::default, |_| lock);
        let retained_until = lock
            .retention
            .map(|retention| retention.until)
            .unwrap_or_default();
        let mut times = candidate.deadlines(&self.rules);
        times.push(retained_until);
        times.sort_unstable();
        let is_due = |time: WallTime| {
            let is_removable = !lock.has_legal_hold && retained_until <= time;
            (is_removable && candidate.is_expired(&self.rules, time))
                || candidate.transition(&self.rules, self.minimum, time).is_some()
        };
        // An action that is due stays due.
        times.get(times.partition_point(|time| !is_due(*time))).copied()
    }
}
