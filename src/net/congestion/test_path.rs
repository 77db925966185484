//! A bottleneck link in virtual time, with senders that are paced as in quinn.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::window::{Ack, Window};

const PACKET_BYTES: u64 = 1_450;
/// Capacity of a socket buffer under the default limit of Linux.
const SOCKET_PACKETS: usize = 185;
const TICK: Duration = Duration::from_millis(1);

enum Control {
    Atoll(Box<Window>),
    Tcp {
        variant: Tcp,
        packets: f64,
        /// Time of the last reduction, and the window before it.
        last_backoff: Option<(Instant, f64)>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Tcp {
    Reno,
    Cubic,
}

struct Flow {
    control: Control,
    in_flight_bytes: u64,
    smoothed_rtt: f64,
    pacer_bytes: f64,
    app_limited: bool,
}

impl Flow {
    fn window(&self) -> u64 {
        match &self.control {
            Control::Atoll(window) => window.bytes(),
            Control::Tcp { packets, .. } => *packets as u64 * PACKET_BYTES,
        }
    }

    fn refill_pacer(&mut self) {
        let per_tick = self.window() as f64 / self.smoothed_rtt * TICK.as_secs_f64();
        let burst = (2.0 * per_tick).clamp(10.0 * PACKET_BYTES as f64, 256.0 * PACKET_BYTES as f64);
        self.pacer_bytes = burst.min(self.pacer_bytes + 1.25 * per_tick);
    }

    fn try_send(&mut self, now: Instant, is_idle: bool) -> bool {
        let is_idle = is_idle && matches!(self.control, Control::Atoll(_));
        self.app_limited = is_idle;
        let limit = if is_idle { PACKET_BYTES } else { self.window() };
        let is_blocked =
            self.in_flight_bytes + PACKET_BYTES > limit || self.pacer_bytes < PACKET_BYTES as f64;
        let is_unpaced = matches!(&self.control, Control::Atoll(window) if window.may_skip_pacing());
        if is_blocked && !is_unpaced {
            return false;
        }
        self.in_flight_bytes += PACKET_BYTES;
        if !is_unpaced {
            self.pacer_bytes -= PACKET_BYTES as f64;
        }
        if let Control::Atoll(window) = &mut self.control {
            window.on_sent(now, PACKET_BYTES);
        }
        true
    }

    fn on_feedback(&mut self, now: Instant, packet: &Packet) {
        let sent = packet.sent;
        self.in_flight_bytes -= PACKET_BYTES;
        self.smoothed_rtt += ((now - sent).as_secs_f64() - self.smoothed_rtt) / 8.0;
        match &mut self.control {
            Control::Atoll(window) if packet.is_lost => window.on_loss(now, sent, PACKET_BYTES),
            Control::Atoll(window) => {
                window.on_ack(Ack {
                    now,
                    sent,
                    bytes: PACKET_BYTES,
                    app_limited: self.app_limited,
                });
                window.on_end_acks(self.in_flight_bytes);
            }
            Control::Tcp {
                variant,
                packets,
                last_backoff,
            } => match *last_backoff {
                Some((time, _)) if sent <= time => {}
                _ if packet.is_lost => {
                    *last_backoff = Some((now, *packets));
                    let backoff = if *variant == Tcp::Reno { 0.5 } else { 0.7 };
                    *packets = (*packets * backoff).max(2.0);
                }
                Some(_) if *variant == Tcp::Reno => *packets += 1.0 / *packets,
                Some((time, peak)) => {
                    // RFC 9438, sections 4.2 and 4.3.
                    let seconds = (now - time).as_secs_f64() - (0.75 * peak).cbrt();
                    *packets += (peak + 0.4 * seconds.powi(3) - *packets).max(0.53) / *packets;
                }
                None => *packets += 1.0,
            },
        }
    }
}

struct Packet {
    flow: usize,
    sent: Instant,
    /// Time at which the acknowledgment arrives or the loss is detected.
    feedback: Instant,
    is_lost: bool,
}

/// Measurements from one call to [`Path::run`].
#[derive(Debug)]
pub(super) struct Outcome {
    /// Share of the link's capacity that each flow received.
    pub(super) shares: Vec<f64>,
    /// Highest round-trip time, as a multiple of the idle round-trip time.
    pub(super) peak_delay: f64,
    /// Median round-trip time, as a multiple of the idle round-trip time.
    pub(super) median_delay: f64,
    /// Share of packets that were lost.
    pub(super) loss: f64,
}

impl Outcome {
    pub(super) fn utilization(&self) -> f64 {
        self.shares.iter().sum()
    }
}

/// A link with a drop-tail queue. Its properties may change between runs.
pub(super) struct Path {
    pub(super) rtt: Duration,
    pub(super) mbit: f64,
    pub(super) buffer: Duration,
    /// Senders run only once in this many milliseconds, as on a busy CPU.
    pub(super) wake_interval_ms: u64,
    /// Whether Atoll's senders have only one packet to send per round trip.
    pub(super) is_idle: bool,
    /// Whether the buffer is a token bucket, which drops excess packets but delays none.
    pub(super) is_policed: bool,
    /// Mean time for which the receiver does not read its socket, which happens a quarter of the time.
    pub(super) receiver_stall: Duration,
    /// Capacity of the receiver's socket buffer.
    pub(super) socket_packets: usize,
    stall: Range<Instant>,
    /// Times at which the packets in the receiver's socket buffer are read.
    socket: VecDeque<Instant>,
    loss: f64,
    epoch: Instant,
    now: Instant,
    busy_until: Instant,
    flows: Vec<Flow>,
    /// Delivered packets and lost packets, each in the order of their feedback.
    packets: [VecDeque<Packet>; 2],
    random: u64,
}

impl Path {
    /// Creates a link with random `loss` and a buffer of one round trip.
    pub(super) fn new(rtt_ms: u64, mbit: f64, loss: f64) -> Self {
        let now = Instant::now();
        let rtt = Duration::from_millis(rtt_ms);
        Self {
            rtt,
            mbit,
            buffer: rtt,
            wake_interval_ms: 1,
            is_idle: false,
            is_policed: false,
            receiver_stall: Duration::ZERO,
            socket_packets: SOCKET_PACKETS,
            stall: now..now,
            socket: VecDeque::new(),
            loss,
            epoch: now,
            now,
            busy_until: now,
            flows: Vec::new(),
            packets: Default::default(),
            random: 1,
        }
    }

    pub(super) fn add_atoll(&mut self) {
        self.add(Control::Atoll(Box::new(Window::new(
            self.now,
            self.now - self.epoch,
        ))));
    }

    pub(super) fn add_tcp(&mut self, variant: Tcp) {
        self.add(Control::Tcp {
            variant,
            packets: 10.0,
            last_backoff: None,
        });
    }

    fn add(&mut self, control: Control) {
        self.flows.push(Flow {
            control,
            in_flight_bytes: 0,
            smoothed_rtt: self.rtt.as_secs_f64(),
            pacer_bytes: 0.0,
            app_limited: false,
        });
    }

    pub(super) fn run(&mut self, seconds: u64) -> Outcome {
        let mut shares = vec![0.0; self.flows.len()];
        let mut rtts = Vec::new();
        let mut lost = 0.0;
        let packet_share = self.packet_seconds() / seconds as f64;
        for tick in 0..seconds * 1_000 {
            self.now += TICK;
            self.flows.iter_mut().for_each(Flow::refill_pacer);
            if !tick.is_multiple_of(self.wake_interval_ms) {
                continue;
            }
            while let Some(packet) = self.next_feedback() {
                self.flows[packet.flow].on_feedback(self.now, &packet);
                if packet.is_lost {
                    lost += packet_share;
                } else {
                    shares[packet.flow] += packet_share;
                    rtts.push(self.now - packet.sent);
                }
            }
            self.send();
        }
        let middle = rtts.len() / 2;
        Outcome {
            peak_delay: rtts.iter().max().unwrap().div_duration_f64(self.rtt),
            median_delay: rtts.select_nth_unstable(middle).1.div_duration_f64(self.rtt),
            loss: lost / (lost + shares.iter().sum::<f64>()),
            shares,
        }
    }

    fn next_feedback(&mut self) -> Option<Packet> {
        let now = self.now;
        let mut queues = self.packets.iter_mut();
        queues
            .find(|queue| queue.front().is_some_and(|packet| packet.feedback <= now))?
            .pop_front()
    }

    fn send(&mut self) {
        let first = (self.next_random() * self.flows.len() as f64) as usize;
        for flow in (first..self.flows.len()).chain(0..first) {
            while self.flows[flow].try_send(self.now, self.is_idle) {
                self.busy_until = self.busy_until.max(self.now);
                let is_lost = self.next_random() < self.loss || self.busy_until - self.now > self.buffer;
                if !is_lost {
                    self.busy_until += Duration::from_secs_f64(self.packet_seconds());
                }
                let departure = if self.is_policed {
                    self.now
                } else {
                    self.busy_until
                };
                let is_lost = is_lost || !self.receive(departure);
                let delay = if is_lost { self.rtt * 9 / 8 } else { self.rtt };
                self.packets[usize::from(is_lost)].push_back(Packet {
                    flow,
                    sent: self.now,
                    feedback: self.socket.back().copied().unwrap_or(departure) + delay,
                    is_lost,
                });
            }
        }
    }

    /// Returns whether the socket buffer has room for a packet.
    fn receive(&mut self, arrival: Instant) -> bool {
        if self.receiver_stall.is_zero() {
            return true;
        }
        while self.stall.end < arrival {
            let start = self.stall.end + self.receiver_stall * 3;
            let factor = -(1.0 - self.next_random()).ln();
            self.stall = start..start + self.receiver_stall.mul_f64(factor);
        }
        let read_count = self.socket.partition_point(|read| *read <= arrival);
        self.socket.drain(..read_count);
        if self.socket.len() == self.socket_packets {
            return false;
        }
        let awake = if self.stall.contains(&arrival) {
            self.stall.end
        } else {
            arrival
        };
        let read = self
            .socket
            .back()
            .map_or(awake, |last| awake.max(*last + TICK / 40));
        self.socket.push_back(read);
        true
    }

    fn packet_seconds(&self) -> f64 {
        PACKET_BYTES as f64 / (self.mbit * 125_000.0)
    }

    /// Returns a number in `0.0..1.0` from a linear congruential generator.
    fn next_random(&mut self) -> f64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (self.random >> 32) as f64 / 2_f64.powi(32)
    }
}
