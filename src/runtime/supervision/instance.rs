//! The interface of a supervised actor, and the adapter that runs one instance of that actor.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use ractor::{Actor, ActorRef, Message, SupervisionEvent};
use tokio::runtime::Handle;

use crate::supervision::activity::{Activity, Attempt, Leaf, ScopeGuard};
use crate::supervision::policy::Failure;

/// A restartable actor. All instances share `self`, and `pre_start` builds fresh state for each.
///
/// Shutdown cancels the actor at its current `await`. `post_stop` is never called, so cleanup
/// belongs in the destructor of the state. An actor that stops itself is not restarted.
pub trait Supervised: Actor<Arguments = Activity> {
    /// Decides whether to restart after an error or panic. Called before the backoff, possibly
    /// while the failed instance is still being dropped.
    fn on_failure(&self, _phase: Phase, _failure: &Failure) -> Directive {
        Directive::Restart
    }
}

/// The phase in which an instance failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// During `pre_start`.
    Starting,
    Running,
}

/// The response to a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Directive {
    Restart,
    /// Restarts after this delay instead of the backoff.
    RestartAfter(Duration),
}

/// The address of a supervised actor. Remains valid across restarts.
#[derive(Debug)]
pub struct Address<M>(pub(super) Arc<RwLock<Option<ActorRef<M>>>>);

impl<M> Clone for Address<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<M: Message> Address<M> {
    fn bind(&self, instance: ActorRef<M>) {
        *self.0.write() = Some(instance);
    }

    /// Queues a message for the current instance. Between instances, drops the message and returns
    /// `false`. A failure also drops all queued messages, so a poison message is never redelivered.
    pub fn send(&self, message: M) -> bool {
        let sent = self.0.read().as_ref().map(|actor| actor.cast(message));
        matches!(sent, Some(Ok(())))
    }
}

/// One instance of a supervised actor.
pub(super) struct Instance<A: Supervised> {
    pub(super) actor: Arc<A>,
    pub(super) address: Address<A::Msg>,
    pub(super) leaf: Arc<Leaf>,
    pub(super) attempt: Arc<Attempt>,
    pub(super) _guard: ScopeGuard,
}

impl<A: Supervised> Instance<A> {
    /// Subjects a callback to fault injection. Has no effect in production builds.
    fn call<F: Future>(&self, callback: F) -> impl Future<Output = F::Output> {
        #[cfg(any(test, feature = "testing"))]
        let callback = self.leaf.fault.interrupt(Box::pin(callback));
        callback
    }
}

impl<A: Supervised> Drop for Instance<A> {
    fn drop(&mut self) {
        self.attempt.ended.cancel();
    }
}

impl<A: Supervised> Actor for Instance<A> {
    type Msg = A::Msg;
    type State = (A::State, ScopeGuard);
    type Arguments = ();

    async fn pre_start(&self, myself: ActorRef<A::Msg>, (): ()) -> Result<Self::State, Failure> {
        self.address.bind(myself.clone());
        let activity = Activity {
            leaf: Arc::clone(&self.leaf),
            attempt: Arc::clone(&self.attempt),
            actor: myself.get_cell(),
            runtime: Handle::current(),
        };
        #[cfg(any(test, feature = "testing"))]
        {
            let Activity { leaf, actor, .. } = activity.clone();
            activity.spawn(async move { leaf.fault.wake_when_armed(actor).await });
        }
        let state = self.call(self.actor.pre_start(myself, activity)).await?;
        self.leaf.record().on_started();
        Ok((state, self.attempt.scope.guard()))
    }

    async fn post_start(
        &self,
        myself: ActorRef<A::Msg>,
        (state, _): &mut Self::State,
    ) -> Result<(), Failure> {
        self.call(self.actor.post_start(myself, state)).await
    }

    fn handle(
        &self,
        myself: ActorRef<A::Msg>,
        message: A::Msg,
        (state, _): &mut Self::State,
    ) -> impl Future<Output = Result<(), Failure>> + Send {
        self.call(self.actor.handle(myself, message, state))
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<A::Msg>,
        event: SupervisionEvent,
        (state, _): &mut Self::State,
    ) -> Result<(), Failure> {
        self.call(self.actor.handle_supervisor_evt(myself, event, state))
            .await
    }
}
