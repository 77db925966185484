//! In-memory caches of namespace configurations and access keys, and the checks based on them:
//! authorization, rate limits, quotas and home regions.
//!
//! All checks use only local state. Locks on the caches are never held across an await.

pub mod access;
pub mod authorizer;
pub mod bindings;
pub mod consumers;
pub(crate) mod dns_drains;
mod fence;
pub mod homes;
pub(crate) mod iam_values;
pub mod key_usage;
pub(crate) mod kms_keys;
pub(crate) mod link_caps;
pub mod loader;
pub(crate) mod merge_handlers;
pub mod namespace_usage;
pub mod namespaces;
pub mod quotas;
pub mod restore;
pub(crate) mod retention_caps;
pub(crate) mod revocations;
pub mod scope;
pub(crate) mod system_records;
pub(crate) mod tenant_names;
