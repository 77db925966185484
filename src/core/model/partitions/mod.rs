//! The mapping of records to partitions, and the state and digest of a partition.
//!
//! A partition is the unit of ordering, atomicity and replication. Replicas that have applied the
//! same changes have the same digest, so a different digest indicates corruption.
//!
//! - `partitioning`, `partition_set`: the permanent mapping of records, and sets of partitions.
//! - `partition`, `entry`: the applied state, and the unit in which that state advances.
//! - `digest`, `repair`, `reconciliation`: detection and repair of corrupt rows (decision 0029).

pub(crate) mod digest;
mod entry;
pub mod partition;
mod partition_set;
mod partitioning;
mod reconciliation;
pub mod repair;

pub use digest::{DigestSum, DigestTree, DigestUpdate, LeafId, RowHasher, combined_root};
pub use entry::{AgedOutcome, DecidedOutcome, Entry, Redaction, ResyncStep};
pub use partition_set::{PartitionScope, PartitionSet};
pub use partitioning::{SYSTEM_PARTITION, after_hash_tag, are_colocated, hashed_part, partition_of};
pub use reconciliation::{Reconciliation, ReplicaRows, reconcile};
