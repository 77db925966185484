//! Schedules the delivery of messages to one sink: ordering, retries and the circuit breaker
//! (decision 0075).
//!
//! Messages with the same ordering key are delivered one at a time and in order. Other messages
//! overtake a message that is failing, so one poison message does not block the sink.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::inject_bug;
use crate::model::time::{Backoff, Tick};

/// Maximum number of messages in flight.
const IN_FLIGHT_MAX: usize = 32;
/// Number of consecutive failures that opens the circuit.
const FAILURES_BEFORE_OPEN: u32 = 5;
/// Bounds the delay between a destination's recovery and the next delivery.
const BACKOFF_MAX: Duration = Duration::from_secs(15);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), BACKOFF_MAX);

/// The way in which a delivery failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The destination is down, overloaded or misconfigured. The message is retried indefinitely.
    Unavailable,
    /// The destination does not accept this message.
    Rejected,
    /// An internal error, which counts as a rejection only if the destination accepts other messages
    /// both before and after it.
    Ambiguous,
}

struct Pending<M> {
    key: String,
    message: M,
    is_in_flight: bool,
    due: Tick,
    failures: u32,
    rejections: u32,
    /// The number of successful deliveries at the time of this message's last ambiguous failure.
    successes_seen: Option<u64>,
}

/// The undelivered messages of a tenant, numbered in the order of their arrival.
pub struct DeliveryQueue<M> {
    pending: BTreeMap<u64, Pending<M>>,
    next_number: u64,
    in_flight: usize,
    rejections_max: u32,
    successes: u64,
    consecutive_failures: u32,
    /// Earliest time of the next attempt while the circuit is open.
    probe_at: Tick,
}

impl<M> DeliveryQueue<M> {
    #[must_use]
    pub fn new(rejections_max: u32) -> Self {
        Self {
            pending: BTreeMap::new(),
            next_number: 0,
            in_flight: 0,
            rejections_max,
            successes: 0,
            consecutive_failures: 0,
            probe_at: Tick::default(),
        }
    }

    pub fn push(&mut self, key: String, message: M) {
        let pending = Pending {
            key,
            message,
            is_in_flight: false,
            due: Tick::default(),
            failures: 0,
            rejections: 0,
            successes_seen: None,
        };
        self.pending.insert(self.next_number, pending);
        self.next_number += 1;
    }

    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Iterates over the queued messages, oldest first.
    pub fn messages(&self) -> impl ExactSizeIterator<Item = &M> {
        self.pending.values().map(|pending| &pending.message)
    }

    /// Returns whether the destination counts as down, so that only single probes are sent.
    #[must_use]
    pub(crate) fn is_circuit_open(&self) -> bool {
        self.consecutive_failures >= FAILURES_BEFORE_OPEN
    }

    /// Marks the next message as in flight and returns it, or returns `None` if none is due.
    pub fn take_due(&mut self, now: Tick) -> Option<(u64, &M)> {
        let is_probe = self.is_circuit_open();
        if self.in_flight >= IN_FLIGHT_MAX || (is_probe && self.in_flight > 0) {
            return None;
        }
        let mut keys = BTreeSet::new();
        let mut due = self.pending.iter().filter(|(_, pending)| {
            inject_bug!(SinkIgnoresKeyOrder, keys.clear());
            let is_first_for_key = keys.insert(&pending.key);
            is_first_for_key && !pending.is_in_flight && pending.due <= now
        });
        // Probes rotate, because the failures may be caused by the messages.
        let (&number, _) = if is_probe {
            due.filter(|_| now >= self.probe_at)
                .min_by_key(|(_, pending)| pending.failures)?
        } else {
            due.next()?
        };
        self.mark_in_flight(number);
        Some((number, &self.pending.get(&number)?.message))
    }

    /// Withholds a waiting message, and later messages with its key, until it fails or is removed.
    pub fn mark_in_flight(&mut self, number: u64) {
        if let Some(pending) = self.pending.get_mut(&number) {
            pending.is_in_flight = true;
            self.in_flight += 1;
        }
    }

    pub fn on_success(&mut self, number: u64) -> Option<M> {
        self.successes += 1;
        self.consecutive_failures = 0;
        self.remove(number)
    }

    /// Schedules a retry. Returns the message if it has been rejected too often, in which case the
    /// caller should store it as a dead letter and then call [`Self::remove`].
    pub fn on_failure(&mut self, number: u64, kind: FailureKind, now: Tick) -> Option<&M> {
        let pending = self.pending.get_mut(&number)?;
        pending.is_in_flight = false;
        self.in_flight -= 1;
        pending.failures += 1;
        pending.due = now.plus(BACKOFF.delay(pending.failures));
        let mut has_others_succeeded = false;
        if kind == FailureKind::Ambiguous {
            let successes_seen = *pending.successes_seen.get_or_insert(self.successes);
            has_others_succeeded = successes_seen < self.successes;
        }
        if kind == FailureKind::Rejected || has_others_succeeded {
            pending.rejections += 1;
            pending.successes_seen = Some(self.successes);
            self.consecutive_failures = 0;
            return (pending.rejections >= self.rejections_max).then_some(&pending.message);
        }
        // Deliveries that fail together must not lengthen the wait for the first probe.
        if self.consecutive_failures < FAILURES_BEFORE_OPEN || self.in_flight == 0 {
            self.consecutive_failures += 1;
        }
        let failed_probes = self.consecutive_failures.saturating_sub(FAILURES_BEFORE_OPEN);
        self.probe_at = now.plus(BACKOFF.delay(failed_probes + 1));
        None
    }

    pub fn remove(&mut self, number: u64) -> Option<M> {
        let pending = self.pending.remove(&number)?;
        self.in_flight -= usize::from(pending.is_in_flight);
        Some(pending.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds one message per second for 700 seconds, with ten keys. `respond` receives the time and
    /// the message. Returns the delivered messages, the dead letters and the number of failures.
    fn run(respond: impl Fn(u64, u64) -> Option<FailureKind>) -> (Vec<u64>, Vec<u64>, u32) {
        let mut queue = DeliveryQueue::new(3);
        let mut delivered = Vec::new();
        let mut dead = Vec::new();
        let mut failures = 0;
        for second in 0..700 {
            let now = Tick::from_micros(second * 1_000_000);
            queue.push((second % 10).to_string(), second);
            while let Some((number, &message)) = queue.take_due(now) {
                let Some(kind) = respond(second, message) else {
                    queue.on_success(number);
                    delivered.push(message);
                    continue;
                };
                failures += 1;
                if queue.on_failure(number, kind, now).is_some() {
                    queue.remove(number);
                    dead.push(message);
                }
            }
        }
        assert_eq!(queue.messages().len(), 0);
        (delivered, dead, failures)
    }

    #[test]
    fn ten_minute_outage_loses_nothing_and_keeps_the_order_of_each_key() {
        for kind in [FailureKind::Unavailable, FailureKind::Ambiguous] {
            let (delivered, _, failures) = run(|second, _| (10..610).contains(&second).then_some(kind));
            assert_eq!(delivered.len(), 700);
            assert!((0..10).all(|key| {
                delivered
                    .iter()
                    .filter(|message| *message % 10 == key)
                    .is_sorted()
            }));
            assert!(failures < 60, "the circuit did not open: {failures}");
        }
    }

    #[test]
    fn poison_message_becomes_a_dead_letter_without_blocking_others() {
        for kind in [FailureKind::Rejected, FailureKind::Ambiguous] {
            let (delivered, dead, _) = run(|_, message| (message == 7).then_some(kind));
            assert_eq!((delivered.len(), dead), (699, vec![7]));
        }
    }
}
