//! Flow table that maps each sender to its upstream socket. Generic over the socket type and free
//! of I/O.
//!
//! Invariant: the table holds at most [`limits::WAN_FLOWS_MAX`] senders, and idle flows are evicted
//! before active flows.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use atoll_core::model::limits;

/// Per-sender state with least-recently-used eviction.
#[derive(Debug)]
pub(super) struct Flows<T> {
    by_sender: BTreeMap<SocketAddr, Flow<T>>,
}

#[derive(Debug)]
struct Flow<T> {
    content: T,
    last_seen: Instant,
}

impl<T> Flows<T> {
    pub(super) fn new() -> Self {
        Self {
            by_sender: BTreeMap::new(),
        }
    }

    /// Marks the sender's flow as active and returns its state.
    pub(super) fn touch(&mut self, sender: SocketAddr, now: Instant) -> Option<&T> {
        let flow = self.by_sender.get_mut(&sender)?;
        flow.last_seen = now;
        Some(&flow.content)
    }

    /// Adds a sender. First removes idle flows and then, if the table is still full, the least
    /// recently used flow.
    pub(super) fn insert(&mut self, sender: SocketAddr, content: T, now: Instant) -> &T {
        let idle_max = Duration::from_millis(limits::WAN_FLOW_IDLE_MS_MAX);
        // `<=`: a flow that has been idle for exactly the limit is kept.
        self.by_sender
            .retain(|_, flow| now.saturating_duration_since(flow.last_seen) <= idle_max);
        while self.by_sender.len() >= limits::WAN_FLOWS_MAX {
            let oldest = self.by_sender.iter().min_by_key(|(_, flow)| flow.last_seen);
            let Some(oldest) = oldest.map(|(sender, _)| *sender) else {
                break;
            };
            self.by_sender.remove(&oldest);
        }
        let flow = Flow {
            content,
            last_seen: now,
        };
        &self.by_sender.entry(sender).insert_entry(flow).into_mut().content
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sender(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn flow_is_found_by_sender() {
        let mut flows = Flows::new();
        let now = Instant::now();
        assert_eq!(flows.touch(sender(1), now), None);
        assert_eq!(flows.insert(sender(1), 'a', now), &'a');
        assert_eq!(flows.insert(sender(2), 'b', now), &'b');
        assert_eq!(flows.touch(sender(1), now), Some(&'a'));
    }

    #[test]
    fn full_table_evicts_least_recently_used_flow() {
        let mut flows = Flows::new();
        let now = Instant::now();
        let count = u16::try_from(limits::WAN_FLOWS_MAX).unwrap();
        for port in 1..=count {
            flows.insert(sender(port), port, now + Duration::from_millis(port.into()));
        }
        let later = now + Duration::from_secs(1);
        flows.touch(sender(1), later);
        flows.insert(sender(count + 1), 0, later);
        assert_eq!(flows.touch(sender(2), later), None);
        assert_eq!(flows.touch(sender(1), later), Some(&1));
        assert_eq!(flows.by_sender.len(), limits::WAN_FLOWS_MAX);
    }

    #[test]
    fn insert_expires_idle_flows() {
        let mut flows = Flows::new();
        let now = Instant::now();
        let idle = Duration::from_millis(limits::WAN_FLOW_IDLE_MS_MAX);
        flows.insert(sender(1), 'a', now);
        flows.insert(sender(2), 'b', now + Duration::from_millis(1));
        flows.insert(sender(3), 'c', now + Duration::from_millis(1) + idle);
        assert_eq!(flows.touch(sender(1), now), None);
        assert_eq!(flows.touch(sender(2), now), Some(&'b'));
    }
}
