//! Tests for heartbeat handling when the sender or the receiver leads only some of its region's
//! partitions.

use atoll_core::model::ids::RegionId;
use atoll_core::model::partitions::DigestSum;
use atoll_core::model::time::{Hlc, WallTime};

use super::*;
use crate::test_kit::{P, Q, TestNode, dot, drain_messages, leads, vector};

fn eu() -> RegionId {
    "eu".parse().unwrap()
}

fn heartbeat_through(through: u64, leads: Option<LeadershipClaim>) -> Heartbeat {
    Heartbeat {
        sent_at: WallTime::default(),
        vectors: Vec::new(),
        through: Hlc(through),
        busy: Vec::new(),
        ping: Ping { boot_id: 1, tick: 1 },
        // 7 is the boot ID of the node under test.
        echo: Some(Ping {
            boot_id: 7,
            tick: through,
        }),
        leads,
        incarnation: Some(dot("eu", 1).replica.incarnation),
    }
}

/// Delivers a heartbeat that reports the same version vector for both partitions.
fn deliver(
    node: &TestNode,
    from: &str,
    state: &mut ReportedState,
    applied: &[Dot],
    template: Heartbeat,
) -> Result<(), DecodeError> {
    let heartbeat = Heartbeat {
        vectors: vec![(P, vector(applied)), (Q, vector(applied))],
        ..template
    };
    node.links
        .heartbeats
        .on_heartbeat(&node.peer(from), heartbeat, state)
}

fn through(node: &TestNode, partition: PartitionId) -> (Hlc, Option<Tick>) {
    node.handles.partitions.read(partition, |view| {
        (view.coverage.through(eu()), view.coverage.as_of(eu()))
    })
}

/// Drains a partition's catch-up requests and returns the source region and target vector of each.
async fn catch_up_requests(node: &TestNode, partition: PartitionId) -> Vec<(RegionId, VersionVector)> {
    let messages = node.drain_messages(partition).await;
    let requests = messages.into_iter().filter_map(|message| match message {
        PartitionMessage::CatchUp { holder, vector } => Some((holder, vector)),
        _ => None,
    });
    requests.collect()
}

#[tokio::test]
async fn closed_timestamp_covers_only_partitions_led_by_sender() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let mut state = ReportedState::default();
    deliver(
        &node,
        "eu-1",
        &mut state,
        &[],
        heartbeat_through(100, Some(leads(&[(P, 3)]))),
    )
    .unwrap();
    assert_eq!(through(&node, P), (Hlc(100), Some(Tick::from_micros(100))));
    assert_eq!(
        through(&node, Q),
        (Hlc::ZERO, None),
        "neither the timestamp nor the tick should advance"
    );
    // The reported leadership stays in effect until a heartbeat replaces it.
    deliver(&node, "eu-1", &mut state, &[], heartbeat_through(150, None)).unwrap();
    assert_eq!(through(&node, P).0, Hlc(150));
    deliver(
        &node,
        "eu-1",
        &mut state,
        &[],
        heartbeat_through(200, Some(leads(&[(Q, 4)]))),
    )
    .unwrap();
    assert_eq!((through(&node, P).0, through(&node, Q).0), (Hlc(150), Hlc(200)));
}

#[tokio::test]
async fn single_node_closed_timestamp_covers_all_partitions() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    let mut state = ReportedState::default();
    deliver(
        &node,
        "eu-1",
        &mut state,
        &[],
        heartbeat_through(100, Some(LeadershipClaim::All)),
    )
    .unwrap();
    assert_eq!((through(&node, P).0, through(&node, Q).0), (Hlc(100), Hlc(100)));
}

#[tokio::test]
async fn closed_timestamp_waits_for_senders_vector() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let mut first = ReportedState::default();
    let mut second = ReportedState::default();
    let led = || Some(leads(&[(P, 3)]));
    deliver(
        &node,
        "eu-1",
        &mut first,
        &[dot("eu", 5)],
        heartbeat_through(100, led()),
    )
    .unwrap();
    assert_eq!(through(&node, P).0, Hlc::ZERO);
    // A former leader's closed timestamp is still valid, and its vector is already applied locally.
    deliver(&node, "eu-2", &mut second, &[], heartbeat_through(50, led())).unwrap();
    assert_eq!(through(&node, P).0, Hlc(50));
    node.handles.partitions.update(P, |view| {
        view.vector = vector(&[dot("eu", 5)]);
        view.coverage.advance(&vector(&[dot("eu", 5)]));
    });
    assert_eq!(through(&node, P).0, Hlc(100));
}

#[tokio::test]
async fn first_heartbeat_must_report_valid_leadership() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let out_of_range = Some(leads(&[(PartitionId(2), 1)]));
    assert!(
        deliver(
            &node,
            "eu-1",
            &mut ReportedState::default(),
            &[],
            heartbeat_through(1, out_of_range)
        )
        .is_err()
    );
    let mut state = ReportedState::default();
    assert!(deliver(&node, "eu-1", &mut state, &[], heartbeat_through(1, None)).is_err());
    assert!(
        deliver(
            &node,
            "eu-1",
            &mut state,
            &[],
            heartbeat_through(1, Some(LeadershipClaim::empty()))
        )
        .is_ok()
    );
}

