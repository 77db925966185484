//! A node's background workers.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

/// The background workers of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Workers {
    /// Region name.
    pub region: String,
    /// Node name.
    pub node: String,
    /// All supervised activities, in the order in which they were started.
    pub workers: Vec<WorkerStatus>,
}

open_enum! {
    /// The execution model of an activity.
    pub enum WorkerKind as "Kind" {
        /// A job that runs on a schedule.
        Worker = "worker",
        /// An event loop or a one-shot job.
        Task = "task",
        /// A message-driven actor.
        Actor = "actor",
        /// An OS thread, which is watched but never restarted.
        Thread = "thread",
    }
}

open_enum! {
    /// The lifecycle state of an activity.
    pub enum WorkerState as "ActivityState" {
        Starting = "starting",
        Running = "running",
        /// A worker is waiting for its next run.
        Idle = "idle",
        /// The activity has failed, and its next instance has not started yet.
        Restarting = "restarting",
        /// The activity has completed its work.
        Finished = "finished",
        /// The activity has failed and will not be restarted.
        Failed = "failed",
    }
}

/// Progress of the current or most recent pass, in a unit that the activity chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Progress))]
pub struct WorkerProgress {
    pub done: u64,
    pub total: Option<u64>,
}

/// The most recent error or panic of an activity. Retained after the activity recovers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = LastError))]
pub struct WorkerLastError {
    pub message: String,
    pub age_ms: u64,
}

/// The status of one activity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = ActivityStatus))]
pub struct WorkerStatus {
    /// Position in the tree, such as `raft/group/1-21`.
    pub path: String,
    /// The path without the partition or peer, such as `raft/group`.
    pub name: String,
    pub kind: WorkerKind,
    /// Whether the node is unhealthy, instead of degraded, while the activity is failing.
    pub critical: bool,
    /// Whether the activity is stuck, or has failed repeatedly or permanently. This affects health.
    pub failing: bool,
    pub state: WorkerState,
    /// Time spent in the current state. A large value for a running worker indicates a stuck run.
    pub state_age_ms: u64,
    pub progress: Option<WorkerProgress>,
    /// Number of successful runs.
    pub runs: u64,
    /// Number of completed restarts.
    pub restarts: u64,
    /// Number of errors and panics, including errors with an external cause.
    pub errors: u64,
    /// Number of failures since the last recovery, excluding errors with an external cause.
    pub consecutive_failures: u32,
    pub last_error: Option<WorkerLastError>,
    pub last_success_age_ms: Option<u64>,
}

impl NodeClient {
    /// Lists the node's workers.
    pub async fn workers(&self) -> AdminResult<Workers> {
        let path = RequestPath::new("/v1/cluster/workers");
        self.request_json(Method::GET, path, "list the workers").await
    }
}
