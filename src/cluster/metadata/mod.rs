//! In-memory caches of namespace configurations and access keys, and the checks based on them:
//! authorization, rate limits, quotas and home regions.
//!
//! All checks use only local state. Locks on the caches are never held across an await.

mod access;
mod archive_horizon;
mod authorizer;
mod bindings;
mod cluster_catalogs;
mod consumers;
mod dns_drains;
mod fence;
mod homes;
mod key_usage;
pub mod kms_keys;
mod link_caps;
mod loader;
pub mod merge_handlers;
mod namespace_usage;
pub mod namespaces;
mod quotas;
mod restore;
pub(crate) mod retention_caps;
mod revocations;
mod scope;
mod tenant_names;

pub use access::{AccessCatalog, AccessRules, KeyHolder};
pub use authorizer::{Authorizer, PolicyBudget};
pub use cluster_catalogs::ClusterCatalogs;
pub use consumers::{ConsumerCatalog, ConsumerStatus};
pub use dns_drains::{DNS_DRAINS, DnsDrain};
pub use homes::{HomeRequestGuard, Homes, NotHome};
pub use key_usage::{KeyUsage, RateLimiter, TenantUsage, TooManyRequests};
pub use link_caps::LinkCaps;
pub use loader::CatalogLoader;
pub use quotas::Quotas;
pub use restore::RestoreState;
pub use retention_caps::{RETENTION_CAPS, RetentionCaps};
pub use scope::EngineScope;
pub use tenant_names::{TENANT_NAMES, TenantName};
