//! The cluster layer of Atoll.

pub mod engine_state;
pub mod health;
pub mod metadata;
pub mod rpc;
pub mod state;
pub mod tables;
