//! Sizes the congestion window as a multiple, the gain, of the bandwidth-delay product.
//!
//! The path model is that of BBR (Cardwell et al., 2016). BBR controls the pacing rate, but quinn
//! derives that rate from the window, so this controller acts through the window alone. On a full
//! link, the gain is then also the ratio of the loaded to the idle round-trip time.
//!
//! - The gain rests at [`CRUISE_GAIN`], which leaves most of the bottleneck's buffer to other flows.
//! - The gain rises while no queue forms, and falls under heavy loss. Random loss is ignored.
//! - A *trim* lowers the gain while Atoll's own queue would delay its small messages.
//! - A [`Ceiling`] limits the window after the buffer has overflowed.
//! - A periodic *probe* raises the gain for one round to claim a share of a contended link.
//! - A periodic *drain* lowers the gain to measure the round-trip time without Atoll's own queue.
//!   The result includes the queue of competing flows, which therefore cannot starve Atoll.
//!
//! A *round* ends when a packet sent after its start is acknowledged.

use std::time::{Duration, Instant};

use super::bandwidth::BandwidthEstimator;
use super::ceiling::{Ceiling, QUEUE_MIN};
use super::loss::Loss;

/// Approximate size of a full packet.
pub(super) const PACKET_BYTES: u64 = 1_450;
/// Window of a new path, and the minimum for a lightly used path without heavy loss.
pub(super) const INITIAL_BYTES: u64 = 32 * PACKET_BYTES;
/// Added to every window, so that delayed acknowledgments cannot stall a slow path.
const EXTRA_BYTES: u64 = 4 * PACKET_BYTES;

/// Gain of a new path, which almost doubles the rate in each round. Also the highest gain.
const STARTUP_GAIN: f64 = 2.0;
/// Number of busy rounds within which that gain fills any link.
const STARTUP_ROUNDS: u64 = 20;
/// Gain on a full link. The resulting queue keeps the link busy while a thread is descheduled.
const CRUISE_GAIN: f64 = 1.1;
/// Most that is subtracted from that gain while Atoll alone builds a queue. The highest recent rate
/// overstates the bandwidth if acknowledgments are irregular or several connections share the link.
const TRIM_MAX: f64 = 0.2;
/// Most that the trim grows per round. Small, so that a probe or a stall has little effect.
const TRIM_STEP: f64 = 0.03;
/// Most jitter that counts as a queue. Jitter alone must not lower the gain, or a busy host would
/// leave the link idle.
const JITTER_MAX: f64 = 0.04;
/// Factor by which a probe tries to exceed the estimated bandwidth.
const PROBE_FACTOR: f64 = 1.2;
/// Highest gain of a probe. Bounds the queue that any number of connections build together.
const PROBE_GAIN_MAX: f64 = 1.6;
/// Gain during a drain. Also the lowest gain.
const DRAIN_GAIN: f64 = 0.5;
/// Factor applied to the gain after heavy loss.
const BACKOFF: f64 = 0.87;
/// Gain restored per round after heavy loss. Small, because the next overflow is near.
const RECOVERY_STEP: f64 = 0.02;

/// Ratio of the round-trip time to its base that indicates a queue.
const QUEUE_RATIO: f64 = 1.05;
/// A drain that changes the round-trip time by less than this share shows that all of Atoll's
/// connections together have less than a fifth of the link.
const CROWDED_OUT_CHANGE: f64 = 0.1;

/// Most that quinn sends between two checks of [`Window::may_skip_pacing`].
const BATCH_BYTES: u64 = 10 * PACKET_BYTES;
/// Longest scheduling delay that is made up for with a burst.
const CATCH_UP_MAX: Duration = Duration::from_millis(25);

/// Number of busy rounds from one probe to the next.
const PROBE_CYCLE_ROUNDS: u64 = 8;
/// Time between drains, each of which idles the link for about half a round trip.
const DRAIN_INTERVAL: Duration = Duration::from_secs(5);

/// The acknowledgment of one packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ack {
    pub(super) now: Instant,
    pub(super) sent: Instant,
    pub(super) bytes: u64,
    /// Whether the connection has run out of data to send.
    pub(super) app_limited: bool,
}

/// Measurements over a span of time.
#[derive(Debug, Clone, Copy)]
struct Span {
    start: Instant,
    min_rtt: Duration,
    /// Sum of the round-trip times of all acknowledged bytes.
    byte_seconds: f64,
    acked_bytes: u64,
    lost_bytes: u64,
    app_limited_bytes: u64,
}

