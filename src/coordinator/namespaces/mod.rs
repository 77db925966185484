//! Creates, configures and deletes namespaces and buckets.

pub mod bindings;
pub mod buckets;
pub mod confirmations;
pub mod elections;
pub mod handovers;
pub mod missed_bindings;
pub mod protection;
pub mod settings;
pub mod settings_store;
