//! Restarts the body of an OS thread after a panic, and reports the thread's state to the tree.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorRef};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::supervision::activity::Activity;
use crate::supervision::instance::Supervised;
use crate::supervision::policy::{Failure, panic_text};

/// Pause after a panic. It is short, because requests are waiting for the thread.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// Signals the panics and the exit of a thread started by [`spawn_thread`].
#[derive(Debug, Clone, Default)]
pub struct ThreadExit {
    exited: CancellationToken,
    panicked: Arc<Notify>,
    last_panic: Arc<Mutex<String>>,
}

/// Spawns a named thread that a supervisor can watch. Does not require a runtime.
///
/// After a panic, `body` is called again, and must first discard any inconsistent state.
///
/// # Errors
/// Fails if the operating system cannot create the thread.
pub fn spawn_thread(
    name: &str,
    mut body: impl FnMut() + Send + 'static,
) -> io::Result<(JoinHandle<()>, ThreadExit)> {
    let exit = ThreadExit::default();
    let ThreadExit {
        exited,
        panicked,
        last_panic,
    } = exit.clone();
    let thread = Builder::new().name(name.to_owned()).spawn(move || {
        let _signal_exit = exited.drop_guard();
        while let Err(payload) = catch_unwind(AssertUnwindSafe(&mut body)) {
            panic_text(&*payload).clone_into(&mut *last_panic.lock());
            panicked.notify_one();
            std::thread::sleep(RESTART_DELAY);
        }
        drop(body);
    })?;
    Ok((thread, exit))
}

/// An actor that finishes or crashes together with a thread.
pub(super) struct ThreadWatcher(pub(super) ThreadExit);

impl Supervised for ThreadWatcher {}

impl Actor for ThreadWatcher {
    type Msg = ();
    type State = ();
    type Arguments = Activity;

    async fn pre_start(&self, _: ActorRef<()>, _: Activity) -> Result<(), Failure> {
        Ok(())
    }

    async fn post_start(&self, myself: ActorRef<()>, (): &mut ()) -> Result<(), Failure> {
        let Self(thread) = self;
        tokio::select! {
            biased;
            () = thread.panicked.notified() => return Err(thread.last_panic.lock().as_str().into()),
            () = thread.exited.cancelled() => myself.stop(None),
        }
        Ok(())
    }
}
