//! Clock port. The model takes `now` as an argument, and actors read it from a clock once per
//! event.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_core::inject_bug;
use atoll_core::model::health::{clock_offset_ms, median_ms};
use atoll_core::model::time::{SteadyTime, SteadyTimeCheckpoint, Tick, WallTime, is_far_future};
use parking_lot::Mutex;

/// A physical clock. Wall time may jump in either direction, so only the hybrid logical clock may
/// use it for ordering.
pub trait Clock: Send + Sync + 'static {
    /// Returns the current wall time.
    fn now(&self) -> WallTime;

    /// Returns monotonic time, for measuring durations.
    fn tick(&self) -> Tick;
}

/// The system clock plus a constant offset. The offset is zero except in failure drills that
/// simulate clock skew.
#[derive(Debug, Clone, Copy)]
pub struct SystemClock {
    offset_ms: i64,
    started: Duration,
}

/// Returns monotonic time including time spent suspended, so that a leader does not treat expired
/// leases as valid after a resume (decision 0018). On Linux, the standard library's clock excludes
/// suspended time.
#[cfg(target_os = "linux")]
fn monotonic_time() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    // Time since boot is never negative.
    let nanos = u32::try_from(time.tv_nsec).unwrap_or_default();
    Duration::new(u64::try_from(time.tv_sec).unwrap_or_default(), nanos)
}

/// Returns monotonic time.
#[cfg(not(target_os = "linux"))]
fn monotonic_time() -> Duration {
    static FIRST: std::sync::LazyLock<std::time::Instant> = std::sync::LazyLock::new(std::time::Instant::now);
    FIRST.elapsed()
}

impl Default for SystemClock {
    fn default() -> Self {
        Self::with_offset_ms(0)
    }
}

impl SystemClock {
    /// Creates a clock that runs `offset_ms` ahead of the system clock, or behind it if negative.
    #[must_use]
    pub fn with_offset_ms(offset_ms: i64) -> Self {
        Self {
            offset_ms,
            started: monotonic_time(),
        }
    }
}

impl Clock for SystemClock {
    fn tick(&self) -> Tick {
        let since = monotonic_time().saturating_sub(self.started);
        Tick::from_micros(u64::try_from(since.as_micros()).unwrap_or(u64::MAX))
    }

    fn now(&self) -> WallTime {
        // Times before 1970 are clamped to zero. The hybrid logical clock then advances from the
        // latest timestamp it has observed.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let micros = u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX);
        WallTime::from_micros(micros.saturating_add_signed(self.offset_ms.saturating_mul(1000)))
    }
}

/// Cluster-wide time: the local clock, or the median of all clocks if the local clock deviates too
/// far from it. Expiry is based on this time, so it must be consistent across regions (decision
/// 0028).
///
/// Between synchronizations it advances with monotonic time, so a jump in the local clock has no
/// effect until it has been compared with the peers' clocks.
pub struct ClusterClock {
    local: Arc<dyn Clock>,
    /// Maximum difference between the local clock and the median of the cluster's clocks. Beyond
    /// this difference, the median is used instead of the local clock.
    tolerance_ms: u64,
    /// Offset of cluster time from monotonic time.
    offset_micros: AtomicI64,
    steady: Mutex<SteadyTime>,
    /// Offset of steady time from monotonic time, which lets writes read it without the lock.
    steady_offset_micros: AtomicI64,
}

impl fmt::Debug for ClusterClock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterClock({:?})", self.now())
    }
}

impl ClusterClock {
    /// Creates a cluster clock initialized from the local clock. Each node's cluster time stays
    /// within half of `max_drift` of the median of all clocks, so any two nodes differ by at most
    /// `max_drift`.
    #[must_use]
    pub fn new(local: Arc<dyn Clock>, max_drift: Duration) -> Self {
        let clock = Self {
            steady: Mutex::new(SteadyTime::new(local.now(), local.tick())),
            steady_offset_micros: AtomicI64::new(0),
            local,
            tolerance_ms: u64::try_from(max_drift.as_millis() / 2).unwrap_or(u64::MAX),
            offset_micros: AtomicI64::new(0),
        };
        clock.synchronize([], []);
        clock
    }

