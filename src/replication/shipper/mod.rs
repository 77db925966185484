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
mod connection;
mod handle;
mod message;
mod pump;
mod route;
mod streams;

use std::time::Duration;

pub(crate) use actor::{ShipperActor, ShipperArguments};
pub use handle::ShipperHandle;
pub(crate) use message::{Connected, ShipperMessage};
pub(super) use streams::{open_lanes, run_streams};

/// Delay before retrying a partition that the peer rejected or whose log could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(1);
