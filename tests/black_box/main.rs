//! Black-box tests: real `atoll` processes, real sockets, real RocksDB folders, seen only through what users see.
//!
//! One binary, so that it links once. Every server listens on 127.0.0.1, every cluster has a folder and a name of its
//! own and ports that nobody has, so that several suites can run side by side. Nothing waits for a fixed time: what
//! takes time is polled until it holds or [`harness::DEADLINE`] has passed.
#![allow(
    clippy::unwrap_used,
    reason = "test helpers may panic, like the tests themselves"
)]
#![allow(clippy::too_many_lines, reason = "a test reads best as one scenario")]

mod harness;

mod authorities;
mod batches;
mod clocks;
mod commands;
mod configurations;
mod connections;
mod contract;
mod convergence;
mod copies;
mod corruption;
mod crashes;
mod deletes;
mod dev;
mod disks;
mod garbage;
mod health;
mod homes;
mod homes_of_nodes;
mod https;
mod isolation;
mod keys;
mod levels;
mod logins;
mod lost_disks;
mod metrics;
mod nodes;
mod objects;
mod pauses;
mod permissions;
mod preconditions;
mod proxies;
mod quotas;
mod refusals;
mod relays;
mod restarts;
mod retention;
mod rollbacks;
mod scripts;
mod supervised;
mod traces;
mod wan;
