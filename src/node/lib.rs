//! The composition root, which assembles a node from its configuration, runs it and stops it. Lower
//! layers do not depend on the choice of port implementations, so the simulator can run the same
//! components.
//!
//! ```text
//! Node                     listeners, transport, open stores, keys, audit log (start.rs)
//! └─ NodeCore              rebuilt by a reload, and run directly by tests (node_core.rs)
//!    ├─ ApiService         handles the HTTP requests for all engines
//!    ├─ ClusterMetadata    catalogs and services that all engines share
//!    ├─ Engine             the global engine (engine/)
//!    └─ PlacementHost      one more Engine for each placement (placements/)
//! ```
//!
//! The coordinator, objects and services crates create their components and start their workers in
//! `construction.rs`. `wiring/` connects the remaining layers. See decision 0125.
//!
//! # Lifecycle
//!
//! [`Node::start`] opens the data directory and the listeners, and builds a [`NodeCore`]. Each
//! engine joins its region, opens its partitions, and then starts Raft, replication and its
//! workers. [`Node::reload`] replaces the core while the stores stay open and HTTP requests queue.
//! [`Node::stop`] stops admission and lets in-flight requests finish before it stops the core.
//!
//! A node bootstraps its region before it starts any component that writes (decision 0018). A
//! [`CommitGate`] prevents stopped components from writing concurrently with their replacements.
//!
//! # Modules
//!
//! - `start`, `open`, `encryption`, `cold`, `servers`, `reloadable_server`: process resources.
//! - `options`, `configuration`, `access`, `open_files`, `forced_incarnation`: startup settings
//!   and reloads.
//! - `node_core`, `ports`, `hooks`, `fence`: the part of a node that runs on abstract ports.
//! - `engine`, `bootstrap`, `peers`, `wiring`, `placements`: the construction of engines.
//! - `peer_requests`: authorization and dispatch of requests from other nodes.
//! - `metrics`, `telemetry`, `otlp`: metrics, logs and traces.
//! - `verify`: the offline check of a data directory.
//!
//! # Making changes
//!
//! - **A component or worker:** add it to the `construction.rs` of its crate. Components of
//!   `atoll_replication` are built in `wiring/` instead. If a service needs its own supervisor,
//!   create the subtree in `engine/base.rs`, and start and stop the service in `engine/mod.rs`.
//! - **A request between nodes:** dispatch it in `peer_requests.rs`, and supply the component that
//!   handles it in `wiring/peer_requests.rs`.
//! - **A metric:** write it in the matching file of `metrics/`, and run
//!   `scripts/ci/docs --generate` to update the metrics reference.
//! - **A port:** add it to `ports.rs`, and supply it in `start.rs`, `test_kit.rs` and
//!   `simulations/world/boot.rs`.
// Proving that a future is `Send` descends through every component that it references.
#![recursion_limit = "256"]

mod access;
mod bootstrap;
mod cold;
mod configuration;
mod encryption;
mod engine;
mod fence;
mod forced_incarnation;
mod hooks;
#[doc(hidden)]
pub mod internals;
pub mod metrics;
mod node_core;
mod open;
mod open_files;
mod options;
mod otlp;
mod peer_requests;
mod peers;
mod placements;
mod ports;
mod reloadable_server;
mod renewal;
mod servers;
mod start;
mod start_error;
mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod test_kit;
pub mod verify;
mod wiring;

pub use atoll_api::DevCluster;
pub use configuration::{ConfigFile, LoadConfig, version_of};
pub use encryption::{ActiveDataKey, KeyDirectories, KeyError, KeyFiles, add_root_key, load_cipher};
pub use engine::{EngineComponents, EngineSeed};
pub use fence::CommitGate;
pub use hooks::NodeHooks;
pub use node_core::NodeCore;
pub use options::NodeOptions;
pub use otlp::{OtlpError, OtlpSink};
pub use placements::{EngineStorage, PlacementStorage};
pub use ports::NodePorts;
pub use reloadable_server::ReloadableServer;
pub use start::{BeforeServing, Node};
pub use start_error::StartError;
pub use telemetry::{LogEncoding, LogGuard, init_telemetry};

// Development tools respond with the error format of the API.
pub use atoll_api::{Code, Problem};
