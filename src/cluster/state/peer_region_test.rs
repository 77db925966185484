//! Tests how the state of a peer region is aggregated from the links to its nodes.

use std::time::Duration;

use async_trait::async_trait;
use atoll_core::model::consensus::Term;
use atoll_core::model::ids::Incarnation;
use atoll_core::model::samples::dot;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::{CloseCode, ClusterClock, LinkError, PeerIdentity, Stream, SystemClock};

use super::*;
use crate::state::link::Link;
use crate::state::partition_table::PartitionTable;
use crate::state::peer_regions::PeerRegions;
use crate::state::peer_view::{LinkState, PeerView};

const P: PartitionId = PartitionId(0);
const UNREACHABLE_AFTER_MS: u64 = 1000;

/// A connection that carries no streams and records calls to `close`.
struct StubConnection {
    peer: PeerIdentity,
    round_trip_ms: u64,
    closed_with: Mutex<Vec<(CloseCode, String)>>,
}

#[async_trait]
impl Connection for StubConnection {
    fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        Err(LinkError::TimedOut)
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        Err(LinkError::TimedOut)
    }

    fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms)
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.closed_with.lock().push((code, reason.to_owned()));
    }

    async fn closed(&self) -> LinkError {
        LinkError::TimedOut
    }
}

/// Creates a stub connection. The certificate expiry is derived from `round_trip_ms`, so it also
/// differs between connections.
fn connection(link: &Link, round_trip_ms: u64) -> Arc<StubConnection> {
    let peer = link.peer();
    Arc::new(StubConnection {
        peer: PeerIdentity {
            cluster: "test".parse().unwrap(),
            region: peer.region,
            node: peer.node,
            certificate_expires: expiry(round_trip_ms),
        },
        round_trip_ms,
        closed_with: Mutex::default(),
    })
}

fn expiry(number: u64) -> std::time::SystemTime {
    std::time::SystemTime::UNIX_EPOCH + Duration::from_secs(number)
}

fn connect(link: &Link, round_trip_ms: u64) {
    link.set_outbound(Some(connection(link, round_trip_ms)));
    link.add_inbound(connection(link, round_trip_ms)).unwrap();
}

fn region(name: &str, nodes: &[&str]) -> Arc<PeerRegion> {
    let region: RegionId = name.parse().unwrap();
    let target = |node: &&str| DialTarget {
        region,
        node: node.parse().unwrap(),
        address: format!("{node}:1"),
    };
    let settings = LinkSettings {
        partitions: PartitionCount::new(1).unwrap(),
        heartbeat_ms: 200,
        is_paused: false,
    };
    let nodes = nodes.iter().map(target).collect();
    Arc::new(PeerRegion::new(region, nodes, settings, at(0)))
}

fn two_node_region() -> Arc<PeerRegion> {
    region("eu", &["eu-1", "eu-2"])
}

fn table() -> PartitionTable {
    PartitionTable::new(PartitionCount::new(1).unwrap())
}

fn at(ms: u64) -> Tick {
    Tick::from_millis(ms)
}

fn vector(dots: &[Dot]) -> VersionVector {
    dots.iter().copied().collect()
}

fn view(region: &PeerRegion, now: Tick) -> PeerView {
    region.view("us".parse().unwrap(), &table(), now, UNREACHABLE_AFTER_MS)
}

fn health_input(region: &PeerRegion, now: Tick) -> PeerInput {
    region.health_input(&table(), now, UNREACHABLE_AFTER_MS, 3000)
}

fn receive_vector(region: &PeerRegion, node: usize, now: Tick, reported: &VersionVector) {
    let link = &region.links()[node];
    region.on_vectors(
        link,
        now,
        UNREACHABLE_AFTER_MS,
        &table(),
        [(P, reported)].into_iter(),
    );
}

