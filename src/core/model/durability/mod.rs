//! Computes how many more failures a region's data can survive (decision 0097).
//!
//! A survey describes each partition and each referenced chunk as a [`Redundancy`]. [`DurabilityFindings`]
//! sums them up for status reports, probes and metrics. A [`Check`] evaluates the same evidence
//! without some nodes, for commands that stop or remove them.

mod check;
#[cfg(test)]
mod durability_test;
mod findings;
mod redundancy;

pub use check::{Check, Intent};
pub use findings::{DurabilityFindings, DurabilityState, Tally};
pub use redundancy::{Elsewhere, Holders, Redundancy};