    /// Returns the uncorrected local time, which is the value reported to peers.
    #[must_use]
    pub fn local_time(&self) -> WallTime {
        self.local.now()
    }

    /// Returns the earlier of cluster time and local time, since either may be wrong.
    #[must_use]
    pub fn earlier_time(&self) -> WallTime {
        self.now().min(self.local_time())
    }

    /// Returns a time that has passed even if one machine's clock is wrong. Every irreversible
    /// action that waits for the end of a period must use this time (decision 0100).
    #[must_use]
    pub fn passed_time(&self) -> WallTime {
        self.earlier_time().min(self.steady_time())
    }

    /// Returns the later of cluster time and steady time. A period that starts at this time is not
    /// shortened by a clock that was set back.
    #[must_use]
    pub fn latest_time(&self) -> WallTime {
        self.now().max(self.steady_time())
    }

    /// Returns the time by which requests treat values as expired. TTLs start at
    /// [`Self::latest_time`], so any earlier time would extend them.
    #[must_use]
    pub fn expiry_time(&self) -> WallTime {
        inject_bug!(ExpireBySlowClock, return self.now());
        self.latest_time()
    }

    /// Returns the difference between [`Self::latest_time`] and [`Self::passed_time`].
    #[must_use]
    pub fn uncertainty(&self) -> Duration {
        Duration::from_millis(self.latest_time().millis_since(self.passed_time()))
    }

    fn steady_time(&self) -> WallTime {
        time_at(
            self.local.tick(),
            self.steady_offset_micros.load(Ordering::Relaxed),
        )
    }

    /// Returns the current steady time, including a suspension since the last synchronization.
    #[must_use]
    pub fn checkpoint(&self) -> SteadyTimeCheckpoint {
        let steady = self.steady.lock();
        SteadyTimeCheckpoint {
            time: self.steady_time(),
            waited: steady.checkpoint.waited,
        }
    }

    /// Continues from the checkpoint of an earlier process. Must precede any use of the clock.
    pub fn resume(&self, checkpoint: SteadyTimeCheckpoint) {
        let tick = self.local.tick();
        *self.steady.lock() = SteadyTime::resume(checkpoint, tick);
        self.synchronize([], []);
    }

    /// Recomputes cluster time from the clocks of the region's other nodes (`nodes_ms`) and of the
    /// other regions (`regions_ms`). Each clock is given as an offset from local monotonic time.
    /// Every region counts once toward the median, regardless of its size. Steady time replaces a
    /// median that is in the [far future](is_far_future).
    ///
    /// Returns how far the local clock is ahead of the median, in milliseconds.
    pub fn synchronize(
        &self,
        nodes_ms: impl IntoIterator<Item = i64>,
        regions_ms: impl IntoIterator<Item = i64>,
    ) -> i64 {
        let mut steady = self.steady.lock();
        let time = self.local.now();
        let tick = self.local.tick();
        let local_ms = clock_offset_ms(time, tick);
        let nodes_ms: Vec<i64> = nodes_ms.into_iter().chain([local_ms]).collect();
        let regions_ms: Vec<i64> = regions_ms.into_iter().collect();
        let region_ms = median_ms(nodes_ms.iter().copied()).unwrap_or(local_ms);
        let cluster_ms = median_ms(regions_ms.iter().copied().chain([region_ms])).unwrap_or(local_ms);
        let ahead_ms = local_ms.saturating_sub(cluster_ms);
        // Inclusive: at exactly the tolerance, two nodes are still within the allowed drift.
        let mut is_within_tolerance = ahead_ms.unsigned_abs() <= self.tolerance_ms;
        inject_bug!(TrustLocalClock, is_within_tolerance = true);
        let offset_micros = if is_within_tolerance {
            time.as_micros().cast_signed() - tick.as_micros().cast_signed()
        } else {
            cluster_ms.saturating_mul(1000)
        };
        let reading = time_at(tick, offset_micros);
        let mut known_ms = [nodes_ms, regions_ms].concat();
        known_ms.sort_unstable();
        let confirmed = known_ms.iter().rev().nth(1).map(|second_ms| {
            if second_ms.saturating_add_unsigned(self.tolerance_ms) >= cluster_ms {
                reading
            } else {
                time_at(tick, second_ms.saturating_mul(1000))
            }
        });
        steady.observe(reading, tick, confirmed);
        let steady_micros = steady.checkpoint.time.as_micros().wrapping_sub(tick.as_micros());
        self.steady_offset_micros
            .store(steady_micros.cast_signed(), Ordering::Relaxed);
        if is_far_future(steady.checkpoint.time, reading) {
            self.offset_micros
                .store(steady_micros.cast_signed(), Ordering::Relaxed);
            return local_ms.saturating_sub(clock_offset_ms(steady.checkpoint.time, tick));
        }
        self.offset_micros.store(offset_micros, Ordering::Relaxed);
        ahead_ms
    }
}

