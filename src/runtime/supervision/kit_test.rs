//! Helpers shared by the supervision tests.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::supervision::{Activity, ActivityStatus, Failure, Supervisor};

pub(super) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(super) async fn advance(millis: u64) {
    sleep(ms(millis)).await;
}

/// Returns the status of the first activity in the tree.
pub(super) fn status(supervisor: &Supervisor) -> ActivityStatus {
    supervisor.registry().snapshot().remove(0)
}

/// A shared log of events and their times in milliseconds.
#[derive(Clone)]
pub(super) struct Events(Instant, Arc<Mutex<Vec<(String, u128)>>>);

impl Events {
    pub(super) fn new() -> Self {
        Self(Instant::now(), Arc::default())
    }

    /// Logs an event and returns how often it has occurred.
    pub(super) fn push(&self, event: &str) -> usize {
        self.1
            .lock()
            .push((event.to_owned(), self.0.elapsed().as_millis()));
        self.times(event).len()
    }

    pub(super) fn times(&self, event: &str) -> Vec<u128> {
        let events = self.1.lock();
        events
            .iter()
            .filter(|(name, _)| name == event)
            .map(|(_, at)| *at)
            .collect()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.1.lock().iter().map(|(name, _)| name.clone()).collect()
    }

    /// Returns whether all other clones have been dropped.
    pub(super) fn is_released(&self) -> bool {
        Arc::strong_count(&self.1) == 1
    }

    pub(super) fn on_drop(&self, event: &str) -> OnDrop {
        OnDrop(self.clone(), event.to_owned())
    }
}

pub(super) struct OnDrop(Events, String);

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.push(&self.1);
    }
}

/// Keeps `value` alive until canceled.
pub(super) async fn hold<T>(_value: T) {
    pending::<()>().await;
}

/// A task that waits forever, as does its subtask.
pub(super) async fn hang(events: Events, activity: Activity) -> Result<(), Failure> {
    events.push("start");
    activity.spawn(hold(events.clone()));
    hold(events.on_drop("drop")).await;
    Ok(())
}

/// A task that panics immediately.
pub(super) async fn crash(events: Events, _: Activity) -> Result<(), Failure> {
    events.push("crash");
    panic!("broken");
}
