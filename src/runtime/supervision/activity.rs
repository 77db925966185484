//! The state that an activity shares with the tree, and the handle through which its code reports
//! progress and spawns subtasks.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use ractor::ActorCell;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::{TaskTracker, TaskTrackerToken};

use crate::env::error_chain;
use crate::supervision::policy::{Failure, Spec, panic_text};
use crate::supervision::record::Record;
use crate::supervision::status::{ActivityState, Progress};

/// A part of the tree that can be stopped and awaited: a subtree or an instance.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    tracker: TaskTracker,
    ancestors: Vec<TaskTracker>,
}

/// Delays [`Scope::wait`] for a scope and its ancestors until dropped. Ractor reports that an actor
/// has stopped before it drops the actor's state, so a guard is the last field of that state.
pub(super) type ScopeGuard = Vec<TaskTrackerToken>;

impl Scope {
    fn trackers(&self) -> impl Iterator<Item = &TaskTracker> {
        self.ancestors.iter().chain([&self.tracker])
    }

    pub(super) fn child(&self) -> Self {
        Self {
            tracker: TaskTracker::new(),
            ancestors: self.trackers().cloned().collect(),
        }
    }

    pub(super) fn guard(&self) -> ScopeGuard {
        self.trackers().map(TaskTracker::token).collect()
    }

    pub(super) fn close(&self) {
        self.tracker.close();
    }

    /// Returns whether this scope or an ancestor is closed.
    pub(super) fn is_closed(&self) -> bool {
        self.trackers().any(TaskTracker::is_closed)
    }

    /// Closes the scope and waits until its guards and those of its descendants have been dropped.
    pub(super) async fn wait(&self) {
        self.close();
        self.tracker.wait().await;
    }
}

/// The part of an activity that survives restarts.
#[derive(Debug)]
pub(super) struct Leaf {
    pub(super) node: Arc<str>,
    pub(super) path: String,
    pub(super) name: String,
    pub(super) spec: Spec,
    pub(super) record: Mutex<Record>,
    #[cfg(any(test, feature = "testing"))]
    pub(super) fault: crate::supervision::faults::Fault,
}

impl Leaf {
    pub(super) fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock()
    }
}

/// The lifetime of one instance, shared with its restarter and its subtasks.
#[derive(Debug, Default)]
pub(super) struct Attempt {
    pub(super) is_restart: bool,
    pub(super) scope: Scope,
    /// Canceled when the instance ends.
    pub(super) ended: CancellationToken,
    pub(super) subtask_panic: Mutex<Option<Failure>>,
}

/// A handle to the running instance of an activity. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Activity {
    pub(super) leaf: Arc<Leaf>,
    pub(super) attempt: Arc<Attempt>,
    pub(super) actor: ActorCell,
    pub(super) runtime: Handle,
}

impl Activity {
    /// Returns whether an earlier instance has failed, possibly leaving shared state to repair.
    pub fn is_restart(&self) -> bool {
        self.attempt.is_restart
    }

    /// Publishes the progress of the current pass.
    pub fn set_progress(&self, done: u64, total: Option<u64>) {
        self.leaf.record().progress = Some(Progress { done, total });
    }

    /// Sets whether failed work still awaits a successful retry. Until then, successful runs do not
    /// clear earlier errors. Required if a worker performs other runs between two attempts.
    pub fn set_retry_pending(&self, is_pending: bool) {
        self.leaf.record().is_retry_pending = is_pending;
    }

    /// Lets the next successful run clear earlier errors again.
    pub fn clear_retry_pending(&self) {
        self.leaf.record().is_retry_pending = false;
    }

    pub(super) fn enter(&self, state: ActivityState) {
        self.leaf.record().enter(state);
    }

    /// Records that the current run was woken, so that it does not count as stuck.
    pub(super) fn on_polled(&self) {
        self.leaf.record().polled_at = Some(Instant::now());
    }

    /// Records a successful unit of work in a task or actor. Worker runs are recorded
    /// automatically.
    pub fn record_success(&self) {
        self.leaf.record().on_run_succeeded();
    }

    /// Records an error that the activity retries without restarting, and logs it unless it repeats
    /// the previous error. A local error counts against health until the next success.
    pub fn record_error(&self, failure: &Failure) {
        let Leaf {
            node, path, record, ..
        } = &*self.leaf;
        let is_new = record.lock().on_run_failed(failure);
        if is_new {
            let error = error_chain(failure.as_ref());
            tracing::warn!(%node, worker = %path, %error, "background work failed; retrying");
        }
    }

    /// Spawns a subtask that is canceled when this instance ends. A panic in the subtask fails the
    /// instance. Can be called from any thread.
    pub fn spawn(&self, subtask: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(subtask.boxed());
    }

    /// Not generic, so that tokio's task code is compiled only once for all subtasks.
    fn spawn_boxed(&self, subtask: BoxFuture<'static, ()>) {
        let attempt = Arc::clone(&self.attempt);
        let actor = self.actor.clone();
        let guard = attempt.scope.guard();
        let subtask = AssertUnwindSafe(subtask).catch_unwind();
        self.runtime.spawn(async move {
            tokio::select! {
                biased;
                () = attempt.ended.cancelled() => {}
                result = subtask => if let Err(panic) = result {
                    attempt.subtask_panic.lock().get_or_insert(panic_text(&*panic).into());
                    actor.kill();
                },
            }
            drop(guard);
        });
    }
}