#[test]
fn region_is_reachable_if_any_node_is() {
    let region = two_node_region();
    let empty = VersionVector::new();
    assert!(!region.is_reachable(at(0), UNREACHABLE_AFTER_MS));
    assert_eq!(health_input(&region, at(0)).phi, None);
    for second in 0..20 {
        receive_vector(&region, 0, at(second * 200), &empty);
    }
    let last = 19 * 200;
    assert!(
        region.is_reachable(at(last), UNREACHABLE_AFTER_MS),
        "one reachable node is enough"
    );
    assert!(health_input(&region, at(last)).phi.unwrap() < 1.0);
    for second in 20..40 {
        receive_vector(&region, 1, at(second * 200), &empty);
    }
    let last = 39 * 200;
    assert!(!region.links()[0].is_reachable(at(last), UNREACHABLE_AFTER_MS));
    assert!(region.is_reachable(at(last), UNREACHABLE_AFTER_MS));
    assert!(
        health_input(&region, at(last)).phi.unwrap() < 1.0,
        "the unreachable node is ignored"
    );
    assert!(!region.is_reachable(at(last + UNREACHABLE_AFTER_MS + 1), UNREACHABLE_AFTER_MS));
    assert!(health_input(&region, at(last + 10_000)).phi.unwrap() > 8.0);
}

#[test]
fn backlog_uses_highest_reported_vector() {
    let region = two_node_region();
    receive_vector(&region, 0, at(100), &vector(&[dot("eu", 7)]));
    // A lagging node reports an older version vector, which must not reduce the backlog.
    receive_vector(&region, 1, at(200), &vector(&[dot("eu", 3)]));
    let input = health_input(&region, at(200));
    assert_eq!((input.behind_changes, input.has_caught_up), (7, false));
    assert_eq!(input.lag_ms, 200);
}

#[test]
fn unreachable_node_does_not_add_lag() {
    let region = two_node_region();
    let empty = VersionVector::new();
    receive_vector(&region, 0, at(100), &empty);
    receive_vector(&region, 1, at(100), &empty);
    receive_vector(&region, 1, at(9000), &empty);
    let input = health_input(&region, at(9000));
    assert_eq!((input.lag_ms, input.has_caught_up), (0, true));
}

#[test]
fn watermark_is_maximum_over_nodes() {
    let region = two_node_region();
    assert!(region.watermark(P).is_empty());
    region.links()[0].set_watermark(P, &vector(&[dot("us", 5), dot("ap", 1)]));
    region.links()[1].set_watermark(P, &vector(&[dot("us", 3), dot("ap", 2)]));
    assert_eq!(region.watermark(P), vector(&[dot("us", 5), dot("ap", 2)]));
    // When a node resets its watermark, the other node's watermark still counts.
    region.links()[0].set_watermark(P, &VersionVector::new());
    assert_eq!(region.watermark(P), vector(&[dot("us", 3), dot("ap", 2)]));
    let partitions = table();
    partitions.update(P, |view| view.vector = vector(&[dot("us", 9), dot("ap", 9)]));
    let status = region.view("us".parse().unwrap(), &partitions, at(0), UNREACHABLE_AFTER_MS);
    assert_eq!(status.backlog_changes, 6, "only local changes count");
}

#[test]
fn origin_seq_requires_reachable_leader_and_current_replica_id() {
    let region = two_node_region();
    let change = dot("eu", 7);
    let origin_seq = |now| region.origin_seq(&change.replica, P, at(now), UNREACHABLE_AFTER_MS);
    receive_vector(&region, 1, at(0), &VersionVector::new());
    assert_eq!(origin_seq(0), None, "the partition has no leader");
    let [other, leader] = region.links() else {
        panic!("expected two links")
    };
    leader.set_leads(Arc::new(LeadershipClaim::Partitions([(P, Term(3))].into())));
    assert_eq!(origin_seq(0), None, "the replica ID is unconfirmed");
    leader.set_incarnation(Some(Incarnation::FIRST));
    assert_eq!(origin_seq(0), Some(0));
    // A follower can be ahead of a leader with a slow disk.
    other.set_watermark(P, &vector(&[change]));
    assert_eq!(origin_seq(UNREACHABLE_AFTER_MS), Some(7));
    assert_eq!(
        origin_seq(UNREACHABLE_AFTER_MS + 1),
        None,
        "the leader is unreachable"
    );
    leader.set_incarnation(Some(Incarnation(2)));
    assert_eq!(
        origin_seq(0),
        None,
        "changes from an earlier incarnation may have been lost"
    );
}

