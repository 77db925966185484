//! The inner nodes of the tree, which start and stop activities.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorCell, ActorRef, ActorRuntime, SupervisionEvent};
use tokio::sync::oneshot;

use crate::env::error_chain;
use crate::supervision::activity::{Activity, Leaf, Scope};
use crate::supervision::instance::{Address, Supervised};
use crate::supervision::policy::{Failure, Spec};
use crate::supervision::record::Record;
use crate::supervision::registry::Registry;
use crate::supervision::restarter::{Restarter, Start, StartFailure};
use crate::supervision::status::{ActivityState, Kind};
use crate::supervision::task::Task;
use crate::supervision::thread::{ThreadExit, ThreadWatcher};
use crate::supervision::worker::{Periodic, Schedule, Worker};

/// Maximum wait for a canceled subtree. Only an activity that blocks its thread takes this long.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The owner of a subtree. Dropping the supervisor cancels all activities in the subtree.
///
/// # Panics
/// Creating a supervisor or an activity panics outside a tokio runtime.
#[derive(Debug)]
#[must_use = "dropping a supervisor cancels its activities"]
pub struct Supervisor {
    node: Arc<str>,
    /// Path of the subtree with a trailing slash. Empty for the root.
    prefix: String,
    actor: ActorCell,
    scope: Scope,
    registry: Registry,
}

impl Supervisor {
    /// Creates an empty tree. `node` identifies the tree in log messages.
    pub fn root(node: impl Display) -> Self {
        let scope = Scope::default();
        let registry = Registry::default();
        let actor = spawn(SupervisorActor(registry.clone()), None);
        registry.register(&scope, None, actor.clone());
        Self {
            node: node.to_string().into(),
            prefix: String::new(),
            actor,
            scope,
            registry,
        }
    }

    /// Creates a subtree that can be stopped separately, and also stops with this supervisor.
    pub fn subtree(&self, name: &'static str) -> Self {
        self.with_prefix(format!("{}{name}/", self.prefix))
    }

    /// Like [`Self::subtree`], but adds no segment to the paths of its activities.
    pub fn unnamed_subtree(&self) -> Self {
        self.with_prefix(self.prefix.clone())
    }

    fn with_prefix(&self, prefix: String) -> Self {
        let scope = self.scope.child();
        let registry = self.registry.clone();
        let actor = spawn(SupervisorActor(registry.clone()), Some(&self.actor));
        registry.register(&scope, None, actor.clone());
        Self {
            node: Arc::clone(&self.node),
            prefix,
            actor,
            scope,
            registry,
        }
    }

    /// Returns the registry of the entire tree.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Runs a worker on a schedule. `create` builds the worker at first and after each panic.
    pub fn spawn_worker<W: Worker>(
        &self,
        spec: Spec,
        schedule: Schedule,
        create: impl Fn() -> W + Send + Sync + 'static,
    ) {
        let task = Task(Box::new(move |activity| {
            Box::pin(schedule.drive(Box::new(create()), activity))
        }));
        self.add(spec, Kind::Worker, task, Start(None));
    }

