//! The true simulated time, and the skewed machine clocks derived from it.
//!
//! Each process has a runtime whose clock is paused until the driver runs it for a tick. Inside a
//! process, the true time is the boot time plus the runtime's elapsed time. Outside, it is the
//! start of the current tick.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::Clock;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::evidence::Moment;

/// Wall-clock time at the start of a run: 2026-01-01T00:00:00Z.
const EPOCH_SECONDS: u64 = 1_767_225_600;

/// Maps a runtime's clock to the true time.
#[derive(Debug, Clone, Copy)]
pub struct Anchor {
    /// True time at boot.
    pub booted: Moment,
    /// The runtime's clock at boot.
    pub instant: Instant,
}

thread_local! {
    static OUTSIDE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static SKIPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static INSIDE: Cell<Option<Anchor>> = const { Cell::new(None) };
}

/// Returns the true time, inside or outside a process.
pub fn now() -> Moment {
    match INSIDE.get() {
        Some(anchor) => anchor.booted + anchor.instant.elapsed(),
        None => Moment::after(OUTSIDE.get()),
    }
}

/// Returns whether the caller is running inside a simulated process.
pub fn is_inside() -> bool {
    INSIDE.get().is_some()
}

/// Resets the time for a new run.
pub fn reset() {
    OUTSIDE.set(Duration::ZERO);
    SKIPPED.set(Duration::ZERO);
    INSIDE.set(None);
}

/// Returns the total skipped time, which the clocks of all machines include and [`now`] excludes.
pub fn skipped() -> Duration {
    SKIPPED.get()
}

pub(super) fn skip(duration: Duration) {
    SKIPPED.set(skipped() + duration);
}

/// Sets the time seen by code outside any process.
pub fn set_outside(moment: Moment) {
    OUTSIDE.set(moment.elapsed());
}

/// Runs `inside` in the context of the process with this anchor.
pub fn within<T>(anchor: Anchor, inside: impl FnOnce() -> T) -> T {
    INSIDE.set(Some(anchor));
    let result = inside();
    INSIDE.set(None);
    result
}

/// Returns the reading of a perfect wall clock.
pub fn true_time() -> WallTime {
    SimClock::default().read()
}

/// Sleeps until `moment`, or returns immediately if it has passed. Must be called inside a process.
pub async fn sleep_until(moment: Moment) {
    // Skipping time ends a sleep early.
    while moment > now() {
        tokio::time::sleep(moment - now()).await;
    }
}

/// A clock's deviation from the true time.
#[derive(Debug, Default, Clone, Copy)]
struct Skew {
    offset_micros: i64,
    /// Drift in parts per million, accumulated from `since`. Positive values run fast.
    drift_ppm: i64,
    since: Duration,
}

/// A machine's wall clock, with adjustable offset and drift. It persists across restarts.
#[derive(Debug, Default)]
pub struct SimClock {
    skew: Mutex<Skew>,
    requires_checkpoint: AtomicBool,
}

impl SimClock {
    fn read(&self) -> WallTime {
        let now = now().elapsed();
        let skew = *self.skew.lock();
        let micros = |time: Duration| i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
        let drift = micros(now.saturating_sub(skew.since)).saturating_mul(skew.drift_ppm) / 1_000_000;
        let true_micros = EPOCH_SECONDS * 1_000_000 + micros(now + skipped()).cast_unsigned();
        WallTime::from_micros(true_micros.saturating_add_signed(skew.offset_micros + drift))
    }

    /// Returns the clock's reading in seconds since the Unix epoch.
    pub fn seconds(&self) -> u64 {
        self.read().as_millis() / 1000
    }

    /// Corrects the clock whenever its node starts without a stored steady time.
    pub fn require_checkpoint(&self) {
        self.requires_checkpoint.store(true, Ordering::Relaxed);
    }

    pub(super) fn on_start_without_checkpoint(&self) {
        if self.requires_checkpoint.load(Ordering::Relaxed) {
            self.set(0, 0);
        }
    }

    /// Sets the clock's offset and drift.
    pub fn set(&self, offset_ms: i64, drift_ppm: i64) {
        *self.skew.lock() = Skew {
            offset_micros: offset_ms * 1000,
            drift_ppm,
            since: now().elapsed(),
        };
    }
}

/// A machine's wall clock combined with a monotonic clock for one process.
#[derive(Debug)]
pub struct ProcessClock {
    pub clock: Arc<SimClock>,
    /// True time at boot, including skipped time.
    pub booted: Moment,
}

impl Clock for ProcessClock {
    fn now(&self) -> WallTime {
        self.clock.read()
    }

    fn tick(&self) -> Tick {
        let since = (now() + skipped() - self.booted).as_micros();
        Tick::from_micros(u64::try_from(since).unwrap_or(u64::MAX))
    }
}
