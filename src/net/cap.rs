//! Enforces bandwidth caps by delaying data before it enters QUIC.
//!
//! A cap is a schedule in which each slice of a frame reserves the time that it takes at the capped
//! rate. Slices of higher priority may be sent ahead of their time. They therefore overtake other
//! data and receive most of the rate, but lower priorities still make progress.
//!
//! The schedule covers only stream data. [`Cap::sent_bytes`] measures the traffic on the wire, and
//! the bandwidth model of `atoll-core` lowers the rate by the difference.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_core::model::ids::RegionId;
use atoll_runtime::env::{BandwidthCaps, Priority};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::link::QuicLink;

/// Stream data that fits into one packet.
const SLICE_BYTES_MIN: u64 = 1_400;
/// Slices last 5 ms, which keeps traffic smooth without frequent timers.
const SLICES_PER_SECOND: u64 = 200;
/// Unused time that remains available, so that a late timer does not lower the rate.
const CREDIT_MAX: Duration = Duration::from_millis(50);
/// Number of slices by which each priority may run ahead of the next lower priority.
const LEAD_SLICES: u64 = 8;

/// The caps of an endpoint, one per peer region.
#[derive(Default)]
pub struct Caps {
    regions: Mutex<BTreeMap<RegionId, Arc<Cap>>>,
}

impl Caps {
    /// Returns the cap that all connections to `region` share. It is unlimited until it is set.
    pub fn of(&self, region: RegionId) -> Arc<Cap> {
        Arc::clone(self.regions.lock().entry(region).or_default())
    }

    pub fn replace(&self, caps: &BandwidthCaps) {
        let mut regions = self.regions.lock();
        for region in caps.keys() {
            regions.entry(*region).or_default();
        }
        for (region, cap) in regions.iter() {
            let rate = caps.get(region).map_or(0, |rate| rate.get());
            if cap.bytes_per_second.swap(rate, Ordering::Relaxed) == 0 {
                *cap.reserved_until.lock() = None;
            }
        }
    }
}

/// Limits the rate at which this node sends to one region.
#[derive(Default)]
pub struct Cap {
    /// Zero if the rate is unlimited.
    bytes_per_second: AtomicU64,
    sent_bytes: AtomicU64,
    /// The connections to the region, each with the bytes that `sent_bytes` already includes.
    links: Mutex<Vec<(Weak<QuicLink>, u64)>>,
    reserved_until: Mutex<Option<Instant>>,
    /// One queue per delayed priority. Only the first stream in a queue holds a reservation, so
    /// the number of bulk streams does not affect the delay of other data.
    queues: [tokio::sync::Mutex<()>; Priority::Control as usize],
}

impl Cap {
    /// Waits until a slice of `bytes` may be sent, and returns the length of that slice.
    pub async fn admit(&self, priority: Priority, bytes: usize) -> usize {
        if priority == Priority::Control || self.rate().is_none() {
            return bytes;
        }
        let _first = self.queues[priority as usize].lock().await;
        // The cap may have changed during the wait.
        let Some(rate) = self.rate() else {
            return bytes;
        };
        let slice_bytes_max = SLICE_BYTES_MIN.max(rate / SLICES_PER_SECOND);
        let slice_bytes = bytes.min(slice_bytes_max as usize);
        let lead = transfer_time(priority as u64 * LEAD_SLICES * slice_bytes_max, rate);
        let delay = self.reserve(slice_bytes, rate).saturating_sub(lead);
        if !delay.is_zero() {
            sleep(delay).await;
        }
        slice_bytes
    }

    /// Includes the packets of a connection in [`Self::sent_bytes`].
    pub(super) fn track(&self, link: &Arc<QuicLink>) {
        let mut links = self.links.lock();
        links.retain(|(link, _)| link.strong_count() > 0);
        links.push((Arc::downgrade(link), 0));
    }

