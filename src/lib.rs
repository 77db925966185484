//! Atoll: an active-active, multi-region store.
//!
//! The map of the layers. A folder uses only folders in rows below its own; those in one row do not use each other. `scripts/check`
//! compares each import with this:
//!
//! ```text
//! cli
//! node
//! api
//! objects
//! coordinator
//! maintenance
//! replication region
//! partition peers
//! raft context
//! auth
//! storage transport
//! ports
//! wire config
//! model
//! ```
//!
//! [`model`] decides everything and does no I/O; [`wire`] fixes every byte that is persisted or sent;
//! [`config`] parses `regions.toml` once into valid types. These three compile alone
//! (`cargo check --no-default-features --lib`). All else sits behind the feature `node`.
#![cfg_attr(
    test,
    allow(clippy::too_many_lines, reason = "a test reads best as one scenario")
)]

pub mod config;
pub mod model;
pub mod wire;

#[cfg(feature = "node")]
pub mod api;
#[cfg(feature = "node")]
pub mod auth;
#[cfg(feature = "node")]
pub mod cli;
#[cfg(feature = "node")]
pub mod context;
#[cfg(feature = "node")]
pub mod coordinator;
#[cfg(feature = "node")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(feature = "node")]
pub mod maintenance;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
pub mod objects;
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
pub mod storage;
#[cfg(feature = "node")]
pub mod transport;
