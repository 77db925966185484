//! Routes and executes client and operator requests, and enforces their consistency guarantees.
//!
//! The coordinator is independent of client protocols. Nodes forward requests in the same form and
//! execute them in the same way.
//!
//! ```text
//! Executor ──> Guarantees::enter ──> Reader, Writer or Settings ──> Guard::finish ──> Response
//!                  └──> Forwarder ──> another region (Regions)
//!                           ├───────> another node (NodeForwarder)
//!                           └───────> several nodes that together hold the data (Gatherer)
//! ```
//!
//! If a guarantee cannot be met in time, the request fails with an error that states whether the
//! write was applied. It never succeeds with a weaker guarantee.
//!
//! Access keys, audit log heads, operator queries and peer requests are built on the executor.
//! Object chunks bypass it. `node/wiring/coordinator.rs` creates all components in dependency
//! order, and their fields are visible to the crate only for that purpose.

pub(crate) mod access_keys;
pub(crate) mod admitter;
pub(crate) mod agreement;
pub(crate) mod audit_head;
pub(crate) mod bandwidth;
pub(crate) mod barriers;
pub(crate) mod bindings;
pub(crate) mod buckets;
pub(crate) mod chunk_reads;
pub(crate) mod chunk_replicator;
pub mod configuration;
pub(crate) mod confirmations;
pub(crate) mod consistency;
pub(crate) mod departure_survey;
pub(crate) mod departures;
pub(crate) mod digest;
pub(crate) mod dropped_data;
pub(crate) mod durability;
pub(crate) mod elections;
pub mod encryption;
pub(crate) mod escrow;
mod execution;
pub mod executor;
pub(crate) mod exposure;
pub(crate) mod failover;
pub(crate) mod forward;
pub(crate) mod forwarded_writes;
pub(crate) mod frontiers;
pub(crate) mod gather;
pub(crate) mod global_quorum;
pub(crate) mod handovers;
pub(crate) mod home_claims;
pub(crate) mod iam;
pub(crate) mod inspector;
pub(crate) mod kms_keys;
pub(crate) mod local_chunks;
mod locks;
pub(crate) mod lookups;
pub(crate) mod membership;
pub(crate) mod merge_handlers;
pub(crate) mod missed_bindings;
pub(crate) mod node_admin;
pub(crate) mod node_forwarder;
pub(crate) mod peers;
pub(crate) mod placement_admin;
pub mod placements;
pub(crate) mod protection;
pub(crate) mod proxied;
mod quorum_chunks;
pub(crate) mod reader;
pub(crate) mod region_admin;
pub(crate) mod region_log;
pub(crate) mod regions;
pub(crate) mod relay;
pub(crate) mod release_gate;
pub(crate) mod replicas;
pub(crate) mod replication_admin;
pub(crate) mod response;
pub(crate) mod retries;
pub(crate) mod rollback_check;
pub(crate) mod rollback_survey;
pub(crate) mod session_requests;
pub(crate) mod sessions;
pub(crate) mod settings;
pub(crate) mod settings_store;
pub(crate) mod staleness;
mod tenant_names;
pub(crate) mod upgrades;
pub(crate) mod usage;
pub(crate) mod writer;
