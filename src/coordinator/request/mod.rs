//! Admits a request and executes it on the replicas of this node.

pub mod admitter;
pub mod escrow;
pub mod execution;
pub mod executor;
pub mod forwarded;
pub mod locks;
pub mod reader;
pub mod replicas;
pub mod response;
pub mod writer;
