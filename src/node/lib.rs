//! The composition root, which assembles a node from its configuration, runs it and stops it. Lower
//! layers do not depend on the choice of port implementations, so the simulator can run the same
//! components.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

mod access;
mod assemble;
pub mod bootstrap;
mod cold;
mod configuration;
mod encryption;
mod fence;
pub mod metrics;
mod open;
mod open_files;
mod options;
mod otlp;
pub mod peer_requests;
mod peers;
pub mod placements;
pub mod ports;
mod reloadable_server;
mod servers;
mod start;
pub mod start_error;
mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod test_kit;
pub mod verify;
pub mod wiring;

pub use assemble::{Engine, NodeHooks};
pub use atoll_api::DevCluster;
pub use configuration::{ConfigFile, LoadConfig, version_of};
pub use encryption::{KeyError, add_root_key, load_cipher};
pub use fence::CommitGate;
pub use options::NodeOptions;
pub use otlp::{OtlpError, OtlpSink};
pub use placements::{EngineStorage, ParentEngine, PlacementStorage};
pub use ports::NodePorts;
pub use reloadable_server::ReloadableServer;
pub use start::Node;
pub use start_error::StartError;
pub use telemetry::{LogGuard, init_telemetry};
pub use wiring::handles::Handles;

/// The parts of a node's HTTP server that development tools reuse.
pub mod http {
    pub use atoll_api::problem::{Code, Problem};
    #[cfg(any(test, feature = "testing"))]
    pub use atoll_api::server::{ConnectionLimits, Server};
}
