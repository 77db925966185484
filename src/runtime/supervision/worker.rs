//! Scheduling, retries and throttling for periodic jobs.

use std::future::poll_fn;
use std::time::Duration;

use atoll_core::inject_bug;
use atoll_core::model::time::Backoff;
use futures_util::future::BoxFuture;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::supervision::activity::Activity;
use crate::supervision::policy::{External, Failure};
use crate::supervision::status::ActivityState;

/// Maximum delay between runs. Ten years is effectively forever, but cannot overflow an `Instant`.
const DELAY_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Delay after an external failure, up to the interval. Lets an hourly job resume after an election.
const EXTERNAL_RETRY: Backoff = Backoff::new(Duration::from_secs(2), DELAY_MAX);
/// Limit on [`EXTERNAL_RETRY`] for short runs, so that a node recovers soon after an outage.
const EXTERNAL_RETRY_MAX: Duration = Duration::from_secs(60);
/// Raises the limit for long runs, so that a permanent failure does not cause continuous scans.
const EXTERNAL_RETRY_THROTTLE: Throttle = Throttle::new(10);
/// Maximum pause between two steps of a run. A longer step has been prolonged by an outage.
const STEP_PAUSE_MAX: Duration = Duration::from_secs(10);
/// Pause between two runs that is permitted however short the previous pause was.
const FIRST_PAUSE_MAX: Duration = Duration::from_secs(30);

/// A periodic job. Runs never overlap, and shutdown cancels a run at its current `await`.
///
/// A worker keeps its state after an error. After a panic, a new worker is created and runs as soon
/// as the restart backoff has elapsed.
pub trait Worker: Send + 'static {
    /// Performs one run. An error is recorded, logged and retried according to the [`Schedule`].
    fn run(&mut self, activity: &Activity) -> impl Future<Output = Result<Next, Failure>> + Send;

    /// Completes when the next run should start early. Polled only between runs.
    ///
    /// # Cancel safety
    /// The future is dropped when the next run is due, which must not lose a notification.
    fn notified(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// A [`Worker`] as a trait object, so that the scheduling loop is compiled only once.
pub(super) trait ErasedWorker: Send {
    fn run_boxed<'a>(&'a mut self, activity: &'a Activity) -> BoxFuture<'a, Result<Next, Failure>>;

    fn notified_boxed(&mut self) -> BoxFuture<'_, ()>;
}

impl<W: Worker> ErasedWorker for W {
    fn run_boxed<'a>(&'a mut self, activity: &'a Activity) -> BoxFuture<'a, Result<Next, Failure>> {
        Box::pin(self.run(activity))
    }

    fn notified_boxed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.notified())
    }
}

/// The timing of the run that follows a successful run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Follows the [`Schedule`].
    Scheduled,
    /// Overrides the schedule once.
    After(Duration),
    /// Like `After`, for a pause that is proportional to the duration of the run. The pause at most
    /// doubles from run to run, so a run that an outage has prolonged does not suspend the worker.
    Throttled(Duration),
    /// Finishes the worker.
    Never,
}

/// The timing of a worker's runs.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Schedule {
    interval: Duration,
    first_delay: Duration,
    is_fixed_rate: bool,
    retry: Option<Backoff>,
}

impl Schedule {
    /// Waits for `interval` before the first run and after each run. A run that fails for an
    /// external reason is repeated sooner, with a backoff.
    pub const fn every(interval: Duration) -> Self {
        Self {
            interval,
            first_delay: interval,
            is_fixed_rate: false,
            retry: None,
        }
    }

    /// Sets the delay before the first run.
    pub const fn first_after(mut self, delay: Duration) -> Self {
        self.first_delay = delay;
        self
    }

    /// Measures the interval between the starts of runs. Missed runs are skipped.
    pub const fn fixed_rate(mut self) -> Self {
        self.is_fixed_rate = true;
        self
    }

    /// Waits for `backoff` instead of the interval after an error. Notifications do not shorten the
    /// backoff.
    pub const fn retry(mut self, backoff: Backoff) -> Self {
        self.retry = Some(backoff);
        self
    }

    /// Returns the time of the next regular run, given when the last run was due and started.
    fn next_due(self, due: Instant, started: Instant) -> Instant {
        if !self.is_fixed_rate {
            return after(self.interval);
        }
        // Counting from `due` keeps timer latency from accumulating. After a stall it would cause a
        // burst of runs.
        let is_on_time = started >= due && started - due < self.interval / 10;
        (if is_on_time { due } else { started }) + self.interval.min(DELAY_MAX)
    }

