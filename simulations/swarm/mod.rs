//! The `--swarm` campaign: each seed combines a random subset of workloads, operator procedures and
//! faults, and checks safety, honesty and liveness (decision 0131).
//!
//! A [`Plan`] selects the [features](Feature). Each feature runs as an [`Activity`], which uses the
//! cluster through a [`Context`] and records its writes in the [ledger].

mod activity;
mod backups;
mod containers;
mod context;
mod drills;
pub mod driver;
mod expectations;
mod faults;
mod feature;
mod http;
mod ledger;
mod losses;
pub mod mutations;
mod operator;
mod plan;
mod properties;
mod security;
mod workloads;

pub use self::activity::{Activity, Definition};
pub use self::containers::{Container, Kind};
pub use self::context::{Context, Property};
pub use self::feature::Feature;
pub use self::http::{Call, Reply, Target};
pub use self::ledger::{Key, Level, Outcome};
pub use self::plan::{Plan, Selection, Shape};
