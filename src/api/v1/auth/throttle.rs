//! Limits the rate of failed sign-ins per client address.
//!
//! There is no limit per access key, because anyone could then lock out the key's holder.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use atoll_core::model::security::take_token;
use atoll_core::model::time::Tick;
use parking_lot::Mutex;

/// Number of failures allowed in a burst. Leaves room for typing errors behind a shared address.
pub const FAILURES_MAX: u64 = 10;
/// Time in which an address regains one attempt.
const INTERVAL_NANOS: u64 = 6_000_000_000;
/// Maximum number of tracked addresses, which take about 50 KB.
const ADDRESSES_MAX: usize = 1024;

/// One token bucket per address, stored as the time at which the bucket is full again.
#[derive(Debug, Default)]
pub(crate) struct SignInThrottle(Mutex<BTreeMap<Option<IpAddr>, u64>>);

impl SignInThrottle {
    /// Charges an attempt in advance, so that concurrent and abandoned attempts count. Returns the
    /// time to wait if the address has no attempts left.
    pub(super) fn charge(&self, address: Option<IpAddr>, now: Tick) -> Option<Duration> {
        let mut buckets = self.0.lock();
        let before = buckets.remove(&address).unwrap_or(0);
        if buckets.len() >= ADDRESSES_MAX
            && let Some((&fullest, _)) = buckets.iter().min_by_key(|(_, full_at)| **full_at)
        {
            buckets.remove(&fullest);
        }
        let (full_at, wait) = take_token(before, now, INTERVAL_NANOS, FAILURES_MAX * INTERVAL_NANOS);
        buckets.insert(address, full_at);
        wait
    }

    /// Refunds a successful attempt.
    pub(super) fn refund(&self, address: Option<IpAddr>) {
        if let Some(full_at) = self.0.lock().get_mut(&address) {
            *full_at = full_at.saturating_sub(INTERVAL_NANOS);
        }
    }
}
