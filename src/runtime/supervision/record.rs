//! The history of an activity across restarts, and the rules for escalation and recovery.

use std::time::Duration;

use atoll_core::inject_bug;
use tokio::time::Instant;

use crate::env::error_chain;
use crate::supervision::policy::{External, Failure, Spec};
use crate::supervision::status::{ActivityState, ActivityStatus, Kind, LastError, Progress};

/// Number of consecutive failures at which an activity affects health. Tolerates a transient fault
/// that also breaks the first retry.
pub const FAILING_THRESHOLD: u32 = 3;
/// Time that an instance must run before earlier crashes stop counting toward backoff and health.
/// Long enough that health does not flap between the attempts of a crash loop.
pub const STABILIZATION_PERIOD: Duration = Duration::from_secs(30);
/// Time for which a run may wait for a single event before its worker counts as stuck. Far longer
/// than any request timeout.
const STALL_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// Time for which all runs may fail for external reasons before their worker counts as stuck.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(3600);

/// The state and counters of one activity. A crash is any failure that ends an instance.
#[derive(Debug)]
pub(super) struct Record {
    kind: Kind,
    state: ActivityState,
    state_since: Instant,
    pub(super) progress: Option<Progress>,
    runs: u64,
    restarts: u64,
    errors: u64,
    /// Start time of the current instance. `None` between instances.
    started_at: Option<Instant>,
    /// Whether the current instance has completed a run.
    has_run: bool,
    /// Crashes since the last stable instance. Determines the restart backoff.
    crashes: u32,
    /// The subset of `crashes` without an external cause.
    local_crashes: u32,
    /// Runs that failed without an external cause since the last successful run.
    failed_runs: u32,
    /// Whether successful runs leave `failed_runs` and `blocked_since` unchanged.
    pub(super) is_retry_pending: bool,
    last_error: Option<(String, Instant)>,
    last_success: Option<Instant>,
    /// Last time at which the current run was woken. `None` between runs.
    pub(super) polled_at: Option<Instant>,
    /// Time of the first failed run since the last successful run.
    blocked_since: Option<Instant>,
}

impl Record {
    pub(super) fn new(kind: Kind) -> Self {
        Self {
            kind,
            state: ActivityState::Starting,
            state_since: Instant::now(),
            progress: None,
            runs: 0,
            restarts: 0,
            errors: 0,
            started_at: None,
            has_run: false,
            crashes: 0,
            local_crashes: 0,
            failed_runs: 0,
            is_retry_pending: false,
            last_error: None,
            last_success: None,
            polled_at: None,
            blocked_since: None,
        }
    }

    pub(super) fn enter(&mut self, state: ActivityState) {
        self.state = state;
        self.state_since = Instant::now();
        self.polled_at = None;
    }

    pub(super) fn on_started(&mut self) {
        self.restarts += u64::from(self.state == ActivityState::Restarting);
        self.enter(ActivityState::Running);
        self.started_at = Some(self.state_since);
        self.has_run = false;
    }

    pub(super) fn on_run_succeeded(&mut self) {
        self.runs += 1;
        self.has_run = true;
        if !self.is_retry_pending {
            self.failed_runs = 0;
            self.blocked_since = None;
        }
        self.last_success = Some(Instant::now());
    }

    /// Records a failed run. Returns `false` if the previous run failed with the same message.
    pub(super) fn on_run_failed(&mut self, failure: &Failure) -> bool {
        self.has_run = true;
        self.blocked_since.get_or_insert_with(Instant::now);
        self.failed_runs = self.failed_runs.saturating_add(weight(failure));
        let previous = self
            .last_error
            .take()
            .filter(|(_, at)| Some(*at) > self.last_success);
        let message = self.on_error(failure);
        previous.is_none_or(|(previous, _)| previous != message)
    }

    /// Records a crash and returns the number of crashes since the last stable instance.
    pub(super) fn on_crashed(&mut self, failure: &Failure) -> u32 {
        if self.is_stable(Instant::now()) {
            self.crashes = 0;
            self.local_crashes = 0;
        }
        self.crashes = self.crashes.saturating_add(1);
        self.local_crashes = self.local_crashes.saturating_add(weight(failure));
        self.started_at = None;
        self.progress = None;
        self.on_error(failure);
        self.enter(ActivityState::Restarting);
        self.crashes
    }

    fn on_error(&mut self, failure: &Failure) -> &str {
        self.errors += 1;
        let (message, _) = self
            .last_error
            .insert((error_chain(failure.as_ref()), Instant::now()));
        message
    }

    /// Returns whether the current instance has recovered from earlier crashes. A worker must also
    /// have completed a run, because a long run may crash at the same point every time.
    fn is_stable(&self, now: Instant) -> bool {
        let has_lasted = self.started_at.is_some_and(|at| now - at >= STABILIZATION_PERIOD);
        has_lasted && (self.has_run || self.kind != Kind::Worker)
    }

    fn consecutive_failures(&self, now: Instant) -> u32 {
        match self.state {
            ActivityState::Finished => 0,
            _ if self.is_stable(now) => self.failed_runs,
            _ => self.failed_runs.saturating_add(self.local_crashes),
        }
    }

    /// Returns the time at which the current run became stuck, if it has.
    fn stalled_at(&self, now: Instant) -> Option<Instant> {
        inject_bug!(IgnoreStuckWorkers, return None);
        self.polled_at
            .map(|at| at + STALL_TIMEOUT)
            .filter(|at| *at <= now)
    }

    /// Returns whether a worker has retried for a long time without success.
    fn is_blocked(&self) -> bool {
        let period = self.blocked_since.zip(self.last_error.as_ref());
        self.kind == Kind::Worker && period.is_some_and(|(first, (_, last))| *last - first >= BLOCKED_TIMEOUT)
    }

    pub(super) fn is_failing(&self, now: Instant) -> bool {
        self.state == ActivityState::Failed
            || self.consecutive_failures(now) >= FAILING_THRESHOLD
            || self.stalled_at(now).is_some()
            || self.is_blocked()
    }

    pub(super) fn status(&self, path: &str, name: &str, spec: &Spec, now: Instant) -> ActivityStatus {
        let age_ms = |at: Instant| u64::try_from((now - at).as_millis()).unwrap_or(u64::MAX);
        let stall = self.stalled_at(now).map(|at| {
            let minutes = (now - at + STALL_TIMEOUT).as_secs() / 60;
            (format!("the run is stuck: no progress for {minutes} minutes"), at)
        });
        ActivityStatus {
            path: path.to_owned(),
            name: name.to_owned(),
            kind: self.kind,
            critical: spec.is_critical,
            failing: self.is_failing(now),
            state: self.state,
            state_age_ms: age_ms(self.state_since),
            progress: self.progress,
            runs: self.runs,
            restarts: self.restarts,
            errors: self.errors,
            consecutive_failures: self.consecutive_failures(now),
            last_error: stall
                .or_else(|| self.last_error.clone())
                .map(|(message, at)| LastError {
                    message,
                    age_ms: age_ms(at),
                }),
            last_success_age_ms: self.last_success.map(age_ms),
        }
    }
}

/// Returns the amount that a failure counts toward [`FAILING_THRESHOLD`].
fn weight(failure: &Failure) -> u32 {
    u32::from(!failure.is::<External>())
}
