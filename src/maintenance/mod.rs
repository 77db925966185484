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
pub(crate) mod holds;
mod log_allowances;
mod purge;
pub(crate) mod reclaim;
pub(crate) mod redaction;
mod repair;
mod replicas;
mod retention;
mod scrubber;
mod search_index;
mod search_usage;
mod verify;
pub mod watch;

pub(crate) use compare::Comparer;
pub(crate) use conflict_log::ConflictLogTrimmer;
pub(crate) use log_allowances::LogAllowances;
pub(crate) use purge::Purger;
pub(crate) use replicas::ReplicaFinder;
pub(crate) use retention::RetentionPlanner;
pub(crate) use scrubber::Scrubber;
pub(crate) use search_index::SearchIndexer;
pub(crate) use search_usage::SearchMeter;
pub(crate) use verify::Verifier;
