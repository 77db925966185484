//! Cluster configuration: `regions.toml`, parsed once into validated types.
//!
//! This module defines the meaning, range and default of each option. A [`ClusterConfig`] has
//! passed every check, so other modules do not validate it again. Errors report the file, line,
//! field and a suggested fix.
//!
//! Only [`ClusterConfig::load`] performs I/O. The module must not resolve names, open sockets or
//! read the environment.
//!
//! - [`types`]: the validated configuration and its lookup methods.
//! - [`options`]: the optional tables and their defaults.
//! - [`host_port`]: unresolved addresses.
//! - [`link`]: simulated network conditions for `atoll wan`.
//! - `nodes`: additional nodes for `atoll dev --nodes`.
//! - `storage`: disks, erasure coding and the cold tier.
//! - [`error`]: error types.
//! - `raw`, `source`, `parse` and `parse_links`: the parser.

pub mod changes;
mod destinations;
pub mod dns;
mod encryption;
pub mod error;
pub mod host_port;
mod hubs;
pub mod link;
mod nodes;
pub mod oidc;
pub mod options;
mod parse;
mod parse_links;
mod parse_roles;
mod placement;
mod raw;
mod source;
mod storage;
pub mod types;

#[cfg(test)]
mod link_test;
#[cfg(test)]
mod parse_test;
#[cfg(test)]
mod validation_test;

pub use destinations::{
    BackupConfig, BackupLocation, BackupTarget, Delivery, SaslMechanism, SinkConfig, SinkProtocol,
};
pub use encryption::{EncryptionConfig, RootKeyConfig, VaultConfig};
pub use error::{ConfigError, FieldError};
pub use host_port::HostPort;
pub use link::{Direction, LinkShape};
pub use options::{
    ClockOptions, HttpOptions, HttpsOptions, ObjectsOptions, ProxyOptions, ReplicationOptions, StorageOptions,
};
pub use storage::{ColdConfig, DiskConfig};
pub use types::{ClusterConfig, NodeConfig, RegionConfig};
