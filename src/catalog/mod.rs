//! In-memory caches of namespace configurations and access keys, and the checks based on them:
//! authorization, rate limits, quotas and home regions.
//!
//! All checks use only local state. Locks on the caches are never held across an await.

pub mod access;
pub mod authorizer;
pub mod consumers;
pub mod homes;
pub(crate) mod iam_values;
pub mod key_usage;
pub mod loader;
pub mod namespace_usage;
pub mod namespaces;
pub mod quotas;
pub mod restore;
mod system_records;
