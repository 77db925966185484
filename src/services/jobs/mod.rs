//! Admin jobs, and other background work that one node per region performs (decision 0129).
//!
//! The leader of the system partition performs the work. A job is a replicated record, so a new
//! leader runs an unfinished job again. Leadership can change at any time, and two nodes can briefly
//! run the same job. Every step must therefore be idempotent.
//!
//! - [`LeaderWorker`] is a periodic worker that is active only on the leader.
//! - [`JobStore`] holds the records of pending and finished jobs.
//! - [`JobQueue`] adds listing, cancellation and progress reports for jobs that run on one node.
//!
//! # Adding an admin job
//!
//! `backup/jobs.rs` and `RestoreWorker` in `backup/service.rs` are a complete example.
//!
//! 1. Define a record with a [`JobId`], the parameters and the fields of [`JobStatus`]. Pin its
//!    encoding in `tests/formats/roots.rs`.
//! 2. Implement [`QueuedJob`] with two new system tables. Add their prefix to `OPERATIONAL_PREFIXES`
//!    in `backup/system_records.rs`.
//! 3. Submit jobs with [`JobQueue::store`]. Require a new feature level, because an older leader
//!    would ignore them.
//! 4. Implement [`LeaderWorker`]: take a job from [`JobQueue::pending`], execute it with
//!    [`JobQueue::run`], and store the result. Spawn the worker as [`OnLeader`] in the service's
//!    `start` method.
//! 5. Add the request and response types in `clients/rust/src/admin`, the endpoints in
//!    `api/v1/cluster`, and the command in `cli`.
//!
//! A job in which every node participates uses [`JobStore`] directly, as `redaction` does.

mod leader;
mod progress;
mod queue;
mod status;
mod store;

pub(crate) use leader::is_region_leader;
pub use leader::{LeaderWorker, OnLeader};
pub use progress::JobProgressTracker;
pub(crate) use progress::{MISSING_MAX, RowOutcome, retry_message};
pub(crate) use queue::RESULT_RETENTION;
pub(crate) use queue::{JobQueue, QueuedJob};
pub(crate) use status::JobStatus;
pub use status::{JobId, JobState, Report};
pub(crate) use store::JobStore;
