//! Congestion control for long and lossy paths (decision 0108).
//!
//! CUBIC treats every lost packet as congestion, so 0.1% of random loss limits a 100 ms path to
//! a few Mbit/s. [`window`] instead sizes the congestion window from the measured bandwidth and
//! round-trip time. This file connects that state machine to quinn.

mod bandwidth;
mod ceiling;
mod loss;
mod window;

#[cfg(test)]
mod test_path;
#[cfg(test)]
mod window_test;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use quinn::congestion::{Controller, ControllerFactory, Cubic};
use quinn_proto::RttEstimator;

use window::{Ack, Window};

/// Round-trip time below which the window is at least CUBIC's. On such paths, delay reflects
/// thread scheduling more than queueing, and CUBIC recovers from a loss within milliseconds.
const LOCAL_ROUND_TRIP: Duration = Duration::from_millis(5);

/// Size at which CUBIC's window stops growing. A larger window would only fill the socket buffer of
/// a busy receiver, where it delays the heartbeats of all connections.
const LOCAL_WINDOW_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// A window so large that quinn does not pace. Reported only while the real window has room.
const UNPACED_WINDOW_BYTES: u64 = 1 << 32;

/// Smallest window, in packets. The model's own minimum is less than one jumbo frame.
const WINDOW_PACKETS_MIN: u64 = 3;

/// Creates the congestion controller of each network path.
pub(super) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Box::new(PathController {
            window: Window::new(now, since_epoch),
            cubic: Cubic::new(Arc::default(), now, mtu),
            is_local: false,
            mtu,
        })
    }
}

#[derive(Clone)]
struct PathController {
    window: Window,
    cubic: Cubic,
    is_local: bool,
    mtu: u16,
}

impl Controller for PathController {
    fn on_sent(&mut self, now: Instant, bytes: u64, _last_packet_number: u64) {
        self.window.on_sent(now, bytes);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.is_local = rtt.min() < LOCAL_ROUND_TRIP;
        if self.is_local && self.cubic.window() < LOCAL_WINDOW_BYTES_MAX {
            self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
        }
        self.window.on_ack(Ack {
            now,
            sent,
            bytes,
            app_limited,
        });
    }

    fn on_end_acks(&mut self, _now: Instant, in_flight: u64, _app_limited: bool, _largest: Option<u64>) {
        self.window.on_end_acks(in_flight);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.cubic
            .on_congestion_event(now, sent, is_persistent, lost_bytes);
        if is_persistent {
            self.window.on_outage(now);
        } else if lost_bytes == 0 {
            self.window.back_off(now, sent);
        } else {
            self.window.on_loss(now, sent, lost_bytes);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu;
        self.cubic.on_mtu_update(mtu);
    }

    fn window(&self) -> u64 {
        if self.window.may_skip_pacing() {
            UNPACED_WINDOW_BYTES
        } else if self.is_local {
            self.window.bytes().max(self.cubic.window())
        } else {
            self.window.bytes().max(WINDOW_PACKETS_MIN * u64::from(self.mtu))
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        window::INITIAL_BYTES
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
