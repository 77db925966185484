//! Delay line for one direction of a link. Holds in-flight packets until their simulated arrival
//! time, and maintains packet counters. All flows between two regions share the delay line, just as
//! they would share a real network path.
//!
//! Invariants: in-flight data is bounded by [`limits::WAN_HELD_BYTES_MAX`]. Every packet is counted
//! in exactly one category: in flight, forwarded or dropped.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use atoll_core::config::{LinkChange, LinkShape};
use atoll_core::model::limits;
use atoll_runtime::env::Entropy;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::UdpSocket;
use tokio::sync::Notify;

use super::document::PacketCounts;
use super::link::{DropReason, PacketOutcome, RandomSamples, SimulatedLink};

/// Delays the packets that travel in one direction between two regions.
pub(super) struct DelayLine {
    state: Mutex<State>,
    /// Notified when a new packet is due before all other in-flight packets.
    new_earliest: Notify,
    entropy: Box<dyn Entropy>,
}

/// The socket through which a packet leaves the relay.
#[derive(Clone)]
pub(super) enum Outlet {
    /// Forwards the packet to the destination node, through the socket that the relay opened for
    /// the packet's sender.
    Target(Arc<UdpSocket>),
    /// Returns a response packet to the original sender, through the relay's listening socket.
    Sender(Arc<UdpSocket>, SocketAddr),
}

struct State {
    link: SimulatedLink,
    /// In-flight packets by arrival time. The sequence number breaks ties in insertion order.
    held: BTreeMap<(Instant, u64), DelayedPacket>,
    held_bytes: usize,
    next_number: u64,
    counts: PacketCounts,
}

struct DelayedPacket {
    packet: Bytes,
    outlet: Outlet,
}

/// The next step of the delivery task.
enum DeliveryAction {
    Send(DelayedPacket),
    Wait(Option<Instant>),
}

impl DelayLine {
    pub(super) fn new(shape: LinkShape, entropy: Box<dyn Entropy>) -> Self {
        let state = State {
            link: SimulatedLink::new(shape, Instant::now()),
            held: BTreeMap::new(),
            held_bytes: 0,
            next_number: 0,
            counts: PacketCounts::default(),
        };
        Self {
            state: Mutex::new(state),
            new_earliest: Notify::new(),
            entropy,
        }
    }

    pub(super) fn shape(&self) -> LinkShape {
        self.state.lock().link.shape()
    }

    pub(super) fn counts(&self) -> PacketCounts {
        let state = self.state.lock();
        PacketCounts {
            held_packets: state.held.len() as u64,
            ..state.counts
        }
    }

    /// Updates the link conditions for subsequent packets.
    pub(super) fn change(&self, change: &LinkChange) {
        let mut state = self.state.lock();
        let shape = change.applied_to(state.link.shape());
        state.link.set_shape(shape, Instant::now());
    }

    /// Schedules a packet for delivery or drops it, according to the link conditions.
    pub(super) fn offer(&self, packet: Bytes, outlet: Outlet) {
        let chance = RandomSamples::draw(self.entropy.as_ref());
        let held = DelayedPacket { packet, outlet };
        let is_earliest = self.state.lock().offer(held, Instant::now(), chance);
        if is_earliest {
            self.new_earliest.notify_one();
        }
    }

    /// Counts a packet that was dropped before reaching the delay line.
    pub(super) fn record_send_failure(&self) {
        self.state.lock().counts.drop(DropReason::Send);
    }

    /// Sends each packet at its arrival time. Never returns.
    pub(super) async fn deliver(self: Arc<Self>) {
        loop {
            let next = self.state.lock().next(Instant::now());
            match next {
                DeliveryAction::Send(held) => {
                    let is_sent = held.outlet.send(&held.packet).await;
                    self.state.lock().counts.record_send(held.packet.len(), is_sent);
                }
                DeliveryAction::Wait(None) => self.new_earliest.notified().await,
                DeliveryAction::Wait(Some(at)) => {
                    tokio::select! {
                        () = tokio::time::sleep_until(at.into()) => {}
                        () = self.new_earliest.notified() => {}
                    }
                }
            }
        }
    }
}

