//! Tests the congestion window on a simulated bottleneck, in virtual time.

use std::time::Duration;

use super::test_path::{Path, Tcp};

fn saturated(mut path: Path) -> Path {
    path.add_atoll();
    path.run(3);
    path
}

#[test]
fn fills_lossy_links_with_a_short_queue() {
    for (rtt_ms, mbit, loss) in [
        (100, 300.0, 0.001),
        (200, 100.0, 0.01),
        (100, 50.0, 0.1),
        (50, 10.0, 0.0),
    ] {
        let outcome = saturated(Path::new(rtt_ms, mbit, loss)).run(4);
        assert!(outcome.utilization() > 0.95, "{mbit}: {outcome:?}");
        assert!(outcome.peak_delay < 2.0, "{mbit}: {outcome:?}");
    }
}

#[test]
fn irregular_acknowledgments_do_not_lengthen_the_queue() {
    for connections in [1, 9] {
        let mut path = Path::new(200, 100.0, 0.01);
        path.wake_interval_ms = 2;
        path.receiver_stall = Duration::from_millis(3);
        path.socket_packets = 5_000;
        (1..connections).for_each(|_| path.add_atoll());
        let outcome = saturated(path).run(15);
        assert!(
            outcome.utilization() > 0.93 && outcome.median_delay < 1.1,
            "{outcome:?}"
        );
    }
}

#[test]
fn tcp_gains_a_share_behind_a_shallow_buffer() {
    for (connections, buffer_ms) in [(1, 5), (9, 10)] {
        let mut path = Path::new(100, 50.0, 0.0);
        path.buffer = Duration::from_millis(buffer_ms);
        (0..connections).for_each(|_| path.add_atoll());
        path.run(4);
        path.add_tcp(Tcp::Cubic);
        path.run(30);
        let outcome = path.run(30);
        assert!(outcome.shares[connections] > 0.2, "{buffer_ms} ms: {outcome:?}");
    }
}

#[test]
fn shares_the_link_with_tcp() {
    for (connections, buffer_ms, tcp) in [
        (1, 100, Tcp::Reno),
        (9, 25, Tcp::Cubic),
        (1, 25, Tcp::Reno),
        (1, 10, Tcp::Reno),
    ] {
        let mut path = Path::new(100, 50.0, 0.0);
        path.buffer = Duration::from_millis(buffer_ms);
        (0..connections).for_each(|_| path.add_atoll());
        path.run(4);
        path.add_tcp(tcp);
        let outcome = path.run(30);
        assert!(
            (0.2..0.7).contains(&outcome.shares[connections]),
            "{buffer_ms} ms: {outcome:?}"
        );
    }
}

#[test]
fn policer_is_not_mistaken_for_random_loss() {
    let mut path = saturated(Path::new(100, 50.0, 0.0));
    path.is_policed = true;
    path.run(8);
    let outcome = path.run(10);
    assert!(outcome.utilization() > 0.85 && outcome.loss < 0.13, "{outcome:?}");
}

#[test]
fn late_connection_receives_a_share() {
    let mut path = saturated(Path::new(100, 50.0, 0.0));
    path.add_atoll();
    let outcome = path.run(10);
    assert!(outcome.shares.iter().all(|share| *share > 0.25), "{outcome:?}");
}

#[test]
fn shallow_buffer_rarely_overflows() {
    let mut path = Path::new(100, 50.0, 0.0);
    path.buffer = Duration::from_millis(10);
    let outcome = saturated(path).run(10);
    assert!(outcome.utilization() > 0.9 && outcome.loss < 0.005, "{outcome:?}");
}

#[test]
fn rarely_scheduled_sender_fills_the_link() {
    let mut path = Path::new(200, 50.0, 0.1);
    path.wake_interval_ms = 10;
    let outcome = saturated(path).run(10);
    assert!(outcome.utilization() > 0.9, "{outcome:?}");
}

#[test]
fn adapts_to_route_changes() {
    for (rtt_ms, mbit) in [(250, 20.0), (40, 20.0), (100, 5.0), (100, 60.0)] {
        let mut path = saturated(Path::new(100, 20.0, 0.0));
        path.rtt = Duration::from_millis(rtt_ms);
        path.mbit = mbit;
        path.run(8);
        let outcome = path.run(3);
        assert!(
            outcome.utilization() > 0.9 && outcome.peak_delay < 1.8,
            "{rtt_ms} ms, {mbit}: {outcome:?}"
        );
    }
}

#[test]
fn resumes_at_full_rate_after_idle_period() {
    let mut path = saturated(Path::new(100, 50.0, 0.0));
    path.is_idle = true;
    path.run(20);
    path.is_idle = false;
    let outcome = path.run(1);
    assert!(
        outcome.utilization() > 0.85 && outcome.loss < 0.001,
        "{outcome:?}"
    );
}

#[test]
fn established_tcp_flow_does_not_starve_replication() {
    let mut path = Path::new(100, 50.0, 0.0);
    path.add_atoll();
    path.is_idle = true;
    path.run(1);
    path.add_tcp(Tcp::Cubic);
    path.run(2);
    path.is_idle = false;
    let outcome = path.run(30);
    assert!(outcome.shares.iter().all(|share| *share > 0.15), "{outcome:?}");
}

#[test]
fn overflowing_socket_buffer_is_not_mistaken_for_congestion() {
    let mut path = Path::new(100, 300.0, 0.0);
    path.receiver_stall = Duration::from_millis(8);
    let outcome = saturated(path).run(10);
    assert!(outcome.utilization() > 0.8, "{outcome:?}");
}

#[test]
fn nine_starting_connections_let_tcp_finish_its_slow_start() {
    let mut path = Path::new(100, 200.0, 0.0);
    (0..9).for_each(|_| path.add_atoll());
    path.is_idle = true;
    path.run(1);
    path.is_idle = false;
    path.add_tcp(Tcp::Reno);
    let outcome = path.run(6);
    assert!(outcome.shares[9] > 0.2, "{outcome:?}");
}
