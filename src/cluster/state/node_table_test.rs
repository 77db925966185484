//! Tests of heartbeat acknowledgements and failure detection.

use std::time::Duration;

use atoll_core::model::ids::PartitionId;
use atoll_core::model::time::{Hlc, WallTime};
use atoll_runtime::env::{LinkError, PeerIdentity, Stream};
use futures_util::FutureExt as _;

use super::*;
use crate::rpc::test_kit::introduction;

fn node() -> NodeId {
    "n2".parse().unwrap()
}

fn member() -> MemberId {
    introduction("n2").member()
}

/// A stub connection that records its close reason.
struct StubConnection {
    peer: PeerIdentity,
    closed: Mutex<Option<String>>,
}

#[async_trait::async_trait]
impl Connection for StubConnection {
    fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        std::future::pending().await
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        std::future::pending().await
    }

    fn round_trip(&self) -> Duration {
        Duration::from_millis(20)
    }

    fn close(&self, _: CloseCode, reason: &str) {
        self.closed.lock().get_or_insert(reason.to_owned());
    }

    async fn closed(&self) -> LinkError {
        std::future::pending().await
    }
}

fn stub_connection() -> Arc<StubConnection> {
    let introduced = introduction("n2");
    Arc::new(StubConnection {
        peer: PeerIdentity {
            cluster: introduced.cluster,
            region: introduced.region,
            node: introduced.node,
            certificate_expires: std::time::SystemTime::UNIX_EPOCH,
        },
        closed: Mutex::default(),
    })
}

fn table() -> NodeTable {
    let table = NodeTable::new([node()]);
    table.set_outbound(&introduction("n2"), stub_connection());
    table
}

fn at(ms: u64) -> Tick {
    Tick::from_millis(ms)
}

fn heartbeat(number: u64, leads: &[(u16, u64)]) -> Arc<NodeHeartbeat> {
    let leads = leads
        .iter()
        .map(|(partition, term)| (GroupId::single(PartitionId(*partition)), Term(*term)));
    Arc::new(NodeHeartbeat {
        number: HeartbeatNumber(number),
        clock: WallTime::from_millis(1000),
        through: Hlc::ZERO,
        leads: leads.collect(),
        trusts: std::collections::BTreeSet::new(),
        ..NodeHeartbeat::default()
    })
}

fn acknowledgement(number: u64) -> Acknowledgement {
    Acknowledgement {
        number: HeartbeatNumber(number),
        through: Hlc::ZERO,
        except: [GroupId::single(PartitionId(5))].into(),
    }
}

/// Returns the send time of the newest acknowledged heartbeat.
fn acknowledged_at(table: &NodeTable) -> Option<Tick> {
    table
        .acknowledged_by(&member())
        .map(|acknowledged| acknowledged.sent_at)
}

#[test]
fn an_acknowledgement_counts_from_when_its_heartbeat_was_sent() {
    let table = table();
    for number in 1..=3 {
        assert_eq!(table.next_number(&node()), HeartbeatNumber(number));
        table.record_send(&node(), at(number * 100), heartbeat(number, &[(3, 1), (5, 1)]));
    }
    assert_eq!(acknowledged_at(&table), None);
    table.acknowledge(&node(), &acknowledgement(2)).unwrap();
    assert_eq!(acknowledged_at(&table), Some(at(200)));
    // An older acknowledgement is ignored.
    table.acknowledge(&node(), &acknowledgement(1)).unwrap();
    assert_eq!(acknowledged_at(&table), Some(at(200)));
    table.acknowledge(&node(), &acknowledgement(3)).unwrap();
    assert_eq!(acknowledged_at(&table), Some(at(300)));
}

#[test]
fn lease_covers_listed_partitions_unless_excluded() {
    let table = table();
    table.record_send(&node(), at(1), heartbeat(1, &[(3, 9), (5, 9)]));
    table.acknowledge(&node(), &acknowledgement(1)).unwrap();
    let acknowledged = table.acknowledged_by(&member()).unwrap();
    let covers = |partition, term| acknowledged.covers(GroupId::single(PartitionId(partition)), Term(term));
    assert!(covers(3, 9));
    assert!(!covers(3, 10), "different term");
    assert!(!covers(4, 9), "not listed in the heartbeat");
    assert!(!covers(5, 9), "excluded by the acknowledgement");
    let mut other_disk = member();
    other_disk.incarnation.0 += 1;
    assert!(table.acknowledged_by(&other_disk).is_none());
    let mut emptied = introduction("n2");
    emptied.incarnation = other_disk.incarnation;
    table.set_outbound(&emptied, stub_connection());
    assert!(
        table.acknowledged_by(&other_disk).is_none(),
        "the acknowledgement came from the previous incarnation"
    );
}

