//! Namespace settings, generations, placement bindings and quotas.

pub mod binding;
pub mod decider;
pub mod generations;
pub mod namespace;
pub mod usage;
