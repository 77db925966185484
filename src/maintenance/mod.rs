//! Periodic background work: truncating the partition logs and the conflict log ([`retention`]),
//! reclaiming space on a full disk (`reclaim`), scrubbing rows and comparing replicas (`scrubber`,
//! `compare`), and monitoring the region's health ([`watch`]).
//!
//! No request waits for this work. It must not modify rows directly: all changes go through the
//! partitions.

mod compare;
mod conflict_log;
pub(crate) mod reclaim;
pub mod retention;
pub(crate) mod scrubber;
pub mod watch;