#[tokio::test]
async fn shippers_are_notified_only_when_peer_leadership_changes() {
    let mut node = TestNode::start(1, &[("eu", 2), ("ap", 1)]).await;
    let names = ["eu-1", "eu-2", "ap-1"];
    let changed = async |node: &mut TestNode| {
        let mut counts = Vec::new();
        for name in names {
            let shipper = node.shippers.get_mut(&name.parse().unwrap()).unwrap();
            let messages = drain_messages(shipper).await;
            let moves = messages.iter();
            counts.push(
                moves
                    .filter(|message| matches!(message, ShipperMessage::LeadersChanged))
                    .count(),
            );
        }
        counts
    };
    let mut eu = ReportedState::default();
    let mut ap = ReportedState::default();
    deliver(
        &node,
        "eu-1",
        &mut eu,
        &[],
        heartbeat_through(1, Some(leads(&[(P, 1)]))),
    )
    .unwrap();
    assert_eq!(changed(&mut node).await, [1, 1, 0]);
    deliver(&node, "eu-1", &mut eu, &[], heartbeat_through(2, None)).unwrap();
    deliver(
        &node,
        "eu-1",
        &mut eu,
        &[],
        heartbeat_through(2, Some(leads(&[(P, 1)]))),
    )
    .unwrap();
    assert_eq!(changed(&mut node).await, [0, 0, 0]);
    // The node of a single-node region was already assumed to lead every partition.
    deliver(
        &node,
        "ap-1",
        &mut ap,
        &[],
        heartbeat_through(1, Some(LeadershipClaim::All)),
    )
    .unwrap();
    assert_eq!(changed(&mut node).await, [0, 0, 0]);
}

#[tokio::test]
async fn only_leader_fetches_missing_commits() {
    let node = TestNode::start(3, &[("eu", 1), ("ap", 1)]).await;
    node.lead(P, 1, 0);
    node.follow(Q, 1);
    let mut state = ReportedState::default();
    // Region ap has never been reachable.
    let applied = [dot("ap", 4)];
    deliver(
        &node,
        "eu-1",
        &mut state,
        &applied,
        heartbeat_through(1, Some(LeadershipClaim::All)),
    )
    .unwrap();
    assert_eq!(
        catch_up_requests(&node, P).await,
        [],
        "ap may still connect and ship the commits itself"
    );
    node.clock.set_ms(limits::STUCK_AFTER_MS);
    deliver(&node, "eu-1", &mut state, &applied, heartbeat_through(2, None)).unwrap();
    assert_eq!(catch_up_requests(&node, P).await, [(eu(), vector(&applied))]);
    assert_eq!(catch_up_requests(&node, Q).await, []);
}

#[tokio::test]
async fn single_node_detects_data_loss_immediately() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    node.set_applied(P, &[dot("us", 3)]);
    let applied = [dot("us", 7)];
    deliver(
        &node,
        "eu-1",
        &mut ReportedState::default(),
        &applied,
        heartbeat_through(1, Some(LeadershipClaim::All)),
    )
    .unwrap();
    assert_eq!(catch_up_requests(&node, P).await, [(eu(), vector(&applied))]);
}

#[tokio::test]
async fn multi_node_region_detects_data_loss_only_on_stable_leader() {
    let node = TestNode::start(3, &[("eu", 1)]).await;
    node.follow(P, 1);
    let mut state = ReportedState::default();
    // Changes from an earlier incarnation of the local region are fetched back from peers.
    let mut earlier = dot("us", 9);
    earlier.replica.incarnation = atoll_core::model::ids::Incarnation(0);
    let applied = [dot("us", 7), earlier];
    let mut deliver_until = async |node: &TestNode, from_ms: u64, to_ms: u64| {
        let mut last = Vec::new();
        for ms in (from_ms..to_ms).step_by(200) {
            node.clock.set_ms(ms);
            deliver(
                node,
                "eu-1",
                &mut state,
                &applied,
                heartbeat_through(1, Some(LeadershipClaim::All)),
            )
            .unwrap();
            last = catch_up_requests(node, P).await;
        }
        last
    };
    assert_eq!(
        deliver_until(&node, 0, 10_000).await,
        [],
        "a follower may simply be lagging"
    );
    node.lead(P, Term::first_of(applied[0].replica.incarnation).0, 0);
    let limit = limits::LOCAL_LOSS_AFTER_MS;
    let earlier_only = [(eu(), vector(&[earlier]))];
    assert_eq!(deliver_until(&node, 10_000, 10_000 + limit).await, earlier_only);
    assert_eq!(
        deliver_until(&node, 10_000 + limit, 10_200 + limit).await,
        [(eu(), vector(&applied))]
    );
}

#[tokio::test]
async fn digests_are_compared_at_equal_vectors_only() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    for partition in [P, Q] {
        node.handles.partitions.update(partition, |view| {
            view.vector = vector(&[dot("eu", 5)]);
            view.digest_root = DigestSum(7);
        });
    }
    let peer = node.peer("eu-1");
    let mut reported = ReportedState::default();
    peer.link.set_leads(Arc::new(leads(&[(P, 1), (Q, 1)])));
    let differing = || node.handles.peers[0].differing_partitions();
    let receive = |reported: &ReportedState, sum| {
        node.links
            .heartbeats
            .compare_digests(&peer, &[(P, sum), (Q, 7)], reported)
    };
    receive(&reported, 8).unwrap();
    assert_eq!(differing(), 0, "the peer has reported no version vectors");
    reported.vectors.insert(P, vector(&[dot("eu", 6)]));
    reported.vectors.insert(Q, vector(&[dot("eu", 5)]));
    receive(&reported, 8).unwrap();
    assert_eq!(differing(), 0, "the local node is missing a change");
    reported.vectors.insert(P, vector(&[dot("eu", 5)]));
    receive(&reported, 8).unwrap();
    assert_eq!(differing(), 1);
    receive(&reported, 7).unwrap();
    assert_eq!(differing(), 0, "the divergence was repaired");
    let out_of_range = [(PartitionId(2), 7)];
    assert!(
        node.links
            .heartbeats
            .compare_digests(&peer, &out_of_range, &reported)
            .is_err()
    );
}