    /// Runs `worker` until it returns [`Next::Never`].
    pub(super) async fn drive(
        self,
        mut worker: Box<dyn ErasedWorker>,
        activity: Activity,
    ) -> Result<(), Failure> {
        let mut due = after(if activity.is_restart() {
            Duration::ZERO
        } else {
            self.first_delay
        });
        let mut errors = 0_u32;
        let mut pause = Duration::ZERO;
        loop {
            activity.enter(ActivityState::Idle);
            if let Some(backoff) = self.retry.filter(|_| errors > 0) {
                due = after(backoff.delay(errors));
                sleep_until(due).await;
            }
            let _ = timeout_at(due, worker.notified_boxed()).await;
            // Yield eventually, even if the worker is always ready.
            consume_budget().await;
            activity.enter(ActivityState::Running);
            let started = Instant::now();
            let result = {
                let mut run = worker.run_boxed(&activity);
                let watched = poll_fn(|context| {
                    activity.on_polled();
                    run.as_mut().poll(context)
                });
                watched.await
            };
            match &result {
                Ok(_) => activity.record_success(),
                Err(failure) => activity.record_error(failure),
            }
            errors = if result.is_ok() {
                0
            } else {
                errors.saturating_add(1)
            };
            due = match result {
                Err(failure) if failure.is::<External>() => {
                    let limit = EXTERNAL_RETRY_THROTTLE.delay(started).max(EXTERNAL_RETRY_MAX);
                    let delay = EXTERNAL_RETRY.delay(errors).min(limit);
                    self.next_due(due, started).min(after(delay))
                }
                Ok(Next::Scheduled) | Err(_) => self.next_due(due, started),
                Ok(Next::After(delay)) => after(delay),
                Ok(Next::Throttled(delay)) => {
                    pause = delay.min(pause.max(self.interval).saturating_mul(2));
                    inject_bug!(PauseAfterOutage, pause = delay);
                    after(pause)
                }
                Ok(Next::Never) => return Ok(()),
            };
        }
    }
}

fn after(delay: Duration) -> Instant {
    Instant::now() + delay.min(DELAY_MAX)
}

/// A stateless worker that calls a function with a clone of its argument.
pub(super) struct Periodic<T, F> {
    pub(super) argument: T,
    pub(super) run: fn(T, Activity) -> F,
}

impl<T, F> Worker for Periodic<T, F>
where
    T: Clone + Send + 'static,
    F: Future<Output = Result<(), Failure>> + Send + 'static,
{
    async fn run(&mut self, activity: &Activity) -> Result<Next, Failure> {
        (self.run)(self.argument.clone(), activity.clone()).await?;
        Ok(Next::Scheduled)
    }
}

/// Limits the duty cycle of background work by pausing in proportion to the duration of each step.
/// The work therefore slows down when clients keep the disk or the CPU busy.
#[derive(Debug, Clone, Copy)]
#[must_use]
pub struct Throttle {
    factor: u32,
    pause_max: Duration,
}

impl Throttle {
    /// Limits the duty cycle to 50%.
    pub const HALF: Self = Self::new(1);

    /// Pauses for `factor` times the duration of each step.
    pub const fn new(factor: u32) -> Self {
        Self {
            factor,
            pause_max: Duration::MAX,
        }
    }

    /// Limits the length of each pause.
    pub const fn at_most(mut self, pause: Duration) -> Self {
        self.pause_max = pause;
        self
    }

    /// Returns the pause for a step that has been running since `started`.
    pub fn delay(self, started: Instant) -> Duration {
        started.elapsed().saturating_mul(self.factor).min(self.pause_max)
    }

    /// Like [`Self::delay`], but a pause of over 30 seconds is at most twice the `previous` pause. One
    /// run that an outage has prolonged then cannot suspend the work.
    pub fn delay_after(self, previous: Duration, started: Instant) -> Duration {
        self.delay(started)
            .min(previous.saturating_mul(2).max(FIRST_PAUSE_MAX))
    }

    /// Sleeps for [`Self::delay`], but for at most ten seconds.
    pub async fn pause(self, started: Instant) {
        sleep(self.delay(started).min(STEP_PAUSE_MAX)).await;
    }
}
