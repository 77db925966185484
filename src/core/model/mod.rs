//! The store's decision logic, with no I/O, clocks or randomness.

pub mod causality;
pub mod cluster;
pub mod consensus;
pub mod durability;
mod errors;
pub mod health;
pub mod ids;
pub mod limits;
pub mod mutation;
pub mod namespaces;
pub mod objects;
pub mod partitions;
pub mod records;
pub mod replication;
pub mod request;
mod restart_budget;
pub mod results;
#[cfg(any(test, feature = "testing"))]
pub mod samples;
pub mod security;
pub mod services;
pub mod time;
mod trace;

pub use errors::{Committed, RequestError, Shedding};
pub use restart_budget::{RestartBudget, RestartDecision};
pub use trace::{SpanId, TraceContext, TraceId};
