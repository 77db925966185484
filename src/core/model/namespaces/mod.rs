//! Namespace settings, generations, placement bindings and quotas.
//!
//! A namespace groups records under one configuration. That configuration is a register in the
//! system namespace, so it replicates like any other record.
//!
//! - `namespace`, `decider`: the configuration, and the region that may change it.
//! - `generations`: the separation of data from before and after a drop (decision 0069).
//! - `binding`: the placement that stores a namespace (decision 0086).
//! - `usage`: incremental usage accounting and quotas (decision 0038).

mod binding;
mod decider;
mod generations;
mod namespace;
pub mod usage;

pub use binding::{
    Assignment, Binding, BindingChange, BindingState, Location, format_locations, location_name,
    parse_location,
};
pub use decider::{Decider, UNAVAILABLE_HINT};
pub use generations::{Generations, deletion_of};
pub use namespace::{NamespaceChange, NamespaceConfiguration, Propagation, Takeover};
