//! Namespace settings, generations, placement bindings and quotas.
//!
//! A namespace groups records under one configuration. That configuration is a register in the
//! system namespace, so it replicates like any other record.
//!
//! - `namespace`, `decider`: the configuration, and the region that may change it.
//! - `generations`: the separation of data from before and after a drop (decision 0069).
//! - `binding`: the placement that stores a namespace (decision 0086).
//! - `usage`: incremental usage accounting and quotas (decision 0038).

pub mod binding;
pub mod decider;
pub mod generations;
pub mod namespace;
pub mod usage;
