//! Cluster administration endpoints (`/v1/cluster`).
//!
//! Operators can inspect node status and data digests, and pause or resume replication links.
//! Tenant admins can manage their tenant's access keys and read the tenant's conflict log.

pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod configuration;
pub(crate) mod conflict_restore;
pub(crate) mod conflicts;
pub(crate) mod consumers;
pub(crate) mod departures;
pub(crate) mod digest;
pub(crate) mod dns;
pub(crate) mod durability;
pub(crate) mod encryption;
pub(crate) mod erasures;
mod exposure;
pub(crate) mod homes;
pub(crate) mod imports;
pub(crate) mod invites;
pub(crate) mod keys;
pub(crate) mod kms;
pub(crate) mod link_caps;
pub(crate) mod links;
pub(crate) mod merge_handlers;
pub(crate) mod missing_objects;
pub(crate) mod nodes;
pub(crate) mod placements;
pub(crate) mod quarantine;
pub(crate) mod recovery;
pub(crate) mod regions;
mod remote_region;
pub(crate) mod roles;
pub(crate) mod scrub;
pub(crate) mod sinks;
pub mod status;
pub(crate) mod storage;
pub(crate) mod tenants;
mod unshipped;
pub(crate) mod upgrade;
pub(crate) mod workers;
