//! Periodic background work: truncating the partition logs and the conflict log (`retention`),
//! purging tombstones and expired values (`purge`), reclaiming disk space (`reclaim`), scrubbing
//! rows and comparing replicas (`scrubber`, `verify`, `compare`), building search indexes
//! (`search_index`), and monitoring the region's health ([`watch`]).
//!
//! No request waits for this work. It must not modify rows directly: all changes go through the
//! partitions.

mod compare;
mod conflict_log;
mod error;
mod holds;
mod lifecycle_index;
mod log_allowances;
mod purge;
pub mod reclaim;
mod redaction;
mod repair;
mod replicas;
mod retention;
mod scrubber;
mod search_index;
mod search_usage;
mod verify;
pub mod watch;

pub use compare::Comparer;
pub use conflict_log::ConflictLogTrimmer;
pub use holds::{ERASURE_DELAY_MS_MAX, Holds, REGISTRATION_TIME, RETENTION_DURING_ERASURE};
pub use lifecycle_index::LifecycleIndexer;
pub use log_allowances::LogAllowances;
pub use purge::Purger;
pub use redaction::{Readers, RedactionSelection, Redactor};
pub use replicas::ReplicaFinder;
pub use retention::RetentionPlanner;
pub use scrubber::Scrubber;
pub use search_index::SearchIndexer;
pub use search_usage::SearchMeter;
pub use verify::Verifier;
