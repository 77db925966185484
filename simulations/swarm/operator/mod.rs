//! Administrative procedures, which use the same API as the CLI.

pub mod configuration;