    /// Runs a worker that has no state between runs. Each run receives a clone of `argument`.
    pub fn spawn_periodic<T, F>(&self, spec: Spec, schedule: Schedule, argument: T, run: fn(T, Activity) -> F)
    where
        T: Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.spawn_worker(spec, schedule, move || Periodic {
            argument: argument.clone(),
            run,
        });
    }

    /// Runs an event loop or a one-shot job until it returns `Ok`. After an error or panic, `run`
    /// is called again with a new clone of `argument`.
    pub fn spawn_task<T, F>(&self, spec: Spec, argument: T, run: fn(T, Activity) -> F)
    where
        T: Clone + Send + Sync + 'static,
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let task = Task(Box::new(move |activity| {
            Box::pin(run(argument.clone(), activity))
        }));
        self.add(spec, Kind::Task, task, Start(None));
    }

    /// Runs a message-driven actor and waits until its first instance has started.
    ///
    /// # Errors
    /// Fails if the supervisor has stopped or the first start fails. A failed start is still
    /// retried until the supervisor is stopped or dropped.
    pub async fn spawn_actor<A: Supervised>(
        &self,
        spec: Spec,
        actor: A,
    ) -> Result<Address<A::Msg>, StartFailure> {
        let (sender, started) = oneshot::channel();
        let address = self.add(spec, Kind::Actor, actor, Start(Some(sender)));
        let stopped = |_| StartFailure("the supervisor has stopped".to_owned());
        started.await.map_err(stopped)?.map(|()| address)
    }

    /// Lists a thread, and reports each of its panics as a crash. The owner of the thread
    /// remains responsible for stopping it.
    pub fn watch_thread(&self, spec: Spec, exit: ThreadExit) {
        self.add(spec, Kind::Thread, ThreadWatcher(exit), Start(None));
    }

    /// Cancels the subtree's activities at their current `await`, newest first, and removes them
    /// from the registry. Activities that are added later never start.
    pub fn cancel(&self) {
        self.registry.cancel(&self.scope);
    }

    /// Cancels the subtree and waits up to five seconds until its activities and their subtasks
    /// have been dropped. Does not wait for work on the blocking pool.
    pub async fn stop(&self) {
        if tokio::time::timeout(STOP_TIMEOUT, self.stop_without_timeout())
            .await
            .is_err()
        {
            tracing::warn!(node = %self.node, subtree = %self.prefix, "workers did not stop in time");
        }
    }

    /// Like [`Self::stop`], but waits indefinitely. Cancel safe.
    pub async fn stop_without_timeout(&self) {
        self.cancel();
        self.scope.wait().await;
    }

    fn add<A: Supervised>(&self, spec: Spec, kind: Kind, actor: A, start: Start) -> Address<A::Msg> {
        let name = format!("{}{}", self.prefix, spec.name);
        let leaf = Arc::new(Leaf {
            node: Arc::clone(&self.node),
            path: spec
                .key
                .as_ref()
                .map_or_else(|| name.clone(), |key| format!("{name}/{key}")),
            name,
            spec,
            record: Mutex::new(Record::new(kind)),
            #[cfg(any(test, feature = "testing"))]
            fault: Default::default(),
        });
        let address = Address(Arc::default());
        let restarter = Restarter {
            actor: Arc::new(actor),
            address: address.clone(),
            leaf: Arc::clone(&leaf),
            scope: self.scope.clone(),
            _guard: self.scope.guard(),
        };
        let restarter = spawn(restarter, Some(&self.actor));
        self.registry.register(&self.scope, Some(leaf), restarter.clone());
        // Start after registering, so that the supervisor can attribute an immediate failure.
        let _ = restarter.send_message(start);
        address
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.cancel();
    }
}

/// Spawns an actor without waiting for it. Actors are unnamed, because ractor's names are global
/// and a process may run several nodes.
fn spawn(actor: impl Actor<Arguments = ()>, parent: Option<&ActorCell>) -> ActorCell {
    let spawned = match parent {
        Some(parent) => ActorRuntime::spawn_linked_instant(None, actor, (), parent.clone()),
        None => ActorRuntime::spawn_instant(None, actor, ()),
    };
    let (actor, _) = spawned.expect("only a duplicate name fails");
    actor.get_cell()
}

/// Handles the failures that restarters escalate. Runs no activity code, so it cannot be blocked.
struct SupervisorActor(Registry);

impl Actor for SupervisorActor {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), Failure> {
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<()>,
        event: SupervisionEvent,
        (): &mut (),
    ) -> Result<(), Failure> {
        if let SupervisionEvent::ActorFailed(restarter, failure) = event
            && let Some(leaf) = self.0.leaf_of(&restarter)
        {
            leaf.record().enter(ActivityState::Failed);
            let node = &leaf.node;
            let error = error_chain(failure.as_ref());
            tracing::error!(%node, worker = %leaf.path, %error, "worker failed permanently; restart the node");
        }
        Ok(())
    }
}