impl Span {
    fn new(start: Instant) -> Self {
        Self {
            start,
            min_rtt: Duration::MAX,
            byte_seconds: 0.0,
            acked_bytes: 0,
            lost_bytes: 0,
            app_limited_bytes: 0,
        }
    }

    fn record(&mut self, ack: Ack) {
        self.min_rtt = self.min_rtt.min(ack.now - ack.sent);
        self.byte_seconds += ack.bytes as f64 * (ack.now - ack.sent).as_secs_f64();
        self.acked_bytes += ack.bytes;
        if ack.app_limited {
            self.app_limited_bytes += ack.bytes;
        }
    }

    /// Returns the share by which the mean round-trip time exceeds the lowest.
    fn jitter(&self) -> f64 {
        self.byte_seconds / (self.acked_bytes as f64 * self.min_rtt.as_secs_f64()) - 1.0
    }

    /// Returns whether data was waiting to be sent for most of the span.
    fn is_busy(&self) -> bool {
        self.app_limited_bytes < self.acked_bytes / 2
    }
}

/// The congestion window of one path.
#[derive(Debug, Clone)]
pub(super) struct Window {
    bytes: u64,
    /// Size that `bytes` approaches with each acknowledgment.
    target_bytes: u64,
    gain: f64,
    /// Amount subtracted from `gain` between probes.
    trim: f64,
    bandwidth: BandwidthEstimator,
    /// Lowest round-trip time since the start of the last completed drain.
    base_rtt: Duration,
    /// Lowest round-trip time of the path.
    lowest_rtt: Duration,
    /// Lowest round-trip time of the last round before a drain.
    loaded_rtt: Duration,
    round: Span,
    /// Lowest round-trip time of the previous round, as a multiple of `base_rtt`.
    delay_ratio: f64,
    /// Number of consecutive busy rounds.
    busy_rounds: u64,
    /// The current drain, or the next if its start is in the future.
    drain: Span,
    /// Time from which rounds no longer reflect the last drain.
    refilled: Instant,
    ceiling: Ceiling,
    loss: Loss,
    last_backoff: Instant,
    /// Bytes that acknowledgments have released for sending, but that are still waiting.
    catch_up_bytes: u64,
    /// Bytes that losses have released since the last acknowledgment.
    lost_bytes: u64,
    last_ack: Instant,
    /// Bytes by which the latest acknowledgments fell short of the target rate.
    shortfall_bytes: f64,
}

impl Window {
    /// Creates the window of a new path. Drains are aligned to the wall clock, `since_epoch`, so
    /// that connections that share a bottleneck do not mistake each other's queue for distance.
    pub(super) fn new(now: Instant, since_epoch: Duration) -> Self {
        Self::starting(now, now + until_next_drain(since_epoch))
    }

