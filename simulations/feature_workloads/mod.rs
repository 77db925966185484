//! Clients for features that the operation history does not cover. Each module checks its own
//! results.

pub mod expiry;
pub mod feeds;
pub mod flags;
pub mod objects;
pub mod uploads;
