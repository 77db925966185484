//! The supervision tree that runs a node's long-lived activities (decision 0058).
//!
//! A [`Supervisor`] owns a subtree. Each leaf of the tree is an activity of one [`Kind`]: a
//! periodic [`Worker`], a task such as an accept loop, a message-driven [`Supervised`] actor, or a
//! watched OS thread. The [`Registry`] reports the status of every activity.
//!
//! ```text
//! root supervisor
//! └── subtree supervisor
//!     └── restarter      one per activity; waits, backs off and restarts
//!         └── instance   runs the activity's code; replaced after a failure
//! ```
//!
//! All four are linked ractor actors. The tree guarantees the following:
//!
//! - A failure restarts only the failed activity. Repeated failures escalate to the node's health.
//! - An instance starts only after the previous instance and its subtasks have been dropped.
//! - Reading the status never waits for an actor.
//! - Activities stop in a fixed order, so simulations are deterministic.

mod activity;
#[cfg(any(test, feature = "testing"))]
mod faults;
mod instance;
mod policy;
mod record;
mod registry;
mod restarter;
mod status;
mod supervisor;
mod task;
mod thread;
mod worker;

pub use activity::Activity;
pub use atoll_core::model::time::Backoff;
#[cfg(any(test, feature = "testing"))]
pub use faults::INJECTED_PANIC;
pub use instance::{Address, Directive, Phase, Supervised};
pub use policy::{Failure, Spec, external, panic_text};
pub use record::{FAILING_THRESHOLD, STABILIZATION_PERIOD};
pub use registry::Registry;
pub use restarter::StartFailure;
pub use status::{ActivityState, ActivityStatus, ActivityTotals, Kind, LastError, Progress};
pub use supervisor::Supervisor;
pub use thread::{ThreadExit, spawn_thread};
pub use worker::{Next, Schedule, Throttle, Worker};

#[cfg(test)]
mod actor_test;
#[cfg(test)]
mod kit_test;
#[cfg(test)]
mod tree_test;
#[cfg(test)]
mod worker_test;
