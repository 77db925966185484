//! Campaigns that target one feature or procedure, each with its own parameters and checks.

pub mod departures;
pub mod growth;
pub mod handoffs;
pub mod hubs;
pub mod locks;
pub mod lost_quorum;
pub mod packs;
pub mod regions;
pub mod rollback;
pub mod secondaries;
pub mod splits;
pub mod tickets;
pub mod upgrades;
