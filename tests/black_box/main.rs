//! Black-box tests that run real `atoll` processes with real sockets and RocksDB, observed only
//! through user-facing interfaces.
//!
//! All tests share one binary so that it is linked only once. Every server listens on 127.0.0.1,
//! and every cluster has a unique directory, name and ports, so several suites can run in parallel.
//! Instead of sleeping for a fixed time, tests poll until a condition holds or
//! [`harness::DEADLINE`] passes.
#![allow(
    clippy::unwrap_used,
    reason = "test helpers may panic, like the tests themselves"
)]
#![allow(clippy::too_many_lines, reason = "a test reads best as one scenario")]

mod harness;

mod api;
mod cli;
mod compatibility;
mod consistency;
mod histories;
mod linearizability;
mod membership;
mod observability;
mod recovery;
mod replication;
mod security;
mod tenants;

// The modules that `histories` shares with the simulation import these from the crate root.
use atoll_simulation::{evidence, rng};
use histories::world;
