//! Reports the death of an OS thread to the tree. Threads are not restarted, because a writer that
//! panics leaves its files in a state that only startup recovery handles.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};
use std::thread::{Builder, JoinHandle};

use ractor::{Actor, ActorRef};
use tokio_util::sync::CancellationToken;

use crate::supervision::activity::Activity;
use crate::supervision::instance::{Directive, Phase, Supervised};
use crate::supervision::policy::{Failure, panic_text};

/// Signals the exit of a thread started by [`spawn_thread`].
#[derive(Debug, Clone, Default)]
pub struct ThreadExit {
    exited: CancellationToken,
    panic: Arc<OnceLock<String>>,
}

/// Spawns a named thread whose exit a supervisor can watch. Does not require a runtime.
///
/// # Errors
/// Fails if the operating system cannot create the thread.
pub fn spawn_thread(
    name: &str,
    body: impl FnOnce() + Send + 'static,
) -> io::Result<(JoinHandle<()>, ThreadExit)> {
    let exit = ThreadExit::default();
    let ThreadExit { exited, panic } = exit.clone();
    let thread = Builder::new().name(name.to_owned()).spawn(move || {
        let _signal_exit = exited.drop_guard();
        if let Err(payload) = catch_unwind(AssertUnwindSafe(body)) {
            panic.get_or_init(|| panic_text(&*payload).to_owned());
            resume_unwind(payload);
        }
    })?;
    Ok((thread, exit))
}

/// An actor that finishes or fails together with a thread.
pub(super) struct ThreadWatcher(pub(super) ThreadExit);

impl Supervised for ThreadWatcher {
    fn on_failure(&self, _: Phase, _: &Failure) -> Directive {
        self.0
            .panic
            .get()
            .map_or(Directive::Restart, |_| Directive::Escalate)
    }
}

impl Actor for ThreadWatcher {
    type Msg = ();
    type State = ();
    type Arguments = Activity;

    async fn pre_start(&self, _: ActorRef<()>, _: Activity) -> Result<(), Failure> {
        Ok(())
    }

    async fn post_start(&self, myself: ActorRef<()>, (): &mut ()) -> Result<(), Failure> {
        self.0.exited.cancelled().await;
        if let Some(panic) = self.0.panic.get() {
            return Err(panic.as_str().into());
        }
        myself.stop(None);
        Ok(())
    }
}
