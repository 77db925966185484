//! Tests for heartbeat handling when the sender or the receiver leads only some of its region's
//! partitions.

use super::*;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::RegionId;
use crate::replication::kit_test::{P, Q, TestNode, dot, leads, told, vector};

fn eu() -> RegionId {
    "eu".parse().unwrap()
}

fn promise(through: u64, leads: Option<Leads>) -> Heartbeat {
    Heartbeat {
        sent_at: WallTime::default(),
        vectors: Vec::new(),
        through: Hlc(through),
        busy: Vec::new(),
        own: Ping { boot_id: 1, tick: 1 },
        // 7 is the boot ID of the node under test.
        heard: Some(Ping {
            boot_id: 7,
            tick: through,
        }),
        leads,
        name: Some(dot("eu", 1).replica.incarnation),
    }
}

/// Delivers a heartbeat that reports the same version vector for both partitions.
fn hear(
    node: &TestNode,
    from: &str,
    of_told: &mut Told,
    has: &[Dot],
    promise: Heartbeat,
) -> Result<(), DecodeError> {
    let heartbeat = Heartbeat {
        vectors: vec![(P, vector(has)), (Q, vector(has))],
        ..promise
    };
    node.links.heard(&node.peer(from), heartbeat, of_told)
}

fn through(node: &TestNode, partition: PartitionId) -> (Hlc, Option<Tick>) {
    node.context.partitions.read(partition, |view| {
        (view.coverage.through(eu()), view.coverage.as_of(eu()))
    })
}

/// Drains a partition's catch-up requests and returns the source region and target vector of each.
async fn fetched(node: &TestNode, partition: PartitionId) -> Vec<(RegionId, VersionVector)> {
    let messages = node.told(partition).await;
    let wanted = messages.into_iter().filter_map(|message| match message {
        PartitionMessage::CatchUp { holder, vector } => Some((holder, vector)),
        _ => None,
    });
    wanted.collect()
}

#[tokio::test]
async fn a_promise_counts_for_what_its_node_leads() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let mut told = Told::default();
    hear(
        &node,
        "eu-1",
        &mut told,
        &[],
        promise(100, Some(leads(&[(P, 3)]))),
    )
    .unwrap();
    assert_eq!(through(&node, P), (Hlc(100), Some(Tick::from_micros(100))));
    assert_eq!(
        through(&node, Q),
        (Hlc::ZERO, None),
        "neither the timestamp nor the tick should advance"
    );
    // The reported leadership stays in effect until a heartbeat replaces it.
    hear(&node, "eu-1", &mut told, &[], promise(150, None)).unwrap();
    assert_eq!(through(&node, P).0, Hlc(150));
    hear(
        &node,
        "eu-1",
        &mut told,
        &[],
        promise(200, Some(leads(&[(Q, 4)]))),
    )
    .unwrap();
    assert_eq!((through(&node, P).0, through(&node, Q).0), (Hlc(150), Hlc(200)));
}

#[tokio::test]
async fn the_only_node_of_a_region_promises_for_all_of_it() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    let mut told = Told::default();
    hear(&node, "eu-1", &mut told, &[], promise(100, Some(Leads::All))).unwrap();
    assert_eq!((through(&node, P).0, through(&node, Q).0), (Hlc(100), Hlc(100)));
}

#[tokio::test]
async fn a_promise_waits_for_what_its_own_node_had_then() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let (mut first, mut second) = (Told::default(), Told::default());
    let led = || Some(leads(&[(P, 3)]));
    hear(&node, "eu-1", &mut first, &[dot("eu", 5)], promise(100, led())).unwrap();
    assert_eq!(through(&node, P).0, Hlc::ZERO);
    // A former leader's closed timestamp is still valid, and its vector is already applied locally.
    hear(&node, "eu-2", &mut second, &[], promise(50, led())).unwrap();
    assert_eq!(through(&node, P).0, Hlc(50));
    node.context.partitions.update(P, |view| {
        view.vector = vector(&[dot("eu", 5)]);
        view.coverage.advance(&vector(&[dot("eu", 5)]));
    });
    assert_eq!(through(&node, P).0, Hlc(100));
}

#[tokio::test]
async fn a_node_must_say_first_what_it_leads_and_only_of_what_there_is() {
    let node = TestNode::start(1, &[("eu", 2)]).await;
    let beyond = Some(leads(&[(PartitionId(2), 1)]));
    assert!(hear(&node, "eu-1", &mut Told::default(), &[], promise(1, beyond)).is_err());
    let mut told = Told::default();
    assert!(hear(&node, "eu-1", &mut told, &[], promise(1, None)).is_err());
    assert!(hear(&node, "eu-1", &mut told, &[], promise(1, Some(Leads::nothing()))).is_ok());
}

