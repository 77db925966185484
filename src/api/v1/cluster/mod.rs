//! Cluster administration endpoints (`/v1/cluster`).
//!
//! Operators can inspect node status and data digests, and pause or resume replication links.
//! Tenant admins can manage their tenant's access keys and read the tenant's conflict log.

pub mod audit;
pub mod backups;
pub mod configuration;
pub mod conflict_restore;
pub mod conflicts;
pub mod consumers;
pub mod departures;
pub mod digest;
pub mod dns;
pub mod durability;
pub mod encryption;
pub mod erasures;
pub mod exposure;
pub mod homes;
pub mod keys;
pub mod kms;
pub mod link_caps;
pub mod links;
pub mod merge_handlers;
pub mod missing_objects;
pub mod nodes;
pub mod placements;
pub mod quarantine;
pub mod recovery;
pub mod regions;
mod remote_region;
pub mod roles;
pub mod scrub;
pub mod sinks;
pub mod status;
pub mod storage;
pub mod tenants;
pub mod unshipped;
pub mod upgrade;
pub mod workers;