fn time_at(tick: Tick, offset_micros: i64) -> WallTime {
    WallTime::from_micros(tick.as_micros().saturating_add_signed(offset_micros))
}

impl Clock for ClusterClock {
    fn now(&self) -> WallTime {
        time_at(self.local.tick(), self.offset_micros.load(Ordering::Relaxed))
    }

    fn tick(&self) -> Tick {
        self.local.tick()
    }
}

/// Last second representable in RFC 3339.
const RFC_3339_SECONDS_MAX: u64 = 253_402_300_799;

/// Formats a time as RFC 3339 with millisecond precision, clamped to the years 1970 to 9999. The
/// strings sort chronologically.
#[must_use]
pub fn format_time(time: SystemTime) -> String {
    let last = UNIX_EPOCH + Duration::from_secs(RFC_3339_SECONDS_MAX);
    humantime::format_rfc3339_millis(time.clamp(UNIX_EPOCH, last)).to_string()
}

/// Formats a wall time with [`format_time`].
#[must_use]
pub fn format_wall_time(time: WallTime) -> String {
    let last = Duration::from_secs(RFC_3339_SECONDS_MAX);
    format_time(UNIX_EPOCH + Duration::from_micros(time.as_micros()).min(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Test clock whose wall time and monotonic time are set independently.
    #[derive(Default)]
    struct ManualClock {
        micros: AtomicI64,
        monotonic: AtomicI64,
    }

    impl Clock for ManualClock {
        fn now(&self) -> WallTime {
            WallTime::from_micros(self.micros.load(Ordering::Relaxed).cast_unsigned())
        }

        fn tick(&self) -> Tick {
            Tick::from_micros(self.monotonic.load(Ordering::Relaxed).cast_unsigned())
        }
    }

    impl ManualClock {
        fn set_ms(&self, wall: i64, monotonic: i64) {
            self.micros.store(wall * 1000, Ordering::Relaxed);
            self.monotonic.store(monotonic * 1000, Ordering::Relaxed);
        }
    }

    fn cluster_clock() -> (Arc<ManualClock>, ClusterClock) {
        let local = Arc::new(ManualClock::default());
        local.set_ms(1_000_000, 0);
        let clock = ClusterClock::new(Arc::<ManualClock>::clone(&local), Duration::from_millis(500));
        (local, clock)
    }

    #[test]
    fn uses_median_only_when_local_clock_is_skewed() {
        let (_, clock) = cluster_clock();
        assert_eq!(clock.now(), WallTime::from_millis(1_000_000));
        assert_eq!(clock.synchronize([], [1_000_240, 1_000_250]), -240);
        assert_eq!(
            clock.now(),
            WallTime::from_millis(1_000_000),
            "the local clock is within tolerance"
        );
        assert_eq!(clock.synchronize([], [1_020_000, 1_020_003]), -20_000);
        assert_eq!(clock.now(), WallTime::from_millis(1_020_000));
        assert_eq!(clock.earlier_time(), clock.local_time());
        assert_eq!(clock.synchronize([], [400_000, 400_003]), 599_997);
        assert_eq!(clock.now(), WallTime::from_millis(400_003));
        assert_eq!(clock.earlier_time(), clock.now());
        assert_eq!(clock.local_time(), WallTime::from_millis(1_000_000));
    }

    #[test]
    fn local_clock_jump_is_outvoted_by_majority() {
        let (local, clock) = cluster_clock();
        local.set_ms(9_000_000, 100);
        assert_eq!(clock.now(), WallTime::from_millis(1_000_100));
        clock.synchronize([], [1_000_000, 1_000_000]);
        assert_eq!(clock.now(), WallTime::from_millis(1_000_100));
        clock.synchronize([], []);
        assert_eq!(
            clock.now(),
            WallTime::from_millis(9_000_000),
            "without peers, the local clock is used"
        );
    }

    #[test]
    fn jump_ends_no_period_until_a_second_machine_confirms_it() {
        let (local, clock) = cluster_clock();
        local.set_ms(9_000_000, 0);
        for (peer, passed) in [
            (None, 1_000_000),
            (Some(1_000_000), 1_000_000),
            (Some(9_000_000), 9_000_000),
        ] {
            clock.synchronize([], peer);
            assert_eq!(clock.passed_time(), WallTime::from_millis(passed));
        }
        let (_, restarted) = cluster_clock();
        restarted.resume(clock.checkpoint());
        assert_eq!(restarted.latest_time(), WallTime::from_millis(9_000_000));
    }

    #[test]
    fn far_future_reading_is_ignored_for_a_week() {
        const WEEK_MS: i64 = 7 * 86_400_000;
        const REAL_MS: i64 = 1_800_000_000_000;
        const WRONG_MS: i64 = REAL_MS + 1000 * WEEK_MS;
        let now_ms = |clock: &ClusterClock| clock.now().as_millis().cast_signed();
        let (local, unset) = cluster_clock();
        local.set_ms(REAL_MS, 0);
        unset.synchronize([], []);
        assert_eq!(now_ms(&unset), REAL_MS, "a clock that was never set can jump");
        let start = || ClusterClock::new(Arc::<ManualClock>::clone(&local), Duration::ZERO);
        let clock = start();
        assert_eq!(clock.synchronize([], [WRONG_MS]), 0);
        assert_eq!(now_ms(&clock), REAL_MS);
        local.set_ms(WRONG_MS, 0);
        for peer in [None, Some(REAL_MS), Some(WRONG_MS)] {
            assert_eq!(clock.synchronize([], peer), WRONG_MS - REAL_MS);
            assert_eq!(now_ms(&clock), REAL_MS);
        }
        let restarted = start();
        restarted.resume(clock.checkpoint());
        assert_eq!(now_ms(&restarted), REAL_MS);
        local.set_ms(REAL_MS, 0);
        assert_eq!(clock.synchronize([], []), 0, "correcting the clock is enough");
        for elapsed_ms in (0..=WEEK_MS).step_by(3_600_000) {
            local.set_ms(WRONG_MS + elapsed_ms, elapsed_ms);
            restarted.synchronize([], [WRONG_MS]);
        }
        assert_eq!(now_ms(&restarted), WRONG_MS + WEEK_MS);
    }

    #[test]
    fn checkpoint_includes_a_suspension() {
        let (local, clock) = cluster_clock();
        local.set_ms(9_000_000, 8_000_000);
        assert_eq!(clock.checkpoint().time, WallTime::from_millis(9_000_000));
    }

    #[test]
    fn each_region_has_one_vote() {
        let (_, clock) = cluster_clock();
        clock.synchronize([1_000_000; 6], [1_020_000, 1_020_000]);
        assert_eq!(clock.now(), WallTime::from_millis(1_020_000));
        clock.synchronize([1_020_000, 1_020_000], []);
        assert_eq!(
            clock.now(),
            WallTime::from_millis(1_020_000),
            "the other nodes in the region outvote the local clock"
        );
    }

    #[test]
    fn ticks_track_elapsed_time() {
        let clock = SystemClock::default();
        let started = std::time::Instant::now();
        let first = clock.tick();
        std::thread::sleep(Duration::from_millis(20));
        let passed = clock.tick().duration_since(first);
        // Ticks are truncated to microseconds.
        let longest = started.elapsed() + Duration::from_millis(1);
        assert!(
            passed >= Duration::from_millis(19) && passed <= longest,
            "{passed:?}"
        );
    }
}
