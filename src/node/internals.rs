//! Items that only tests and benchmarks use. Production code must not import them.

pub use crate::bootstrap::{Joined, join_region, prepare_store, stored_bootstrap};
pub use crate::metrics::workers::render_workers;
pub use crate::placements::{Engines, PlacementEngine};
pub use crate::ports::NodePorts;
pub use crate::start_error::StartError;
pub use atoll_api::{ConnectionLimits, Server};
