//! Panic injection for tests and simulations.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use ractor::{Actor, ActorCell, ActorRef};
use tokio::sync::Notify;

use crate::env::error_chain;
use crate::supervision::policy::Failure;

/// Message of an injected panic. Any other panic is a real bug.
pub const INJECTED_PANIC: &str = "deliberate: injected panic";

/// A request for an activity to panic once.
#[derive(Debug, Default)]
pub(super) struct Fault {
    is_armed: AtomicBool,
    changed: Notify,
    /// Error of the activity's first crash that was not injected.
    pub(super) uninjected_crash: OnceLock<String>,
}

impl Fault {
    pub(super) fn arm(&self) {
        self.is_armed.store(true, Ordering::SeqCst);
        self.changed.notify_waiters();
    }

    pub(super) fn on_crashed(&self, failure: &Failure) {
        let error = error_chain(failure.as_ref());
        if !error.contains(INJECTED_PANIC) {
            self.uninjected_crash.get_or_init(|| error);
        }
    }

    async fn armed(&self) {
        // Register before checking, so that no change is missed.
        let changed = self.changed.notified();
        if !self.is_armed.load(Ordering::SeqCst) {
            changed.await;
        }
    }

    /// Runs an actor callback, but panics as soon as the fault is armed.
    pub(super) async fn interrupt<F: Future>(&self, callback: F) -> F::Output {
        tokio::select! {
            biased;
            () = self.armed() => {}
            output = callback => return output,
        }
        self.is_armed.store(false, Ordering::SeqCst);
        panic!("{INJECTED_PANIC}");
    }

    /// Makes an idle actor enter a callback once the fault is armed. The actor's message type is
    /// unknown, so this starts a child actor, which causes a supervision event.
    pub(super) async fn wake_when_armed(&self, actor: ActorCell) {
        self.armed().await;
        // Fails if the actor has already panicked.
        let _ = actor.spawn_linked(None, EmptyActor, ()).await;
    }
}

struct EmptyActor;

impl Actor for EmptyActor {
    type Msg = ();
    type State = ();
    type Arguments = ();

    async fn pre_start(&self, _: ActorRef<()>, (): ()) -> Result<(), Failure> {
        Ok(())
    }
}
