//! In-memory caches of namespace configurations and access keys, and the checks based on them:
//! authorization, rate limits, quotas and home regions.
//!
//! All checks use only local state. Locks on the caches are never held across an await.

pub mod access;
pub mod authorizer;
pub mod bindings;
pub mod cluster_catalogs;
pub mod consumers;
pub mod dns_drains;
mod fence;
pub mod homes;
pub mod key_usage;
pub mod kms_keys;
pub mod link_caps;
pub mod loader;
pub mod merge_handlers;
pub mod namespace_usage;
pub mod namespaces;
pub mod quotas;
pub mod restore;
pub mod retention_caps;
pub mod revocations;
pub mod scope;
pub mod tenant_names;
