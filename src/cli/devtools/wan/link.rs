//! Link model that decides whether a packet is dropped and when it arrives. Pure: the caller
//! supplies time and randomness.
//!
//! A packet waits in a bounded queue, is transmitted at the link's bandwidth, and then incurs the
//! propagation delay. Packets arrive in order unless they are selected for reordering.

use std::time::{Duration, Instant};

use atoll_core::config::LinkShape;
use atoll_core::model::limits;
use atoll_runtime::env::Entropy;

/// Per-packet overhead of the IPv4 and UDP headers, which counts against the bandwidth.
const HEADER_BYTES: usize = 28;

/// Minimum extra delay of a reordered packet. Longer than the gap between packets in a burst.
const REORDER_DELAY_MIN: Duration = Duration::from_millis(5);

/// Divisor applied to the link's one-way delay to get the extra delay of a reordered packet. The
/// extra delay is proportional because the latencies of alternative routes differ more over long
/// distances.
const REORDER_DELAY_DIVISOR: u32 = 4;

/// One direction of a link.
pub(super) struct SimulatedLink {
    shape: LinkShape,
    /// Time at which the transmit queue will be empty.
    busy_until: Instant,
    /// Arrival time of the last in-order packet. Later packets must not arrive before it.
    last_arrival: Instant,
}

/// Uniformly distributed random numbers that determine the loss, jitter and reordering of one
/// packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct RandomSamples {
    pub(super) loss: u64,
    pub(super) jitter: u64,
    pub(super) reorder: u64,
}

/// The simulated outcome for a packet: either its arrival time or the reason it is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PacketOutcome {
    /// The packet arrives at the given time.
    Arrives(Instant),
    Dropped(DropReason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DropReason {
    /// The link is partitioned.
    Cut,
    /// Simulated packet loss.
    Loss,
    /// The transmit queue is full.
    Queue,
    /// The relay has reached its limit on in-flight bytes.
    Overflow,
    /// The send failed, because the target port is closed or the socket buffer is full.
    Send,
}

impl RandomSamples {
    /// Draws the random numbers for one packet. All three are always drawn, so that dropping a
    /// packet does not change the numbers that later packets get.
    pub(super) fn draw(entropy: &dyn Entropy) -> Self {
        Self {
            loss: entropy.next_u64(),
            jitter: entropy.next_u64(),
            reorder: entropy.next_u64(),
        }
    }
}

impl SimulatedLink {
    pub(super) fn new(shape: LinkShape, now: Instant) -> Self {
        Self {
            shape,
            busy_until: now,
            last_arrival: now,
        }
    }

    pub(super) fn shape(&self) -> LinkShape {
        self.shape
    }

    /// Sets the link conditions for subsequent packets. In-flight packets keep their arrival times.
    /// The transmit queue is reset, so new packets may overtake the in-flight packets.
    pub(super) fn set_shape(&mut self, shape: LinkShape, now: Instant) {
        self.shape = shape;
        self.busy_until = now;
        self.last_arrival = now;
    }

    /// Decides whether a packet is dropped and, if not, when it arrives.
    pub(super) fn offer(
        &mut self,
        payload_bytes: usize,
        now: Instant,
        samples: RandomSamples,
    ) -> PacketOutcome {
        let shape = self.shape;
        if shape.cut {
            return PacketOutcome::Dropped(DropReason::Cut);
        }
        if shape.loss_percent.includes(samples.loss) {
            return PacketOutcome::Dropped(DropReason::Loss);
        }
        let size_bytes = payload_bytes + HEADER_BYTES;
        let queue_delay = self.busy_until.saturating_duration_since(now);
        if self.is_full(queue_delay, size_bytes) {
            return PacketOutcome::Dropped(DropReason::Queue);
        }
        let sent = now + queue_delay + shape.bandwidth_mbit.transmission_time(size_bytes);
        self.busy_until = sent;
        let in_order = (sent + shape.one_way() + scale_duration(shape.jitter_ms.duration(), samples.jitter))
            .max(self.last_arrival);
        if shape.reorder_percent.includes(samples.reorder) {
            return PacketOutcome::Arrives(
                in_order + REORDER_DELAY_MIN.max(shape.one_way() / REORDER_DELAY_DIVISOR),
            );
        }
        self.last_arrival = in_order;
        PacketOutcome::Arrives(in_order)
    }

    /// Returns whether the transmit queue has no room for a packet of `size_bytes` bytes. An empty
    /// queue accepts a packet of any size.
    fn is_full(&self, queue_delay: Duration, size_bytes: usize) -> bool {
        let queued_bytes = self.shape.bandwidth_mbit.bytes_in(queue_delay).unwrap_or(0);
        // `>` in both: exactly full is allowed.
        let is_over_bytes = queued_bytes + size_bytes as u64 > limits::WAN_QUEUE_BYTES_MAX;
        queue_delay > Duration::ZERO
            && (is_over_bytes || queue_delay > Duration::from_millis(limits::WAN_QUEUE_MS_MAX))
    }
}

/// Scales `duration` by `sample / 2^64`, a fraction in `[0, 1)`.
fn scale_duration(duration: Duration, sample: u64) -> Duration {
    // Jitter is limited to seconds, far below 2^64 ns, so the product fits in 128 bits and its high
    // half in 64.
    Duration::from_nanos(((duration.as_nanos() * u128::from(sample)) >> 64) as u64)
}
