//! State machines for cross-region replication: shipping, buffering, catch-up and log retention.
//!
//! The partition log serves as the send queue. A peer that needs truncated entries receives rows
//! through a resync instead (decision 0027). `atoll_replication` drives these state machines.
//!
//! - `outbox`, `pace`, `leadership`: the contents, timing and destination of each batch.
//! - `inbox`, `stall`: causal ordering of received commits, and detection of lost commits.
//! - `vector_stream`: compression of the version vectors in acknowledgments and heartbeats.
//! - `lag`, `catch_up`: replication lag, and the estimated time until it ends.
//! - `retention`, `resync`: log truncation, and the choice of a resync source.
//! - `incarnation`: whether a restarted region can keep its replica ID.

pub mod catch_up;
pub mod inbox;
#[cfg(test)]
mod inbox_test;
pub mod incarnation;
pub mod lag;
pub mod leadership;
pub mod outbox;
pub mod pace;
pub mod resync;
pub mod retention;
pub mod stall;
pub mod vector_stream;
