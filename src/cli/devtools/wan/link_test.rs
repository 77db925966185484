//! Tests of emulated links with controlled random draws.

use std::time::{Duration, Instant};

use atoll_core::config::{LinkShape, Quantity};
use atoll_core::model::limits;
use atoll_runtime::env::SeededEntropy;

use super::link::{DropReason, PacketOutcome, RandomSamples, SimulatedLink};

const MS: Duration = Duration::from_millis(1);

/// Random draws that cause no loss, jitter or reordering at any rate below 100%.
const NO_FAULTS: RandomSamples = RandomSamples {
    loss: u64::MAX,
    jitter: 0,
    reorder: u64::MAX,
};

fn quantity<const MAX: u32>(number: f64) -> Quantity<MAX> {
    number.try_into().unwrap()
}

fn arrival(fate: PacketOutcome) -> Instant {
    match fate {
        PacketOutcome::Arrives(at) => at,
        PacketOutcome::Dropped(reason) => panic!("dropped: {reason:?}"),
    }
}

fn high_latency() -> LinkShape {
    LinkShape {
        round_trip_ms: quantity(180.0),
        ..LinkShape::default()
    }
}

#[test]
fn default_link_delivers_immediately() {
    let now = Instant::now();
    let mut link = SimulatedLink::new(LinkShape::default(), now);
    for size in [0, 1200, 65_507] {
        assert_eq!(link.offer(size, now, NO_FAULTS), PacketOutcome::Arrives(now));
    }
}

#[test]
fn each_direction_delays_by_half_of_the_round_trip() {
    let now = Instant::now();
    let mut link = SimulatedLink::new(high_latency(), now);
    assert_eq!(
        link.offer(1200, now, NO_FAULTS),
        PacketOutcome::Arrives(now + 90 * MS)
    );
}

#[test]
fn jitter_delays_packets_without_reordering() {
    let now = Instant::now();
    let jitter_ms = quantity(40.0);
    let mut link = SimulatedLink::new(
        LinkShape {
            jitter_ms,
            ..high_latency()
        },
        now,
    );
    let drawn = |jitter| RandomSamples { jitter, ..NO_FAULTS };
    let half = arrival(link.offer(1200, now, drawn(u64::MAX / 2 + 1)));
    assert_eq!(half, now + 110 * MS);
    // Without order preservation, this packet would arrive 19 ms before the first.
    assert_eq!(
        link.offer(1200, now + MS, NO_FAULTS),
        PacketOutcome::Arrives(half)
    );
    let late = arrival(link.offer(1200, now + 2 * MS, drawn(u64::MAX)));
    assert!(late < now + 132 * MS && late > now + 131 * MS);
}

#[test]
fn packet_is_lost_when_its_draw_is_below_the_loss_rate() {
    let now = Instant::now();
    let loss_percent = quantity(1.0);
    let mut link = SimulatedLink::new(
        LinkShape {
            loss_percent,
            ..high_latency()
        },
        now,
    );
    let drawn = |loss| RandomSamples { loss, ..NO_FAULTS };
    assert_eq!(
        link.offer(1, now, drawn(0)),
        PacketOutcome::Dropped(DropReason::Loss)
    );
    assert_eq!(
        link.offer(1, now, drawn(u64::MAX / 101)),
        PacketOutcome::Dropped(DropReason::Loss)
    );
    arrival(link.offer(1, now, drawn(u64::MAX / 99)));
}

#[test]
fn one_percent_of_many_packets_are_lost() {
    let now = Instant::now();
    let loss_percent = quantity(1.0);
    let mut link = SimulatedLink::new(
        LinkShape {
            loss_percent,
            ..high_latency()
        },
        now,
    );
    let entropy = SeededEntropy::new(7);
    let lost = (0..100_000)
        .filter(|_| {
            link.offer(1200, now, RandomSamples::draw(&entropy)) == PacketOutcome::Dropped(DropReason::Loss)
        })
        .count();
    // Four standard deviations for 100,000 trials with a probability of 1%.
    assert!((874..=1126).contains(&lost), "{lost}");
}

