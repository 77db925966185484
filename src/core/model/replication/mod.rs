//! State machines for cross-region replication: shipping, buffering, catch-up and log retention.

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
