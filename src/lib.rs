//! Atoll: an active-active, multi-region store.
//!
//! The crate is layered. A module may import only from rows below its own, and modules in the same
//! row do not import each other. `scripts/check` verifies every import against this table:
//!
//! ```text
//! lab
//! cli
//! dns
//! node
//! api
//! backup sinks
//! erasure feeds
//! objects
//! coordinator
//! maintenance packs
//! replication region
//! partition peers
//! raft health catalog
//! admission topology auth merge
//! storage transport
//! supervision
//! telemetry crypto
//! ports
//! wire config
//! model
//! ```
//!
//! [`model`] contains the core logic and performs no I/O. [`wire`] defines all storage and network
//! formats. [`config`] parses `regions.toml` once into validated types. These three compile on
//! their own (`cargo check --no-default-features --lib`). Everything else requires the `node`
//! feature. `Cargo.toml` describes the features that add development tools and test support.
// Proving that a request's future is `Send` descends through every component that it references.
#![recursion_limit = "256"]
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a test reads best as one scenario")
)]

pub mod config;
pub mod model;
pub mod wire;

#[cfg(feature = "node")]
pub mod admission;
#[cfg(feature = "node")]
pub mod api;
#[cfg(feature = "node")]
pub mod auth;
#[cfg(feature = "node")]
pub mod backup;
#[cfg(feature = "node")]
pub mod catalog;
#[cfg(feature = "node")]
pub mod cli;
#[cfg(feature = "node")]
pub mod coordinator;
#[cfg(feature = "node")]
pub mod crypto;
#[cfg(feature = "node")]
mod dns;
#[cfg(feature = "node")]
pub mod erasure;
#[cfg(feature = "node")]
pub mod feeds;
#[cfg(test)]
#[cfg(feature = "node")]
mod formats_test;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(feature = "node")]
pub mod health;
#[cfg(feature = "lab")]
pub mod lab;
#[cfg(feature = "node")]
pub mod maintenance;
#[cfg(feature = "node")]
pub mod merge;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
pub mod objects;
#[cfg(feature = "node")]
pub mod packs;
#[cfg(feature = "node")]
pub mod partition;
#[cfg(feature = "node")]
pub mod peers;
#[cfg(feature = "node")]
pub mod ports;
#[cfg(feature = "node")]
pub mod raft;
#[cfg(feature = "node")]
pub mod region;
#[cfg(feature = "node")]
pub mod replication;
#[cfg(feature = "node")]
pub mod sinks;
#[cfg(feature = "node")]
pub mod storage;
#[cfg(feature = "node")]
pub mod supervision;
#[cfg(feature = "node")]
pub mod telemetry;
#[cfg(feature = "node")]
pub mod topology;
#[cfg(feature = "node")]
pub mod transport;
