//! Counts and logs protocol violations: actions that no legitimate holder of a node certificate
//! performs (decision 0034).
//!
//! The code that detects a violation rejects it. An attacker with a stolen certificate can retry
//! indefinitely, so each kind is logged with exponentially decreasing frequency.

use std::fmt::Display;

use strum::VariantArray as _;

use crate::telemetry::counts::Counter;

/// A kind of protocol violation by another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Violation {
    /// The node sent changes that originated in another region, although they were not requested.
    ForeignChanges,
    /// The node reported changes that the supposed origin region never made.
    NonexistentChanges,
    /// The node sent a timestamp that is years in the future.
    FarFuture,
    /// A node in another region sent a request that only this region's operators may make.
    Administration,
    /// The node claimed the identity of another node.
    Impersonation,
    /// The node created or changed an access key without the cluster's `auth.key`.
    ForgedKey,
}

impl Violation {
    /// Returns the metric label value.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Counters for each kind of protocol violation.
#[derive(Debug, Default)]
pub struct Violations([Counter; Violation::VARIANTS.len()]);

impl Violations {
    /// Records a rejected violation. `by` identifies the offending node or region.
    pub fn record(&self, violation: Violation, by: &dyn Display, detail: &dyn Display) {
        let counter = &self.0[violation as usize];
        counter.increment();
        let count = counter.get();
        // Log the first, second, fourth occurrence and so on.
        if count.is_power_of_two() {
            let violation = violation.name();
            tracing::warn!(%by, violation, %detail, count, "rejected a protocol violation: see docs/guides/security.md, and revoke the node's \
                 certificate if it was stolen");
        }
    }

    pub fn all(&self) -> impl Iterator<Item = (Violation, u64)> + '_ {
        let counts = self.0.iter().map(Counter::get);
        Violation::VARIANTS.iter().copied().zip(counts)
    }
}