#[test]
fn majority_counts_regions_not_nodes() {
    let peers = [two_node_region(), region("ap", &["ap-1", "ap-2", "ap-3"])];
    let clock = Arc::new(ClusterClock::new(
        Arc::new(SystemClock::default()),
        Duration::ZERO,
    ));
    let first = |count: usize| {
        PeerRegions::all_active(
            "us".parse().unwrap(),
            peers[..count].to_vec(),
            Duration::ZERO,
            Arc::clone(&clock),
        )
    };
    assert_eq!(first(2).majority(), 2);
    assert_eq!(first(1).majority(), 2);
    assert_eq!(first(0).majority(), 1);
    assert_eq!(first(2).links().count(), 5);
    let change = dot("us", 4);
    assert_eq!(count_regions_with(&peers, P, &change), 0);
    for link in peers[0].links() {
        link.set_watermark(P, &vector(&[change]));
    }
    assert_eq!(
        count_regions_with(&peers, P, &change),
        1,
        "two nodes in the same region count once"
    );
    peers[1].links()[2].set_watermark(P, &vector(&[dot("us", 3)]));
    assert_eq!(count_regions_with(&peers, P, &change), 1);
    peers[1].links()[2].set_watermark(P, &vector(&[change]));
    assert_eq!(count_regions_with(&peers, P, &change), 2);
}

#[test]
fn pause_closes_all_links_in_both_directions() {
    let region = two_node_region();
    let connections: Vec<Arc<StubConnection>> = region
        .links()
        .iter()
        .map(|link| {
            let connection = connection(link, 1);
            link.add_inbound(Arc::<StubConnection>::clone(&connection))
                .unwrap();
            link.set_outbound(Some(Arc::<StubConnection>::clone(&connection)));
            connection
        })
        .collect();
    region.set_paused(true, "us".parse().unwrap());
    for (link, connection) in region.links().iter().zip(&connections) {
        assert!(link.is_paused());
        assert_eq!(link.add_inbound(Arc::<StubConnection>::clone(connection)), None);
        let closed_with = connection.closed_with.lock().clone();
        let paused = (CloseCode::Paused, "the link is paused by us".to_owned());
        assert_eq!(closed_with, [paused.clone(), paused]);
    }
    assert_eq!(view(&region, at(0)).link, LinkState::Paused);
    region.set_paused(false, "us".parse().unwrap());
    assert!(!region.is_paused() && !region.links()[1].is_paused());
    assert_eq!(view(&region, at(0)).link, LinkState::Down);
}

#[test]
fn link_states_are_aggregated_by_precedence() {
    let region = two_node_region();
    let status = |now| view(&region, at(now)).link;
    assert_eq!(status(0), LinkState::Down);
    let second = &region.links()[1];
    second.set_outbound(Some(connection(second, 1)));
    assert_eq!(status(0), LinkState::Down, "connected in one direction only");
    connect(second, 1);
    assert_eq!(status(0), LinkState::Up);
    region.links()[0].set_needs_resync(true);
    assert_eq!(status(0), LinkState::Resync);
    region.links()[0].quarantine(at(100), "ahead".to_owned());
    assert_eq!(
        (status(99), status(100)),
        (LinkState::Quarantined, LinkState::Resync)
    );
    region.links()[0].set_needs_resync(false);
    region.links()[0].record_peer_pause("paused there".to_owned());
    assert!(region.is_paused_at_either_end() && health_input(&region, at(100)).is_paused);
    assert_eq!(status(100), LinkState::Paused);
    region.links()[0].record_error("gone".to_owned());
    assert_eq!(status(100), LinkState::Up);
}

#[test]
fn latest_link_quarantine_applies_to_region() {
    let region = two_node_region();
    region.links()[0].quarantine(at(3000), "ahead".to_owned());
    region.links()[1].quarantine(at(4000), "ahead".to_owned());
    assert_eq!(health_input(&region, at(1500)).quarantined_for_ms, Some(500));
    assert!(region.is_quarantined(at(3500)));
    assert_eq!(health_input(&region, at(4000)).quarantined_for_ms, None);
}

