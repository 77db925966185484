//! Clients that write and delete data, and check the results.

pub mod basic;
pub mod collections;
pub mod deletion;
pub mod packing;
pub mod placements;
pub mod sinks;
