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

mod acknowledgments;
mod authorities;
mod barriers;
mod batches;
mod bounded_counters;
mod bulk;
mod clocks;
mod commands;
mod compatibility;
mod configurations;
mod connections;
mod contract;
mod convergence;
mod corruption;
mod crashes;
mod deletes;
mod departures;
mod dev;
mod disks;
mod erasure;
mod export;
mod garbage;
mod health;
mod histories;
mod homes;
mod https;
mod isolation;
mod keys;
mod levels;
mod linearizability;
mod logins;
mod lost_disks;
mod lost_quorum;
mod metrics;
mod multi_node_homes;
mod nodes;
mod objects;
mod pack_recovery;
mod pauses;
mod peer_rejections;
mod permissions;
mod placement;
mod preconditions;
mod proxies;
mod purging;
mod quotas;
mod redundancy;
mod regions;
mod relays;
mod restarts;
mod restores;
mod retention;
mod retries;
mod rollbacks;
mod scripts;
mod splits;
mod stalls;
mod supervised;
mod targets;
mod tenant_erasure;
mod tenant_hsts;
mod tenant_identity;
mod tenant_jwt;
mod tenant_quota;
mod tenant_routes;
mod tenant_sessions;
mod tenant_sinks;
mod tenant_tokens;
mod traces;
mod visibility;
mod wan;
mod workers;

// The modules that `histories` shares with the simulation import these from the crate root.
use atoll_simulation::{evidence, rng};
use histories::world;
