//! Records failed incoming handshakes and logs them at a limited rate.
//!
//! Misconfigured peers and port scanners retry indefinitely and must not flood the log. One rate
//! limit applies to each combination of host and failure reason, and another applies to the total.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant, SystemTime};

use atoll_core::model::limits;
use parking_lot::Mutex;

/// Minimum interval between log lines for the same host and reason.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of log lines per [`BUDGET_PERIOD`], across all hosts.
const BUDGET_LINES: u32 = 20;

/// Length of the window that [`BUDGET_LINES`] applies to.
const BUDGET_PERIOD: Duration = Duration::from_secs(60);

/// An incoming handshake that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HandshakeRejection {
    /// The peer's address.
    pub(crate) address: SocketAddr,
    /// Human-readable failure reason.
    pub(crate) reason: String,
    /// Time of the most recent failure with this host and reason.
    pub(crate) at: SystemTime,
    /// Number of failures since this entry was created.
    pub(crate) count: u64,
}

/// The incoming handshakes that recently failed on an endpoint.
#[derive(Default)]
pub(super) struct HandshakeRejections {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Recent rejections, oldest first. Holds at most [`limits::RECENT_REJECTIONS_MAX`] entries.
    entries: VecDeque<RejectionEntry>,
    period: Option<(Instant, u32)>,
    /// Number of rejections suppressed since the last log line.
    suppressed_count: u64,
}

struct RejectionEntry {
    rejection: HandshakeRejection,
    logged: Option<Instant>,
}

impl HandshakeRejections {
    /// Records a rejection. Also logs it, unless the same host and reason were logged recently or
    /// the overall log rate limit has been reached.
    pub(super) fn record(&self, address: SocketAddr, reason: &str) {
        let line = self
            .state
            .lock()
            .record(address, reason, Instant::now(), SystemTime::now());
        if let Some(suppressed_count) = line {
            tracing::warn!(%address, reason, suppressed_count, "rejected a connection");
        }
    }

    /// Returns recent rejections, one per host and reason, oldest first.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn latest(&self) -> Vec<HandshakeRejection> {
        self.state
            .lock()
            .entries
            .iter()
            .map(|entry| entry.rejection.clone())
            .collect()
    }
}

impl State {
    /// Records a rejection. Returns `None` if it should not be logged. Otherwise, returns the
    /// number of rejections suppressed since the last log line.
    fn record(&mut self, address: SocketAddr, reason: &str, now: Instant, at: SystemTime) -> Option<u64> {
        let mut entry = self.take(address.ip(), reason).unwrap_or_else(|| RejectionEntry {
            rejection: HandshakeRejection {
                address,
                reason: reason.to_owned(),
                at,
                count: 0,
            },
            logged: None,
        });
        // Keep the latest port, since it changes whenever the peer restarts.
        entry.rejection.address = address;
        entry.rejection.at = at;
        entry.rejection.count += 1;
        let repeated = entry
            .logged
            .is_some_and(|logged| now.duration_since(logged) < LOG_REPEAT_INTERVAL);
        let line = if !repeated && self.spend(now) {
            entry.logged = Some(now);
            Some(std::mem::take(&mut self.suppressed_count))
        } else {
            self.suppressed_count += 1;
            None
        };
        if self.entries.len() == limits::RECENT_REJECTIONS_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(entry);
        line
    }

    fn take(&mut self, host: IpAddr, reason: &str) -> Option<RejectionEntry> {
        let index = self
            .entries
            .iter()
            .position(|entry| entry.rejection.address.ip() == host && entry.rejection.reason == reason)?;
        self.entries.remove(index)
    }

    /// Counts one line against the overall log rate limit. Returns `false` if the limit has already
    /// been reached.
    fn spend(&mut self, now: Instant) -> bool {
        self.period
            .take_if(|(started, _)| now.duration_since(*started) >= BUDGET_PERIOD);
        let (_, spent) = self.period.get_or_insert((now, 0));
        if *spent >= BUDGET_LINES {
            return false;
        }
        *spent += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8, port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], port))
    }

    #[test]
    fn repeated_rejection_is_counted_and_logged_once_a_minute() {
        let mut state = State::default();
        let now = Instant::now();
        let at = SystemTime::now();
        assert_eq!(state.record(address(1, 1), "expired", now, at), Some(0));
        assert_eq!(state.record(address(1, 2), "expired", now, at), None);
        assert_eq!(state.record(address(1, 3), "other", now, at), Some(1));
        assert_eq!(
            state.record(address(1, 4), "expired", now + LOG_REPEAT_INTERVAL, at),
            Some(0)
        );
        let tracked: Vec<_> = state
            .entries
            .iter()
            .map(|tracked| (tracked.rejection.reason.as_str(), tracked.rejection.count))
            .collect();
        assert_eq!(tracked, [("other", 1), ("expired", 3)]);
    }

    #[test]
    fn log_rate_and_history_are_bounded_across_hosts() {
        let mut state = State::default();
        let now = Instant::now();
        let at = SystemTime::now();
        let lines = (0..200)
            .filter(|host| state.record(address(*host, 1), "scan", now, at).is_some())
            .count();
        assert_eq!(lines, BUDGET_LINES as usize);
        assert_eq!(state.entries.len(), limits::RECENT_REJECTIONS_MAX);
        let later = state.record(address(201, 1), "scan", now + BUDGET_PERIOD, at);
        assert_eq!(later, Some(180));
    }
}
