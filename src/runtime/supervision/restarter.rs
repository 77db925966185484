//! The actor that restarts one activity. Each activity has a separate restarter, so a backoff or a
//! slow start never delays another activity.

use std::sync::Arc;

use ractor::{Actor, ActorCell, ActorRef, SpawnErr, SupervisionEvent};
use tokio::sync::oneshot;

use crate::env::error_chain;
use crate::supervision::activity::{Attempt, Leaf, Scope, ScopeGuard};
use crate::supervision::instance::{Address, Directive, Instance, Phase, Supervised};
use crate::supervision::policy::Failure;
use crate::supervision::status::ActivityState;

/// The error of an activity's first start.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartFailure(pub(super) String);

/// Starts the first instance, and optionally reports the outcome.
pub(super) struct Start(pub(super) Option<oneshot::Sender<Result<(), StartFailure>>>);

pub(super) struct Restarter<A: Supervised> {
    pub(super) actor: Arc<A>,
    pub(super) address: Address<A::Msg>,
    pub(super) leaf: Arc<Leaf>,
    pub(super) scope: Scope,
    pub(super) _guard: ScopeGuard,
}

impl<A: Supervised> Actor for Restarter<A> {
    type Msg = Start;
    type State = Arc<Attempt>;
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<Start>, (): ()) -> Result<Arc<Attempt>, Failure> {
        Ok(Arc::new(self.new_attempt()))
    }

    async fn handle(
        &self,
        myself: ActorRef<Start>,
        start: Start,
        attempt: &mut Arc<Attempt>,
    ) -> Result<(), Failure> {
        self.start(&myself, start, attempt).await
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Start>,
        event: SupervisionEvent,
        attempt: &mut Arc<Attempt>,
    ) -> Result<(), Failure> {
        let failure = match event {
            SupervisionEvent::ActorFailed(_, failure) => Some(failure),
            SupervisionEvent::ActorTerminated(_, state, _) => {
                drop(state);
                attempt.subtask_panic.lock().take()
            }
            _ => return Ok(()),
        };
        let Some(failure) = failure else {
            self.leaf.record().enter(ActivityState::Finished);
            myself.stop(None);
            return Ok(());
        };
        *attempt = self.back_off(attempt, Phase::Running, failure).await?;
        self.start(&myself, Start(None), attempt).await
    }
}

impl<A: Supervised> Restarter<A> {
    fn new_attempt(&self) -> Attempt {
        Attempt {
            scope: self.scope.child(),
            ..Attempt::default()
        }
    }

    /// Starts an instance, retrying until it succeeds or its supervisor stops.
    async fn start(
        &self,
        myself: &ActorCell,
        Start(mut reply): Start,
        attempt: &mut Arc<Attempt>,
    ) -> Result<(), Failure> {
        loop {
            let started = self.spawn_instance(myself, attempt).await;
            if let Some(sender) = reply.take() {
                let describe = |failure: &Failure| StartFailure(error_chain(failure.as_ref()));
                // The caller may have stopped waiting.
                let _ = sender.send(started.as_ref().copied().map_err(describe));
            }
            let Err(failure) = started else { return Ok(()) };
            *attempt = self.back_off(attempt, Phase::Starting, failure).await?;
        }
    }

    async fn spawn_instance(&self, myself: &ActorCell, attempt: &Arc<Attempt>) -> Result<(), Failure> {
        let instance = Instance {
            actor: Arc::clone(&self.actor),
            address: self.address.clone(),
            leaf: Arc::clone(&self.leaf),
            attempt: Arc::clone(attempt),
            _guard: attempt.scope.guard(),
        };
        match myself.spawn_linked(None, instance, ()).await {
            Ok(_) => Ok(()),
            Err(SpawnErr::StartupFailed(failure)) => {
                Err(attempt.subtask_panic.lock().take().unwrap_or(failure))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Records a failure and waits until the next attempt may start. Returning an error fails the
    /// restarter, which escalates to its supervisor.
    async fn back_off(
        &self,
        failed: &Attempt,
        phase: Phase,
        failure: Failure,
    ) -> Result<Arc<Attempt>, Failure> {
        // A start that races with shutdown fails, which is not worth reporting.
        if self.scope.is_closed() {
            return Err(failure);
        }
        #[cfg(any(test, feature = "testing"))]
        self.leaf.fault.on_crashed(&failure);
        let Leaf {
            node,
            path,
            spec,
            record,
            ..
        } = &*self.leaf;
        let backoff = spec.backoff.delay(record.lock().on_crashed(&failure));
        let delay = match self.actor.on_failure(phase, &failure) {
            Directive::Restart => backoff,
            Directive::RestartAfter(delay) => delay,
        };
        let error = error_chain(failure.as_ref());
        tracing::error!(%node, worker = %path, %error, ?delay, "worker failed; restarting it");
        failed.scope.wait().await;
        tokio::time::sleep(delay).await;
        Ok(Arc::new(Attempt {
            is_restart: true,
            ..self.new_attempt()
        }))
    }
}