#[test]
fn reordered_packet_arrives_after_later_packets() {
    let now = Instant::now();
    let reorder_percent = quantity(1.0);
    let mut link = SimulatedLink::new(
        LinkShape {
            reorder_percent,
            ..high_latency()
        },
        now,
    );
    let overtaken = arrival(link.offer(
        1200,
        now,
        RandomSamples {
            reorder: 0,
            ..NO_FAULTS
        },
    ));
    let behind = arrival(link.offer(1200, now + 20 * MS, NO_FAULTS));
    assert_eq!(behind, now + 110 * MS);
    assert_eq!(overtaken, now + Duration::from_micros(112_500));
}

#[test]
fn bandwidth_limit_serializes_packets() {
    let now = Instant::now();
    // 1250 bytes with headers are 10 000 bits: 1 ms at 10 Mbit/s.
    let bandwidth_mbit = quantity(10.0);
    let mut link = SimulatedLink::new(
        LinkShape {
            bandwidth_mbit,
            ..high_latency()
        },
        now,
    );
    let offer = |link: &mut SimulatedLink, at| arrival(link.offer(1222, at, NO_FAULTS));
    assert_eq!(offer(&mut link, now), now + 91 * MS);
    assert_eq!(offer(&mut link, now), now + 92 * MS);
    // The queue has drained after 50 ms.
    assert_eq!(offer(&mut link, now + 50 * MS), now + 141 * MS);
}

#[test]
fn queue_is_bounded_in_bytes() {
    let now = Instant::now();
    let bandwidth_mbit = quantity(1000.0);
    let mut link = SimulatedLink::new(
        LinkShape {
            bandwidth_mbit,
            ..high_latency()
        },
        now,
    );
    let accepted = (0..10_000)
        .take_while(|_| matches!(link.offer(1222, now, NO_FAULTS), PacketOutcome::Arrives(_)))
        .count() as u64;
    assert_eq!(accepted, limits::WAN_QUEUE_BYTES_MAX / 1250);
    assert_eq!(
        link.offer(1222, now, NO_FAULTS),
        PacketOutcome::Dropped(DropReason::Queue)
    );
    // One packet has been sent, so there is room for one.
    arrival(link.offer(1222, now + Duration::from_micros(10), NO_FAULTS));
    assert_eq!(
        link.offer(1222, now + Duration::from_micros(10), NO_FAULTS),
        PacketOutcome::Dropped(DropReason::Queue)
    );
}

#[test]
fn slow_link_queue_is_bounded_in_time() {
    let now = Instant::now();
    let bandwidth_mbit = quantity(0.001);
    let mut link = SimulatedLink::new(
        LinkShape {
            bandwidth_mbit,
            ..high_latency()
        },
        now,
    );
    // Transmission takes ten seconds, but the packet is accepted because the queue is empty.
    assert_eq!(
        arrival(link.offer(1222, now, NO_FAULTS)),
        now + Duration::from_millis(10_090)
    );
    assert_eq!(
        link.offer(1222, now, NO_FAULTS),
        PacketOutcome::Dropped(DropReason::Queue)
    );
}

#[test]
fn cut_link_drops_packets_and_heals_with_an_empty_queue() {
    let now = Instant::now();
    let bandwidth_mbit = quantity(0.001);
    let mut link = SimulatedLink::new(
        LinkShape {
            bandwidth_mbit,
            ..high_latency()
        },
        now,
    );
    arrival(link.offer(1222, now, NO_FAULTS));
    link.set_shape(
        LinkShape {
            cut: true,
            ..high_latency()
        },
        now,
    );
    assert_eq!(
        link.offer(1, now, NO_FAULTS),
        PacketOutcome::Dropped(DropReason::Cut)
    );
    link.set_shape(high_latency(), now + MS);
    assert_eq!(
        link.offer(1, now + MS, NO_FAULTS),
        PacketOutcome::Arrives(now + 91 * MS)
    );
}
