//! The core layer of Atoll.

pub mod config;
pub mod format;
pub mod model;
