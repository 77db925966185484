//! Status snapshots of activities. Times are monotonic ages, so clock changes do not affect them.

use serde::{Deserialize, Serialize};

/// The execution model of an activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A job that runs on a schedule.
    Worker,
    /// An event loop or a one-shot job.
    Task,
    /// A message-driven actor.
    Actor,
    /// An OS thread, which is watched but never restarted.
    Thread,
}

/// The lifecycle state of an activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ActivityState {
    Starting,
    Running,
    /// A worker is waiting for its next run.
    Idle,
    /// The activity has failed, and its next instance has not started yet.
    Restarting,
    /// The activity has completed its work.
    Finished,
    /// The activity has failed and will not be restarted.
    Failed,
}

/// Progress of the current or most recent pass, in a unit that the activity chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub done: u64,
    pub total: Option<u64>,
}

/// The most recent error or panic of an activity. Retained after the activity recovers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastError {
    pub message: String,
    pub age_ms: u64,
}

/// The status of one activity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActivityStatus {
    /// Position in the tree, such as `raft/group/1-21`.
    pub path: String,
    /// The path without the partition or peer, such as `raft/group`.
    pub name: String,
    pub kind: Kind,
    /// Whether the node is unhealthy, instead of degraded, while the activity is failing.
    pub critical: bool,
    /// Whether the activity is stuck, or has failed repeatedly or permanently. This affects health.
    pub failing: bool,
    pub state: ActivityState,
    /// Time spent in the current state. A large value for a running worker indicates a stuck run.
    pub state_age_ms: u64,
    pub progress: Option<Progress>,
    /// Number of successful runs.
    pub runs: u64,
    /// Number of completed restarts.
    pub restarts: u64,
    /// Number of errors and panics, including errors with an external cause.
    pub errors: u64,
    /// Number of failures since the last recovery, excluding errors with an external cause.
    pub consecutive_failures: u32,
    pub last_error: Option<LastError>,
    pub last_success_age_ms: Option<u64>,
}

/// Sums over the activities that share a name, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ActivityTotals {
    pub failing: u64,
    pub runs: u64,
    pub restarts: u64,
    pub errors: u64,
}
