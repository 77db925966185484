//! Creates, configures and deletes namespaces and buckets.

mod bindings;
pub(crate) mod buckets;
mod confirmations;
pub(crate) mod elections;
mod handovers;
pub(crate) mod missed_bindings;
mod protection;
pub(crate) mod settings;
pub(crate) mod settings_store;

pub use bindings::Bindings;
pub use confirmations::{Confirmations, Enforcement};
pub use handovers::Handovers;
pub use protection::UnprotectedPlacement;
pub use settings::BEST_EFFORT_TIMEOUT;
pub use settings_store::{SettingsStore, store_settings};
