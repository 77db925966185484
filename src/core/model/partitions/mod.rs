//! The mapping of records to partitions, and the state and digest of a partition.
//!
//! A partition is the unit of ordering, atomicity and replication. Replicas that have applied the
//! same changes have the same digest, so a different digest indicates corruption.
//!
//! - `partitioning`, `partition_set`: the permanent mapping of records, and sets of partitions.
//! - `partition`, `entry`: the applied state, and the unit in which that state advances.
//! - `digest`, `repair`, `reconciliation`: detection and repair of corrupt rows (decision 0029).

pub mod digest;
pub mod entry;
pub mod partition;
pub mod partition_set;
pub mod partitioning;
pub mod reconciliation;
pub mod repair;