#[tokio::test]
async fn all_shippers_to_a_region_hear_that_leadership_has_moved_and_only_then() {
    let mut node = TestNode::start(1, &[("eu", 2), ("ap", 1)]).await;
    let names = ["eu-1", "eu-2", "ap-1"];
    let changed = async |node: &mut TestNode| {
        let mut heard = Vec::new();
        for name in names {
            let shipper = node.shippers.get_mut(&name.parse().unwrap()).unwrap();
            let messages = told(shipper).await;
            let moves = messages.iter();
            heard.push(
                moves
                    .filter(|message| matches!(message, ShipperMessage::LeadersChanged))
                    .count(),
            );
        }
        heard
    };
    let (mut eu, mut ap) = (Told::default(), Told::default());
    hear(&node, "eu-1", &mut eu, &[], promise(1, Some(leads(&[(P, 1)])))).unwrap();
    assert_eq!(changed(&mut node).await, [1, 1, 0]);
    hear(&node, "eu-1", &mut eu, &[], promise(2, None)).unwrap();
    hear(&node, "eu-1", &mut eu, &[], promise(2, Some(leads(&[(P, 1)])))).unwrap();
    assert_eq!(changed(&mut node).await, [0, 0, 0]);
    // The node of a single-node region was already assumed to lead every partition.
    hear(&node, "ap-1", &mut ap, &[], promise(1, Some(Leads::All))).unwrap();
    assert_eq!(changed(&mut node).await, [0, 0, 0]);
}

#[tokio::test]
async fn only_a_leader_catches_up_with_what_is_missing() {
    let node = TestNode::start(3, &[("eu", 1), ("ap", 1)]).await;
    node.lead(P, 1, 0);
    node.follow(Q, 1);
    let mut told = Told::default();
    // Region ap has never been reachable.
    let has = [dot("ap", 4)];
    hear(&node, "eu-1", &mut told, &has, promise(1, Some(Leads::All))).unwrap();
    assert_eq!(
        fetched(&node, P).await,
        [],
        "ap may still connect and ship the commits itself"
    );
    node.clock.set_ms(limits::STUCK_AFTER_MS);
    hear(&node, "eu-1", &mut told, &has, promise(2, None)).unwrap();
    assert_eq!(fetched(&node, P).await, [(eu(), vector(&has))]);
    assert_eq!(fetched(&node, Q).await, []);
}

#[tokio::test]
async fn the_only_node_of_its_region_hears_at_once_that_it_has_lost_something() {
    let node = TestNode::start(1, &[("eu", 1)]).await;
    node.has(P, &[dot("us", 3)]);
    let has = [dot("us", 7)];
    hear(
        &node,
        "eu-1",
        &mut Told::default(),
        &has,
        promise(1, Some(Leads::All)),
    )
    .unwrap();
    assert_eq!(fetched(&node, P).await, [(eu(), vector(&has))]);
}

#[tokio::test]
async fn a_node_among_several_has_lost_something_only_if_it_leads_and_goes_on_leading() {
    let node = TestNode::start(3, &[("eu", 1)]).await;
    node.follow(P, 1);
    let mut told = Told::default();
    // Changes from an earlier incarnation of the local region are fetched back from peers.
    let mut earlier = dot("us", 9);
    earlier.replica.incarnation = crate::model::ids::Incarnation(0);
    let has = [dot("us", 7), earlier];
    let mut hear_until = async |node: &TestNode, from_ms: u64, to_ms: u64| {
        let mut last = Vec::new();
        for ms in (from_ms..to_ms).step_by(200) {
            node.clock.set_ms(ms);
            hear(node, "eu-1", &mut told, &has, promise(1, Some(Leads::All))).unwrap();
            last = fetched(node, P).await;
        }
        last
    };
    assert_eq!(
        hear_until(&node, 0, 10_000).await,
        [],
        "a follower may simply be lagging"
    );
    node.lead(P, Term::first_of(has[0].replica.incarnation).0, 0);
    let limit = limits::OWN_LOSS_AFTER_MS;
    let doubtful = [(eu(), vector(&[earlier]))];
    assert_eq!(hear_until(&node, 10_000, 10_000 + limit).await, doubtful);
    assert_eq!(
        hear_until(&node, 10_000 + limit, 10_200 + limit).await,
        [(eu(), vector(&has))]
    );
}