    /// Adds traffic to [`Self::sent_bytes`].
    pub fn record_sent(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the total size of the packets sent to the region. Omits the last packets of any
    /// connection that was dropped since the previous call.
    pub fn sent_bytes(&self) -> u64 {
        for (link, recorded) in self.links.lock().iter_mut() {
            if let Some(link) = link.upgrade() {
                let total = link.wire_bytes();
                self.record_sent(total.saturating_sub(*recorded));
                *recorded = total;
            }
        }
        self.sent_bytes.load(Ordering::Relaxed)
    }

    fn rate(&self) -> Option<u64> {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        (rate > 0).then_some(rate)
    }

    /// Appends `bytes` to the schedule and returns the time until they are due.
    fn reserve(&self, bytes: usize, rate: u64) -> Duration {
        let now = Instant::now();
        let earliest = now.checked_sub(CREDIT_MAX).unwrap_or(now);
        let mut reserved_until = self.reserved_until.lock();
        let start = reserved_until.map_or(now, |time| time.max(earliest));
        *reserved_until = Some(start + transfer_time(bytes as u64, rate));
        start.saturating_duration_since(now)
    }
}

fn transfer_time(bytes: u64, rate: u64) -> Duration {
    Duration::from_secs_f64(bytes as f64 / rate as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME_BYTES: usize = 1024 * 1024;

    fn set(caps: &Caps, rate: u64) -> Arc<Cap> {
        let region = "eu".parse().unwrap();
        caps.replace(&BandwidthCaps::from([(region, rate.try_into().unwrap())]));
        caps.of(region)
    }

    /// Starts 32 streams that always have data, and returns the count of their admitted bytes.
    fn saturate(cap: &Arc<Cap>, priority: Priority) -> Arc<AtomicU64> {
        let total = Arc::new(AtomicU64::new(0));
        for _ in 0..32 {
            let cap = Arc::clone(cap);
            let total = Arc::clone(&total);
            tokio::spawn(async move {
                loop {
                    let bytes = cap.admit(priority, FRAME_BYTES).await;
                    total.fetch_add(bytes as u64, Ordering::Relaxed);
                }
            });
        }
        total
    }

    #[tokio::test(start_paused = true)]
    async fn changed_cap_holds_and_favors_foreground_without_starving_background() {
        let caps = Caps::default();
        let cap = set(&caps, 125_000);
        let totals = [Priority::Background, Priority::Foreground].map(|priority| saturate(&cap, priority));
        let take = || totals.each_ref().map(|total| total.swap(0, Ordering::Relaxed));
        for rate in [125_000, 125_000_000, 1_000_000] {
            set(&caps, rate);
            sleep(Duration::from_millis(200)).await;
            take();
            sleep(Duration::from_secs(1)).await;
            let [background, foreground] = take();
            assert!(
                (rate * 95 / 100..=rate * 105 / 100).contains(&(background + foreground)),
                "{rate}"
            );
            assert!((1..foreground / 3).contains(&background), "{rate}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn small_frames_are_not_delayed_by_lower_priorities() {
        // One node's share of 1 Mbit/s in a region of nine nodes.
        let cap = set(&Caps::default(), 14_000);
        saturate(&cap, Priority::Background);
        for (bulk, urgent) in [
            (Priority::Foreground, Priority::Normal),
            (Priority::Normal, Priority::Control),
        ] {
            saturate(&cap, bulk);
            sleep(Duration::from_secs(1)).await;
            let started = Instant::now();
            assert_eq!(cap.admit(urgent, 200).await, 200);
            assert_eq!(started.elapsed(), Duration::ZERO);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn removed_cap_admits_whole_frames() {
        let caps = Caps::default();
        let cap = set(&caps, 125_000);
        caps.replace(&BandwidthCaps::new());
        assert_eq!(cap.admit(Priority::Background, FRAME_BYTES).await, FRAME_BYTES);
    }
}
