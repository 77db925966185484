//! Detects a hung target from a separate thread, saves its input and exits the process.

use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use crate::corpus;
use crate::targets::Target;

/// Time after which a target is considered hung. Far above the limit that [`crate::judge`] applies
/// to inputs that finish.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// The input that is currently running.
struct Work {
    target: Target,
    input: Vec<u8>,
    since: Instant,
}

/// Monitors one run until dropped.
pub(crate) struct Watchdog(Arc<Mutex<Work>>);

impl Watchdog {
    /// Starts monitoring a run of `target`.
    pub(crate) fn start(target: &Target) -> Self {
        let work = Arc::new(Mutex::new(Work {
            target: *target,
            input: Vec::new(),
            since: Instant::now(),
        }));
        let watched = Arc::downgrade(&work);
        thread::spawn(move || watch(&watched));
        Self(work)
    }

    /// Records the next input and restarts the timer.
    pub(crate) fn set_input(&self, input: &[u8]) {
        let mut work = self.0.lock().unwrap();
        work.input.clear();
        work.input.extend_from_slice(input);
        work.since = Instant::now();
    }
}

fn watch(watched: &Weak<Mutex<Work>>) {
    loop {
        thread::sleep(Duration::from_secs(1));
        let Some(work) = watched.upgrade() else { return };
        let work = work.lock().unwrap();
        if work.since.elapsed() > HANG_TIMEOUT {
            let path = corpus::save_crash(&work.target, &work.input);
            eprintln!("target {} hung; the input was saved to {path}", work.target.name);
            std::process::exit(101);
        }
    }
}
