//! Clients that write and delete data, and check the results.

pub mod basic;
pub mod collections;
pub mod deletion;
pub mod merges;
pub mod packing;
pub mod placements;
pub mod scores;
pub mod search;
pub mod sinks;
