//! State machines for cross-region replication: shipping, buffering, catch-up and log retention.

pub mod catch_up;
pub mod filling;
pub mod inbox;
#[cfg(test)]
mod inbox_test;
pub mod lag;
pub mod leadership;
pub mod naming;
pub mod outbox;
pub mod pace;
pub mod retention;
pub mod standstill;