    fn starting(now: Instant, next_drain: Instant) -> Self {
        Self {
            bytes: INITIAL_BYTES,
            target_bytes: INITIAL_BYTES,
            gain: STARTUP_GAIN,
            trim: 0.0,
            bandwidth: BandwidthEstimator::new(now),
            base_rtt: Duration::MAX,
            lowest_rtt: Duration::MAX,
            loaded_rtt: Duration::ZERO,
            round: Span::new(now),
            delay_ratio: 1.0,
            busy_rounds: 0,
            drain: Span::new(next_drain),
            refilled: now,
            ceiling: Ceiling::new(now),
            loss: Loss::new(),
            last_backoff: now,
            catch_up_bytes: 0,
            lost_bytes: 0,
            last_ack: now,
            shortfall_bytes: 0.0,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the sender has fallen behind its acknowledgments. quinn's pacer stores only
    /// 2 ms of credit, so a sender that runs every 8 ms would otherwise lose most of its rate.
    pub(super) fn may_skip_pacing(&self) -> bool {
        self.catch_up_bytes >= BATCH_BYTES
    }

    pub(super) fn on_sent(&mut self, now: Instant, bytes: u64) {
        self.catch_up_bytes = self.catch_up_bytes.saturating_sub(bytes);
        self.bandwidth.on_sent(now, self.base_rtt);
    }

    pub(super) fn on_ack(&mut self, ack: Ack) {
        self.base_rtt = self.base_rtt.min(ack.now - ack.sent);
        self.lowest_rtt = self.lowest_rtt.min(self.base_rtt);
        self.round.record(ack);
        if ack.sent >= self.drain.start {
            self.drain.record(ack);
        }
        self.loss.on_ack(ack.bytes, self.bytes);
        self.ceiling
            .on_ack(ack.sent, (ack.now - ack.sent).saturating_sub(self.base_rtt));
        if self.bandwidth.on_ack(ack.now, ack.sent, ack.bytes) {
            self.on_sample(ack);
        }
        let growth_bytes = self.allowed_growth(ack);
        let previous_bytes = self.bytes;
        if self.bytes > self.target_bytes {
            // A window below the bytes in flight would block urgent streams, and in quinn also
            // acknowledgments. Shrinking by less than was delivered keeps packets flowing.
            self.bytes -= (self.bytes - self.target_bytes).min(ack.bytes * 2 / 3);
        } else {
            self.bytes = self.target_bytes.min(self.bytes + growth_bytes);
        }
        let released_bytes = std::mem::take(&mut self.lost_bytes) + ack.bytes + self.bytes - previous_bytes;
        self.catch_up_bytes = if ack.app_limited {
            0
        } else {
            self.catch_up_bytes + released_bytes
        };
    }

    /// Completes a batch of acknowledgments.
    pub(super) fn on_end_acks(&mut self, in_flight_bytes: u64) {
        let free_bytes = self.bytes.saturating_sub(in_flight_bytes);
        let burst_bytes = (self.bandwidth.bytes_per_second() * CATCH_UP_MAX.as_secs_f64()) as u64;
        self.catch_up_bytes = self
            .catch_up_bytes
            .min(free_bytes)
            .min(burst_bytes + INITIAL_BYTES);
    }

    pub(super) fn on_loss(&mut self, now: Instant, sent: Instant, bytes: u64) {
        if sent >= self.drain.start {
            self.drain.lost_bytes += bytes;
        }
        if self.is_saturated() {
            self.ceiling.on_loss(now, sent, self.bytes);
        }
        if sent > self.last_backoff && !self.ceiling.is_receiver_stall(sent) && self.loss.on_loss(bytes) {
            self.back_off(now, sent);
        }
        let removed_bytes = self.bytes.saturating_sub(self.target_bytes).min(bytes);
        self.bytes -= removed_bytes;
        self.lost_bytes += bytes - removed_bytes;
    }

    /// Lowers the gain after heavy loss or an explicit congestion notification, unless the
    /// affected packet was `sent` before the previous reduction.
    pub(super) fn back_off(&mut self, now: Instant, sent: Instant) {
        if sent > self.last_backoff {
            self.last_backoff = now;
            self.trim = 0.0;
            self.gain = (self.gain.min(CRUISE_GAIN) * BACKOFF).max(DRAIN_GAIN);
        }
    }

    /// Discards the model after several round trips in which every packet was lost.
    pub(super) fn on_outage(&mut self, now: Instant) {
        *self = Self::starting(now, self.drain.start);
    }

    /// Returns the most that the window may grow. Growth only fills the gaps between
    /// acknowledgments, because a burst after each drain would overflow a shallow buffer.
    fn allowed_growth(&mut self, ack: Ack) -> u64 {
        let gap = ack.now - std::mem::replace(&mut self.last_ack, ack.now);
        if self.is_starting() || !self.is_saturated() {
            return ack.bytes;
        }
        if !gap.is_zero() {
            let due_bytes = self.target_bytes as f64 * gap.div_duration_f64(self.base_rtt).min(1.0);
            let carried_bytes = self
                .shortfall_bytes
                .clamp(-(INITIAL_BYTES as f64), PACKET_BYTES as f64);
            self.shortfall_bytes = carried_bytes + due_bytes;
        }
        let growth_bytes = (self.shortfall_bytes as u64)
            .saturating_sub(ack.bytes)
            .min(ack.bytes);
        self.shortfall_bytes -= (ack.bytes + growth_bytes) as f64;
        growth_bytes
    }

    fn on_sample(&mut self, ack: Ack) {
        if ack.sent >= self.round.start {
            self.finish_round(ack.now);
        }
        if ack.sent - self.drain.start > self.drain_duration() {
            self.finish_drain(ack.now);
        }
        let mut gain = self.current_gain(ack.now);
        let is_ramping_up = self.gain > PROBE_GAIN_MAX && self.busy_rounds < STARTUP_ROUNDS;
        if is_ramping_up && self.is_saturated() && self.ceiling.standing_queue(ack.sent) > self.base_rtt / 8 {
            // Waiting for the end of the round would overflow the buffer, and end TCP's slow start.
            gain = gain.min(PROBE_FACTOR);
        }
        self.target_bytes = self.bytes_at(gain);
        if !self.is_saturated() && self.gain >= CRUISE_GAIN {
            self.target_bytes = self.target_bytes.max(INITIAL_BYTES);
        }
    }

    fn finish_drain(&mut self, now: Instant) {
        let next = Span::new(now + until_next_drain(now - self.drain.start));
        let drain = std::mem::replace(&mut self.drain, next);
        self.base_rtt = drain.min_rtt;
        let change = drain.min_rtt.abs_diff(self.loaded_rtt);
        if self.has_foreign_queue() && change < self.loaded_rtt.mul_f64(CROWDED_OUT_CHANGE) {
            self.ceiling.lift(next.start);
        }
        self.refilled = now + (self.base_rtt * 5 / 2).min(DRAIN_INTERVAL / 4);
        self.loss.on_drain(drain.acked_bytes, drain.lost_bytes);
    }

    fn finish_round(&mut self, now: Instant) {
        let round = std::mem::replace(&mut self.round, Span::new(now));
        self.busy_rounds = if round.is_busy() { self.busy_rounds + 1 } else { 0 };
        if now < self.drain.start {
            self.loaded_rtt = round.min_rtt;
        }
        self.delay_ratio = round
            .min_rtt
            .div_duration_f64(self.base_rtt.max(Duration::from_micros(1)));
        if self.gain < CRUISE_GAIN {
            self.gain += RECOVERY_STEP;
        } else if self.is_saturated() {
            // Without a queue, either bandwidth is free or acknowledgments arrive in bursts.
            // A larger window is the remedy for both.
            let step = QUEUE_RATIO - self.delay_ratio - round.jitter().min(JITTER_MAX);
            let applies = if step > 0.0 {
                self.bytes_at(self.gain - self.trim) < self.ceiling.bytes() as u64
            } else {
                !self.bandwidth.is_growing()
            };
            if applies {
                self.adjust_gain(step);
            }
        }
        if self.is_saturated() {
            self.bandwidth.expire_round();
            if (self.refilled..self.drain.start).contains(&now) {
                self.ceiling.on_round(round.min_rtt, self.base_rtt, self.bytes);
            }
        }
    }

    /// Changes the trimmed gain by `step`. Trimming on a contended link would cede it to TCP.
    fn adjust_gain(&mut self, step: f64) {
        let gain = self.gain - self.trim + step;
        self.gain = gain.clamp(CRUISE_GAIN, STARTUP_GAIN);
        let is_contended = self.has_foreign_queue() || self.delay_ratio > CRUISE_GAIN * PROBE_FACTOR;
        self.trim = if is_contended {
            0.0
        } else {
            (CRUISE_GAIN - gain)
                .min(self.trim + TRIM_STEP)
                .clamp(0.0, TRIM_MAX)
        };
    }

    /// Returns whether a queue remained during the last drain.
    fn has_foreign_queue(&self) -> bool {
        self.base_rtt > self.lowest_rtt + QUEUE_MIN
    }

    fn current_gain(&self, now: Instant) -> f64 {
        if self.is_starting() || !self.is_saturated() {
            self.gain
        } else if now >= self.drain.start && now - self.drain.start < self.drain_duration() {
            DRAIN_GAIN
        } else if self.gain >= CRUISE_GAIN && self.busy_rounds.is_multiple_of(PROBE_CYCLE_ROUNDS) {
            (PROBE_FACTOR * self.delay_ratio)
                .min(PROBE_GAIN_MAX)
                .max(self.gain)
        } else {
            self.gain - self.trim
        }
    }

    /// Returns whether measurements describe the path rather than the application. The packets
    /// acknowledged in one round were sent in the round before, so both rounds must be busy.
    fn is_saturated(&self) -> bool {
        self.busy_rounds >= 2
    }

    /// Returns whether neither a queue nor an overflow has shown the limit of the path.
    fn is_starting(&self) -> bool {
        self.gain >= STARTUP_GAIN && self.ceiling.bytes().is_infinite()
    }

    fn drain_duration(&self) -> Duration {
        self.base_rtt * 5 / 4
    }

    fn bytes_at(&self, gain: f64) -> u64 {
        let product = self.bandwidth.bytes_per_second() * self.base_rtt.as_secs_f64();
        let modeled_bytes = (gain * product) as u64 + EXTRA_BYTES;
        modeled_bytes.min(self.ceiling.bytes() as u64).max(EXTRA_BYTES)
    }
}

/// Returns the time until the next drain, given the time since any earlier drain.
fn until_next_drain(elapsed: Duration) -> Duration {
    let phase = elapsed.as_nanos() % DRAIN_INTERVAL.as_nanos();
    DRAIN_INTERVAL - Duration::from_nanos(phase as u64)
}
