//! The composition root, which assembles a node from its configuration, runs it and stops it. Lower
//! layers do not depend on the choice of port implementations, so the simulator can run the same
//! components.

mod access;
mod assemble;
#[cfg(test)]
mod barriers_test;
mod bootstrap;
#[cfg(test)]
mod buckets_test;
#[cfg(test)]
mod callbacks_test;
mod cold;
mod configuration;
mod consumer_metrics;
#[cfg(test)]
mod default_scheme_test;
#[cfg(test)]
mod departures_test;
#[cfg(test)]
mod drop_test;
mod durability_metrics;
#[cfg(test)]
mod durability_test;
#[cfg(test)]
mod elections_test;
mod encryption;
mod erasure_metrics;
#[cfg(test)]
mod escrow_test;
#[cfg(test)]
mod exposure_test;
#[cfg(test)]
mod failover_test;
mod fence;
#[cfg(test)]
mod forward_test;
#[cfg(test)]
mod groups_test;
#[cfg(test)]
mod hubs_test;
#[cfg(test)]
mod hung_disk_test;
#[cfg(any(test, feature = "testing"))]
pub(crate) mod kit;
mod metrics;
pub(crate) mod metrics_page;
#[cfg(test)]
mod missing_objects_test;
mod object_metrics;
#[cfg(test)]
mod object_transfer_test;
#[cfg(test)]
mod objects_test;
mod open;
mod open_files;
mod options;
mod otlp;
#[cfg(test)]
mod packs_test;
#[cfg(test)]
mod partial_test;
mod peers;
#[cfg(test)]
pub(crate) mod placed_features_test;
pub(crate) mod placements;
mod ports;
#[cfg(test)]
mod proxied_dependencies_test;
#[cfg(test)]
mod purge_test;
#[cfg(test)]
mod quarantine_test;
#[cfg(test)]
mod quota_test;
#[cfg(test)]
mod raft_restart_test;
#[cfg(test)]
mod regions_test;
mod reloadable_server;
mod request_metrics;
#[cfg(test)]
mod restart_test;
#[cfg(test)]
mod scrub_test;
#[cfg(test)]
mod search_test;
#[cfg(test)]
mod secondaries_test;
mod servers;
#[cfg(test)]
mod sessions_test;
#[cfg(test)]
mod space_test;
#[cfg(test)]
mod stale_state_test;
mod start;
mod start_error;
#[cfg(test)]
mod stolen_certificate_test;
mod telemetry;
#[cfg(test)]
pub(crate) mod test_cluster;
#[cfg(test)]
mod upgrades_test;
#[cfg(test)]
mod uploads_test;
pub mod verify;
#[cfg(test)]
mod visibility_test;
pub(crate) mod wiring;
mod worker_metrics;
#[cfg(test)]
mod workers_test;

pub use assemble::{Engine, NodeHooks};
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
