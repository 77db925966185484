//! Leaves room for loss-based TCP once the bottleneck's buffer has overflowed.
//!
//! TCP needs many seconds between losses, so a sender that ignores overflows starves it. After an
//! overflow, the ceiling is the larger of two windows, as in Compound TCP (Tan et al., 2006). The
//! *claim* competes with TCP: it grows slowly and shrinks at each overflow. The *spare* window grows
//! quickly, but shrinks whenever a queue forms.
//!
//! A path that loses packets without a queue has no ceiling, because such TCP cannot fill it anyway.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Delay that indicates a queue. Exceeds the 2 ms bursts of quinn's pacer.
pub(super) const QUEUE_MIN: Duration = Duration::from_millis(3);
/// Largest buffer that bursts can overflow before a standing queue forms.
const SHALLOW_MAX: Duration = Duration::from_millis(15);
/// Longest time for which a busy receiver typically delays packets.
const STALL_MAX: Duration = Duration::from_millis(40);
/// Time between two retained delay samples.
const SAMPLE_SPACING: Duration = Duration::from_millis(1);
/// Number of retained samples. Covers the eighth of a round trip that quinn waits for a late packet.
const SAMPLES_MAX: usize = 128;
/// Time for which a path counts as lossy. Spans two drains, in which random loss is recognizable.
const LOSSY_PERIOD: Duration = Duration::from_secs(11);

/// Share of the claim that remains after an overflow, as in CUBIC.
const CLAIM_BACKOFF: f64 = 0.7;
/// Share of the spare window that remains after an overflow.
const SPARE_BACKOFF: f64 = 0.85;
/// Share of an uncontended window that is kept when a competing flow appears.
const CLAIM_SHARE: f64 = 0.5;
/// Growth of the claim per round. Nine connections together grow about as fast as one Reno flow.
const CLAIM_STEP_BYTES: f64 = 200.0;
/// Relative growth of the claim per second, which keeps up with CUBIC on fast links.
const CLAIM_GROWTH: f64 = 0.01;
/// Number of rounds without a queue after which the spare window doubles in each round.
const ACCELERATION_ROUNDS: f64 = 55.0;

#[derive(Debug, Clone)]
pub(super) struct Ceiling {
    /// Infinite while there is no ceiling.
    claim_bytes: f64,
    spare_bytes: f64,
    /// Queueing delay at which the spare window is steady: a quarter of the buffer.
    queue_target: Duration,
    rounds_without_queue: f64,
    /// Send time and queueing delay of recently delivered packets.
    samples: VecDeque<(Instant, Duration)>,
    /// Losses of packets sent before this time do not lower the ceiling.
    ignored_until: Instant,
}

impl Ceiling {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            claim_bytes: f64::INFINITY,
            spare_bytes: 0.0,
            queue_target: QUEUE_MIN,
            rounds_without_queue: 0.0,
            samples: VecDeque::new(),
            ignored_until: now,
        }
    }

    pub(super) fn bytes(&self) -> f64 {
        self.claim_bytes.max(self.spare_bytes)
    }

    pub(super) fn on_ack(&mut self, sent: Instant, queue: Duration) {
        if self
            .samples
            .back()
            .is_none_or(|(time, _)| sent - *time >= SAMPLE_SPACING)
        {
            if self.samples.len() == SAMPLES_MAX {
                self.samples.pop_front();
            }
            self.samples.push_back((sent, queue));
        }
    }

    /// Returns whether a packet was lost while the receiver did not read its socket. The packets
    /// before such a loss waited much longer than the packets after it, unlike at a full link.
    pub(super) fn is_receiver_stall(&self, sent: Instant) -> bool {
        let next = self.samples.partition_point(|(time, _)| *time <= sent);
        let before = next.checked_sub(1).and_then(|index| self.samples.get(index));
        before
            .zip(self.samples.get(next))
            .is_some_and(|((_, before), (_, after))| *before > *after + QUEUE_MIN)
    }

    /// Classifies a loss by the delay of the next delivered packet.
    pub(super) fn on_loss(&mut self, now: Instant, sent: Instant, window_bytes: u64) {
        let next = self.samples.partition_point(|(time, _)| *time <= sent);
        let Some(&(_, queue)) = self.samples.get(next) else {
            return;
        };
        if queue < QUEUE_MIN {
            self.lift(now + LOSSY_PERIOD);
        } else if sent > self.ignored_until && self.is_overflow(sent, queue) {
            let used_bytes = self.bytes().min(window_bytes as f64);
            self.spare_bytes = SPARE_BACKOFF * used_bytes;
            self.claim_bytes = CLAIM_BACKOFF * self.claim_bytes.min(used_bytes);
            self.queue_target = (queue / 4).max(QUEUE_MIN / 2);
            self.rounds_without_queue = 0.0;
            // The window takes part of a round trip to shrink.
            self.ignored_until = now + (now - sent) / 2;
        }
    }

    /// Returns whether a packet that was lost behind `queue` met a full buffer. A shallow buffer
    /// overflows without a standing queue, but no recent packet has then waited much longer.
    fn is_overflow(&self, sent: Instant, queue: Duration) -> bool {
        let limit = SHALLOW_MAX.min(queue + QUEUE_MIN / 2);
        self.standing_queue(sent) >= QUEUE_MIN || self.samples.iter().all(|(_, delay)| *delay <= limit)
    }

    /// Removes the ceiling, and ignores the overflows of packets sent before `until`.
    pub(super) fn lift(&mut self, until: Instant) {
        self.claim_bytes = f64::INFINITY;
        self.ignored_until = self.ignored_until.max(until);
    }

    /// Returns the lowest delay since shortly before `sent`, which excludes a stall of the receiver.
    pub(super) fn standing_queue(&self, sent: Instant) -> Duration {
        let recent = self.samples.iter().filter(|(time, _)| sent - *time < STALL_MAX);
        recent.map(|(_, queue)| *queue).min().unwrap_or_default()
    }

    /// Completes a busy round whose lowest round-trip time was `rtt`.
    pub(super) fn on_round(&mut self, rtt: Duration, base_rtt: Duration, window_bytes: u64) {
        self.claim_bytes += CLAIM_STEP_BYTES + self.claim_bytes * CLAIM_GROWTH * rtt.as_secs_f64();
        // Feedback takes two rounds, so each round corrects half of the error.
        let mut step = ((base_rtt + self.queue_target).div_duration_f64(rtt.max(QUEUE_MIN)) - 1.0) / 2.0;
        if rtt < base_rtt + QUEUE_MIN / 2 {
            self.rounds_without_queue += 1.0;
            step += (self.rounds_without_queue / ACCELERATION_ROUNDS).powi(6);
            self.claim_bytes = self.claim_bytes.max(CLAIM_SHARE * window_bytes as f64);
        } else {
            self.rounds_without_queue = 0.0;
        }
        // A ceiling far above the window would let each probe overflow the buffer.
        let headroom = if self.rounds_without_queue > 0.0 {
            1.0
        } else {
            self.queue_target.div_duration_f64(base_rtt)
        };
        let limit_bytes = (1.0 + headroom) * window_bytes as f64;
        self.spare_bytes = (self.bytes() * (1.0 + step) + CLAIM_STEP_BYTES).min(limit_bytes);
    }
}
