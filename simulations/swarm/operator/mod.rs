//! Administrative procedures, which use the same API as the CLI.

pub mod clones;
pub mod coding;
pub mod configuration;
mod endpoint;
pub mod nodes;
pub mod placements;
pub mod regions;
pub mod routing;