impl State {
    /// Enqueues or drops a packet. Returns `true` if it is now the earliest in-flight packet.
    fn offer(&mut self, held: DelayedPacket, now: Instant, chance: RandomSamples) -> bool {
        let at = match self.link.offer(held.packet.len(), now, chance) {
            PacketOutcome::Arrives(at) => at,
            PacketOutcome::Dropped(reason) => {
                self.counts.drop(reason);
                return false;
            }
        };
        // `>`: exactly full is allowed.
        if self.held_bytes + held.size_bytes() > limits::WAN_HELD_BYTES_MAX {
            self.counts.drop(DropReason::Overflow);
            return false;
        }
        self.held_bytes += held.size_bytes();
        let key = (at, self.next_number);
        self.next_number += 1;
        self.held.insert(key, held);
        self.held
            .first_key_value()
            .is_some_and(|(first, _)| *first == key)
    }

    fn next(&mut self, now: Instant) -> DeliveryAction {
        match self.held.first_entry() {
            None => DeliveryAction::Wait(None),
            // `>`: a packet that is due exactly now is sent.
            Some(entry) if entry.key().0 > now => DeliveryAction::Wait(Some(entry.key().0)),
            Some(entry) => {
                let held = entry.remove();
                self.held_bytes -= held.size_bytes();
                DeliveryAction::Send(held)
            }
        }
    }
}

impl DelayedPacket {
    fn size_bytes(&self) -> usize {
        self.packet.len() + limits::WAN_HELD_PACKET_BYTES
    }
}

impl PacketCounts {
    fn drop(&mut self, reason: DropReason) {
        let dropped = &mut self.dropped;
        let count = match reason {
            DropReason::Cut => &mut dropped.cut,
            DropReason::Loss => &mut dropped.loss,
            DropReason::Queue => &mut dropped.queue,
            DropReason::Overflow => &mut dropped.overflow,
            DropReason::Send => &mut dropped.send,
        };
        *count += 1;
    }

    fn record_send(&mut self, payload_bytes: usize, is_sent: bool) {
        if is_sent {
            self.packets += 1;
            self.bytes += payload_bytes as u64;
        } else {
            self.drop(DropReason::Send);
        }
    }
}

impl Outlet {
    /// Sends a packet. Returns `false` on a socket error, for example if the target port is closed.
    async fn send(&self, packet: &[u8]) -> bool {
        let sent = match self {
            Self::Target(socket) => socket.send(packet).await,
            Self::Sender(socket, sender) => socket.send_to(packet, *sender).await,
        };
        sent.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_runtime::env::SeededEntropy;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    async fn socket() -> Arc<UdpSocket> {
        Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap())
    }

    fn line(round_trip_ms: f64) -> DelayLine {
        let shape = LinkShape {
            round_trip_ms: round_trip_ms.try_into().unwrap(),
            ..LinkShape::default()
        };
        DelayLine::new(shape, Box::new(SeededEntropy::new(1)))
    }

    #[tokio::test]
    async fn packets_arrive_in_order_after_the_delay_and_are_counted() {
        let sender = socket().await;
        let receiver = socket().await;
        let line = Arc::new(line(60.0));
        let delivery = tokio::spawn(Arc::clone(&line).deliver());
        let started = Instant::now();
        for number in 0..20_u8 {
            let outlet = Outlet::Sender(Arc::clone(&sender), receiver.local_addr().unwrap());
            line.offer(Bytes::from(vec![number; 100]), outlet);
        }
        let mut buffer = [0; 200];
        for number in 0..20_u8 {
            let received = tokio::time::timeout(TIMEOUT, receiver.recv(&mut buffer)).await;
            assert_eq!(received.unwrap().unwrap(), 100);
            assert_eq!(buffer[0], number);
        }
        assert!(started.elapsed() >= Duration::from_millis(30));
        let counted = async {
            while line.counts().packets < 20 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, counted).await.unwrap();
        let counts = line.counts();
        assert_eq!((counts.bytes, counts.held_packets), (2000, 0));
        delivery.abort();
    }

    #[tokio::test]
    async fn in_flight_bytes_are_bounded() {
        let line = line(10_000.0);
        let outlet = Outlet::Target(socket().await);
        let size_bytes = 60_000;
        let fits = limits::WAN_HELD_BYTES_MAX / (size_bytes + limits::WAN_HELD_PACKET_BYTES);
        let packet = Bytes::from(vec![0; size_bytes]);
        for _ in 0..fits + 5 {
            line.offer(packet.clone(), outlet.clone());
        }
        let counts = line.counts();
        assert_eq!((counts.held_packets, counts.dropped.overflow), (fits as u64, 5));
    }
}
