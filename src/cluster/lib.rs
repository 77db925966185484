//! A node's view of its cluster: topology, metadata, health, and requests to other nodes.
//!
//! This crate builds on `atoll-storage`, `atoll-net` and `atoll-auth`. It holds the state that
//! `atoll-replication` publishes, and that `atoll-coordinator` and higher crates read.
//!
//! # Design
//!
//! Each engine has an `EngineState`, from which its components clone the handles that they use. All
//! engines of a node share one `ClusterCatalogs` (decision 0125).
//!
//! Settings and access keys replicate as system records. After a partition changes such a record,
//! `CatalogLoader` updates the in-memory catalogs, which requests consult without I/O.
//!
//! # Modules
//!
//! - `state`: regions, links, nodes, Raft groups and partitions.
//! - `tables`: typed access to system records (decision 0129).
//! - `metadata`: the catalogs, authorization, quotas, rate limits and home regions.
//! - `rpc`: handshakes, typed calls, broadcasts and tunnels (decision 0127).
//! - `health`: health checks and status reports (decision 0016).
//! - `engine_state`: the construction of the shared handles.
//!
//! # Invariants
//!
//! - `RegionTable` is the only writer of the region list (decision 0064).
//! - A region counts as one replica, regardless of its number of nodes.
//! - A feature level is durable before it takes effect (decision 0094).
//!
//! # Making changes
//!
//! - **A peer request:** append a variant to `PeerRequest` in `atoll-core`, declare its response in
//!   `rpc/calls.rs`, and handle it in the `PeerHandler` of `atoll-node`.
//! - **A namespace setting:** extend `StoredSetting` in `atoll-core`, apply it in
//!   `metadata/namespaces/records.rs`, and write it in the coordinator's `namespaces/settings.rs`.
//! - **A bucket setting:** the catalog caches each `Bucket` as a whole, so it needs no change.
//! - **A system table:** follow the steps in `tables/mod.rs`.
//! - **A health problem:** call `Conditions::set` from the component that detects the problem.

mod engine_state;
pub mod health;
#[doc(hidden)]
pub mod internals;
pub mod metadata;
pub mod rpc;
pub mod state;
pub mod tables;

pub use engine_state::{EngineState, EngineStateParts};