#[test]
fn log_gap_requires_resync_even_if_entries_were_shipped() {
    let region = two_node_region();
    assert!(!region.needs_resync());
    region.set_log_gap(true);
    // The shippers report no gap once they have sent the entries, but delivery can still fail.
    region.links()[0].set_needs_resync(false);
    assert!(region.needs_resync() && health_input(&region, at(0)).needs_resync);
    region.set_log_gap(false);
    assert!(!region.needs_resync());
    region.links()[1].set_needs_resync(true);
    assert!(region.needs_resync());
}

#[test]
fn view_shows_lowest_rtt_and_earliest_certificate_expiry() {
    let region = two_node_region();
    assert_eq!(view(&region, at(0)).rtt_ms, None);
    connect(&region.links()[0], 40);
    connect(&region.links()[1], 30);
    let status = view(&region, at(0));
    assert_eq!(status.rtt_ms, Some(30.0));
    assert_eq!(status.certificate_expires, Some(expiry(30)));
}

#[test]
fn requests_prefer_connected_reachable_nodes() {
    let region = two_node_region();
    let target = |now| {
        let connections = region.connections(at(now), UNREACHABLE_AFTER_MS);
        connections
            .first()
            .map(|connection| connection.peer().node.to_string())
    };
    assert_eq!(target(0), None);
    let [first, second] = region.links() else {
        panic!("expected two links")
    };
    second.set_outbound(Some(connection(second, 1)));
    assert_eq!(
        target(0).as_deref(),
        Some("eu-2"),
        "falls back to an outbound-only link"
    );
    connect(first, 1);
    assert_eq!(target(0).as_deref(), Some("eu-1"), "up in both directions");
    connect(second, 1);
    assert_eq!(target(0).as_deref(), Some("eu-1"), "ties go to the first node");
    receive_vector(&region, 1, at(100), &VersionVector::new());
    assert_eq!(target(100).as_deref(), Some("eu-2"), "eu-1 is unreachable");
    second.set_outbound(None);
    assert_eq!(target(100).as_deref(), Some("eu-1"));
}

#[test]
fn requests_prefer_leaders_over_possibly_removed_nodes() {
    let region = two_node_region();
    let leads = LeadershipClaim::Partitions([(P, Term(3))].into());
    for (node, link) in region.links().iter().enumerate() {
        connect(link, 1);
        receive_vector(&region, node, at(0), &VersionVector::new());
    }
    let target = || {
        region.connections(at(0), UNREACHABLE_AFTER_MS)[0]
            .peer()
            .node
            .to_string()
    };
    assert_eq!(target(), "eu-1");
    region.links()[1].set_leads(Arc::new(leads));
    assert_eq!(target(), "eu-2");
}

#[test]
fn errors_are_prefixed_by_node_unless_identical() {
    let region = two_node_region();
    let status = || view(&region, at(0)).last_error;
    assert_eq!(status(), None);
    region.links()[1].record_error("gone".to_owned());
    assert_eq!(status().as_deref(), Some("eu-2: gone"));
    region.links()[0].record_error("rejected".to_owned());
    assert_eq!(status().as_deref(), Some("eu-1: rejected; eu-2: gone"));
    region.record_error("unknown peer");
    assert_eq!(status().as_deref(), Some("unknown peer"));
}

#[test]
fn clock_offset_is_median_and_prefers_reachable_nodes() {
    let region = region("eu", &["eu-1", "eu-2", "eu-3"]);
    let offset = |now| region.clock_offset_ms(at(now), UNREACHABLE_AFTER_MS);
    assert_eq!(offset(0), None);
    for (link, offset_ms) in region.links().iter().zip([900, 20, 10]) {
        link.record_clock_sample(WallTime::from_millis(5000 + offset_ms), at(5000));
    }
    assert_eq!(
        offset(0),
        Some(20),
        "uses the last known offsets if no node is reachable"
    );
    receive_vector(&region, 0, at(5000), &VersionVector::new());
    assert_eq!(offset(5000), Some(900), "unreachable nodes may never return");
}

#[test]
fn local_process_pause_does_not_raise_suspicion() {
    let region = two_node_region();
    receive_vector(&region, 0, at(0), &VersionVector::new());
    receive_vector(&region, 1, at(0), &VersionVector::new());
    region.discount_pause(10_000, at(10_000));
    for link in region.links() {
        assert!(link.view(at(10_000)).phi.unwrap() < 1.0);
    }
}
