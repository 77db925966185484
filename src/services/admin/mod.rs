//! Operator commands and jobs for nodes, regions, placements and upgrades.

mod bandwidth;
mod bucket_deletions;
mod configuration;
pub(crate) mod departure_scan;
pub(crate) mod departure_survey;
mod departures;
pub(crate) mod dropped_data;
pub(crate) mod durability;
mod encryption;
pub mod exposure;
mod inspector;
mod node_admin;
mod placement_admin;
mod region_admin;
mod replication_admin;
mod upgrades;
pub(crate) mod usage;

pub use bandwidth::BandwidthAllocator;
pub use configuration::{ConfigProvider, ConfigurationView, FixedConfiguration, ReloadMode};
pub use departure_survey::DepartureSurvey;
pub use departures::Departures;
pub use durability::{DurabilitySurveyor, Inventory, decode_regional_request};
pub use encryption::{EncryptionAdmin, EncryptionView, RewrapMode};
pub use inspector::Inspector;
pub use node_admin::{NodeAdmin, OtherRegions, QuorumRecoveryMode};
pub use placement_admin::PlacementAdmin;
pub use region_admin::{RegionAdmin, RegionView};
pub use replication_admin::ReplicationAdmin;
pub use upgrades::{NodeLevel, UpgradeSurvey, Upgrades};
