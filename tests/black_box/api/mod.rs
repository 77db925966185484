//! The HTTP and S3 APIs: request semantics, limits and connections.

mod applications;
mod batches;
mod bounded_counters;
mod bulk;
mod connections;
mod contract;
pub(crate) mod objects;
mod proxies;
mod quotas;
