//! Log shipping, with one shipper per remote node. A shipper tails the logs, sends batches and
//! advances watermarks on durable acknowledgment.
//!
//! Heartbeats go to every remote node. Commits go from a partition's local leader to its remote
//! leader, as identified by that node's heartbeats (decision 0018). They stay in the log while no
//! remote leader is known. In a single-node region, the node leads every partition.
//!
//! Remote failures never block local writes, because a partition only notifies shippers that its
//! log has grown.

mod actor;
mod backlog;
mod batches;
mod handle;
mod heartbeat;
mod message;
mod pump;
mod receipts;
#[cfg(test)]
mod route_test;
mod session;
mod shared;
mod streams;

pub(crate) use actor::start;
pub(crate) use handle::ShipperHandle;
pub use handle::Shippers;
pub(crate) use message::{Connected, ShipperMessage};
pub use shared::ShipperShared;
pub(super) use streams::{open_lanes, run_streams};
