//! Cluster configuration: `regions.toml`, parsed once into validated types.
//!
//! This module defines the meaning, range and default of each option. A [`ClusterConfig`] has
//! passed every check, so other modules do not validate it again. Errors report the file, line,
//! field and a suggested fix.
//!
//! Only the `load` functions perform I/O. The module must not resolve names, open sockets or
//! read the environment.
//!
//! - [`types`]: the validated configuration and its lookup methods.
//! - [`options`]: the optional tables and their defaults.
//! - [`host_port`]: unresolved addresses.
//! - [`link`]: simulated network conditions for `atoll wan`.
//! - `nodes`: additional nodes for `atoll dev --nodes`.
//! - `public`: public URLs and website domains.
//! - `cors`: the web origins that may use the record API.
//! - `storage`: disks, erasure coding and the cold tier.
//! - `settings`: overrides from flags and the environment.
//! - [`error`]: error types.
//! - `raw`, `source`, `parse` and `parse_links`: the parser.

mod changes;
mod cors;
mod destinations;
mod dns;
mod encryption;
mod error;
mod host_port;
mod hubs;
mod link;
mod nodes;
mod oidc;
mod options;
mod parse;
mod parse_links;
mod parse_roles;
mod parse_units;
mod placement;
mod public;
mod raw;
mod settings;
mod source;
mod storage;
mod types;
pub mod units;

#[cfg(test)]
mod link_test;
#[cfg(test)]
mod parse_test;
#[cfg(test)]
mod validation_test;

pub use destinations::{
    BackupConfig, BackupLocation, BackupTarget, Delivery, SaslMechanism, SinkConfig, SinkProtocol,
};
pub use dns::{DnsConfig, DnsRegionConfig, GeoLocation, NameServerConfig, S3_LABEL};
pub use encryption::{EncryptionConfig, RootKeyConfig, VaultConfig};
pub use error::{ConfigError, FieldError};
pub use host_port::HostPort;
pub use host_port::HostPortError;
pub use link::{Bandwidth, LinkChange, Quantity};
pub use link::{Direction, LinkShape};
pub use oidc::{ClaimRule, JwtAlgorithm, OidcConfig, secure_url};
pub use options::{AuditOptions, PlainHttp};
pub use options::{
    ClockOptions, HttpOptions, HttpsOptions, ObjectsOptions, ProxyOptions, ReplicationOptions, StorageOptions,
};
pub use public::{Api, PublicUrl};
pub use settings::{Setting, Settings};
pub use storage::{ColdConfig, DiskConfig};
pub use types::{ClusterConfig, NodeConfig, RegionConfig};
