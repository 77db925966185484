//! The restart policy of an activity and the classification of its failures.

use std::any::Any;
use std::fmt::Display;
use std::time::Duration;

use atoll_core::model::time::Backoff;

/// An error of an activity. Counts against the node's health unless created by [`external`].
pub type Failure = ractor::ActorProcessingErr;

#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub(super) struct External(Failure);

/// Marks an error whose cause health checks report separately, such as an unreachable peer, a
/// missing quorum or a full disk. The error is listed and retried, and affects health only if it
/// blocks a worker for an hour.
pub fn external(error: impl Into<Failure>) -> Failure {
    Box::new(External(error.into()))
}

/// Returns the message of a panic payload.
pub fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or("no panic message")
}

/// Default restart backoff. The first restart is faster than failure detection on other nodes, and a
/// crash loop settles at two attempts per minute.
const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(30));

/// The name and restart policy of an activity.
#[derive(Debug, Clone)]
#[must_use]
pub struct Spec {
    pub(super) name: &'static str,
    pub(super) key: Option<String>,
    pub(super) is_critical: bool,
    pub(super) backoff: Backoff,
}

impl Spec {
    /// Describes a noncritical activity with a restart backoff of 100 ms to 30 s.
    pub fn new(name: &'static str) -> Self {
        Self {
            name,
            key: None,
            is_critical: false,
            backoff: RESTART_BACKOFF,
        }
    }

    /// Distinguishes activities that share a name, for example by partition. Metrics omit the key.
    pub fn key(mut self, key: impl Display) -> Self {
        self.key = Some(key.to_string());
        self
    }

    /// Makes the node unhealthy, instead of degraded, while the activity is failing.
    pub fn critical(mut self) -> Self {
        self.is_critical = true;
        self
    }

    /// Sets the delay before restarts.
    pub fn backoff(mut self, backoff: Backoff) -> Self {
        self.backoff = backoff;
        self
    }
}
