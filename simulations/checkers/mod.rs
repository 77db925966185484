//! Invariant checkers. Each checker has its own file and is a pure function of a run's evidence.
//!
//! - `durability` (a): every acknowledged write was durable in its region before the response,
//!   matches the request and reaches every region. It ends up visible, causally superseded or
//!   preserved in the conflict logs. Without logs, uses responses, final reads and conflict logs,
//!   and misses writes that an operation with an unknown outcome may have superseded.
//! - `phantom_writes` (a): no write is applied twice or after rejection, and nothing is logged or
//!   read before it is requested. Uses logs and reads. Skips system and expiring records.
//! - `final_state` (a, b): final rows, listing indexes and reads match the reference model.
//!   Requires logs and converged regions.
//! - `convergence` (b): regions reach identical rows, indexes, version vectors, digests and reads
//!   in time. Errors common to all regions are left to `final_state`.
//! - `counters` (c): a counter equals the sum of acknowledged additions that were not reset, with
//!   unknown outcomes counted at most once. Without logs, checks bounds (exact sums if few outcomes
//!   are unknown) and cannot determine which additions a concurrent reset observed.
//! - `batches` (k): a batch's changes are contiguous in one commit or absent, and registers written
//!   only in pairs end up matching. Without logs, misses partial batches that were later
//!   overwritten, so clients also list pairs during the run.
//! - `resurrection` (d): causally removed or replaced data is never stored or read again. Without
//!   logs, uses only provable causality and misses removals in other regions.
//! - `purges` (d): a purge removes only causally stable tombstones and expiring values, and takes
//!   effect in every region. Requires logs. Does not check expiration times.
//! - `causal_delivery` (e): logs are causally ordered, have no gaps or duplicates, and match and
//!   follow their origins. Timestamps increase. Requires logs. No order is guaranteed across
//!   partitions.
//! - `watermarks` (f): advertised version vectors were durable, without gaps, when sent. Requires
//!   logs and sent messages.
//! - `clock_promises` (l): later commits exceed their region's closed timestamp. Requires logs and
//!   sent messages.
//! - `session_guarantees` (g): read your writes, monotonic reads, monotonic writes and writes
//!   follow reads, per session and partition. Cannot determine which of several adds made a member
//!   visible. Without logs, checks versions and unremoved members and fields, and skips reads of
//!   deleted registers.
//! - `freshness` (g): `global_quorum` requests observe earlier writes at that level, and no read is
//!   staler than its `Atoll-Staleness-Ms`. Requires logs. Only detects staleness evident from a
//!   single read.
//! - `linearizability` (h): reads, writes, preconditions and rejections match the region's log
//!   order and real time, including across home region changes. Cannot distinguish the tags of
//!   counter states with equal values. Without logs, runs a bounded search that covers only
//!   registers written by one region.
//! - `bounds` (i): no gauge exceeds its limit. Resources without a gauge are not checked.
//! - `health` (k): health improves only after the stabilization period, which bounds flapping. Uses
//!   each monitor's recorded transitions.
//! - `digests` (j): final partition digests match a full scan, and the root matches the partition
//!   digests.
//!
//! `analysis` computes shared facts from an independent interpretation of the logs, `causality`
//! infers causality without logs, and `situations` measures coverage. All checkers assume that
//! register and field values are unique, that each client runs one operation at a time, and that
//! member and field listings fit in one page.
//!
//! Checkers favor soundness: an undecidable case is not reported. The unit tests cover violations
//! that the mutation corpus does not produce, and checking without logs.

mod analysis;
mod batches;
mod bounds;
mod causal_delivery;
mod causality;
mod clock_promises;
mod convergence;
mod counters;
mod digests;
mod durability;
mod durability_without_logs;
mod final_state;
mod freshness;
mod health;
mod linearizability;
mod phantom_writes;
mod preconditions;
mod purges;
mod register_histories;
mod report;
mod resurrection;
mod resurrection_without_logs;
mod session_guarantees;
mod sessions_without_logs;
pub(crate) mod situations;
mod watermarks;
mod wing_gong;

#[cfg(test)]
mod batches_test;
#[cfg(test)]
mod causal_delivery_test;
#[cfg(test)]
mod clock_promises_test;
#[cfg(test)]
mod counters_test;
#[cfg(test)]
mod durability_test;
#[cfg(test)]
mod ends_test;
#[cfg(test)]
mod final_state_test;
#[cfg(test)]
mod homes_test;
#[cfg(test)]
mod linearizability_test;
#[cfg(test)]
mod phantom_writes_test;
#[cfg(test)]
mod preconditions_test;
#[cfg(test)]
mod random_test;
#[cfg(test)]
mod resurrection_test;
#[cfg(test)]
mod session_guarantees_test;
#[cfg(test)]
mod situations_test;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod wing_gong_test;

use crate::evidence::Violation;

pub use analysis::Analysis;
use report::Report;

/// A checker, which appends violations to the report.
type Check = fn(&Analysis<'_>, &mut Report);

/// All checkers, by name.
const CHECKERS: [(&str, Check); 17] = [
    ("durability", durability::check),
    ("phantom_writes", phantom_writes::check),
    ("final_state", final_state::check),
    ("convergence", convergence::check),
    ("counters", counters::check),
    ("batches", batches::check),
    ("resurrection", resurrection::check),
    ("purges", purges::check),
    ("causal_delivery", causal_delivery::check),
    ("watermarks", watermarks::check),
    ("clock_promises", clock_promises::check),
    ("session_guarantees", session_guarantees::check),
    ("freshness", freshness::check),
    ("linearizability", linearizability::check),
    ("bounds", bounds::check),
    ("digests", digests::check),
    ("health", health::check),
];

/// Runs every checker and returns all violations.
pub fn check_all(analysis: &Analysis<'_>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (name, check) in CHECKERS {
        let mut report = Report::default();
        check(analysis, &mut report);
        violations.extend(report.into_violations(name));
    }
    violations
}
