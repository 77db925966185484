//! The mapping of records to partitions, and the state and digest of a partition.

pub mod digest;
pub mod entry;
pub mod partition;
pub mod partition_set;
pub mod partitioning;
pub mod reconciliation;
pub mod repair;