#[test]
fn acknowledgement_of_an_unsent_heartbeat_is_rejected() {
    let table = table();
    table.record_send(&node(), at(1), heartbeat(1, &[]));
    assert!(table.acknowledge(&node(), &acknowledgement(2)).is_err());
    assert!(table.acknowledge(&node(), &acknowledgement(0)).is_err());
    assert_eq!(acknowledged_at(&table), None);
    table.acknowledge(&node(), &acknowledgement(1)).unwrap();
    // Numbering restarts at 1 on a new connection. Earlier acknowledgements remain valid.
    table.set_outbound(&introduction("n2"), stub_connection());
    assert!(table.acknowledge(&node(), &acknowledgement(1)).is_err());
    assert_eq!(acknowledged_at(&table), Some(at(1)));
}

#[test]
fn unacknowledged_heartbeats_are_bounded() {
    let table = table();
    let count = limits::HEARTBEATS_UNACKNOWLEDGED_MAX as u64 + 1;
    for number in 1..=count {
        table.record_send(&node(), at(number), heartbeat(number, &[]));
    }
    table.acknowledge(&node(), &acknowledgement(1)).unwrap();
    assert_eq!(acknowledged_at(&table), None, "the oldest heartbeat was evicted");
    table.acknowledge(&node(), &acknowledgement(2)).unwrap();
    assert_eq!(acknowledged_at(&table), Some(at(2)));
}

#[test]
fn suspicion_rises_without_heartbeats_and_resets_on_receipt() {
    let table = table();
    let phi = |now: u64| table.view(&node(), at(now)).unwrap().phi;
    assert_eq!(phi(100_000), None, "no heartbeat received yet");
    for number in 1..=50 {
        table.on_heartbeat(&node(), at(number * 100), heartbeat(number, &[(1, 1)]));
    }
    assert!(phi(5000).unwrap() < 0.5 && phi(6000).unwrap() > 8.0);
    table.discount_pause(1000, at(6000));
    assert!(
        phi(6000).unwrap() < 0.5,
        "a local pause must not count against the peer"
    );
    table.on_heartbeat(&node(), at(7000), heartbeat(51, &[]));
    let view = table.view(&node(), at(7000)).unwrap();
    assert!(view.phi.unwrap() < 0.5);
    assert_eq!(
        (view.last_seen_at, view.last_heartbeat),
        (Some(at(7000)), Some(heartbeat(51, &[])))
    );
    assert_eq!(view.clock_offset_ms, Some(1000 - 3600));
}

#[test]
fn view_reports_the_down_reason_and_omits_unknown_nodes() {
    let table = table();
    table.clear_outbound(&node(), "unreachable");
    let view = table.view(&node(), at(0)).unwrap();
    assert_eq!(
        (view.down_reason.as_deref(), view.incarnation),
        (Some("unreachable"), Some(Incarnation(7)))
    );
    assert_eq!(table.view(&"n9".parse().unwrap(), at(0)), None);
    assert_eq!(table.views(at(0)), [view]);
}

#[test]
fn newer_connection_replaces_the_previous_one() {
    let table = NodeTable::new([node()]);
    let [first, second] = [(); 2].map(|()| stub_connection());
    let reason = |connection: &StubConnection| connection.closed.lock().clone();
    let is_accepted = || table.view(&node(), at(0)).unwrap().has_inbound;
    let first_number = table.set_inbound(&introduction("n2"), Arc::<StubConnection>::clone(&first));
    let number = table.set_inbound(&introduction("n2"), Arc::<StubConnection>::clone(&second));
    assert_eq!(reason(&first).unwrap(), "replaced by a newer connection");
    table.clear_inbound(&node(), first_number);
    assert!(is_accepted(), "the newer connection is still open");
    table.clear_inbound(&node(), number);
    assert!(!is_accepted() && reason(&second).is_none());
}

#[test]
fn handshake_notifies_subscribers() {
    let table = table();
    let mut handshakes = table.subscribe_handshakes();
    assert!(handshakes.changed().now_or_never().is_none());
    table.set_outbound(&introduction("n2"), stub_connection());
    assert!(handshakes.changed().now_or_never().is_some());
}

#[test]
fn expired_heartbeat_outlasts_a_new_handshake() {
    let table = table();
    table.on_heartbeat(&node(), at(0), heartbeat(1, &[]));
    let longest_gap = HEARTBEAT_INTERVAL_MS + HEARTBEAT_PAUSE_MS_MAX;
    assert!(!table.has_expired_heartbeat(&node(), at(longest_gap)));
    table.set_outbound(&introduction("n2"), stub_connection());
    assert!(table.has_expired_heartbeat(&node(), at(2 * longest_gap)));
}
