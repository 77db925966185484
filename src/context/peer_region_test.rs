//! Tests how the state of a peer region is aggregated from the links to its nodes.

use async_trait::async_trait;

use super::*;
use crate::context::link::Link;
use crate::context::partition_table::PartitionTable;
use crate::context::views::{LinkState, PeerView};
use crate::model::hlc::WallTime;
use crate::model::ids::Incarnation;
use crate::model::raft::Term;
use crate::model::samples_test::dot;
use crate::ports::link::{CloseCode, LinkError, PeerIdentity, Stream};

const P: PartitionId = PartitionId(0);
const SILENCE_MS: u64 = 1000;

/// A connection that carries no streams and records calls to `close`.
struct Quiet {
    peer: PeerIdentity,
    round_trip_ms: u64,
    closed_with: Mutex<Vec<(CloseCode, String)>>,
}

#[async_trait]
impl Connection for Quiet {
    fn peer(&self) -> &PeerIdentity {
        &self.peer
    }

    async fn open_stream(&self) -> Result<Stream, LinkError> {
        Err(LinkError::TimedOut)
    }

    async fn accept_stream(&self) -> Result<Stream, LinkError> {
        Err(LinkError::TimedOut)
    }

    fn round_trip(&self) -> std::time::Duration {
        std::time::Duration::from_millis(self.round_trip_ms)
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
fn connection(link: &Link, round_trip_ms: u64) -> Arc<Quiet> {
    let peer = link.peer();
    Arc::new(Quiet {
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
    std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(number)
}

fn make_up(link: &Link, round_trip_ms: u64) {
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

fn of_two() -> Arc<PeerRegion> {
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
    region.view("us".parse().unwrap(), &table(), now, SILENCE_MS)
}

fn look(region: &PeerRegion, now: Tick) -> PeerInput {
    region.look(&table(), now, SILENCE_MS, 3000)
}

fn hear(region: &PeerRegion, node: usize, now: Tick, told: &VersionVector) {
    let link = &region.links()[node];
    region.heard(link, now, SILENCE_MS, &table(), [(P, told)].into_iter());
}

#[test]
fn a_region_is_heard_while_one_of_its_nodes_is() {
    let (region, nothing) = (of_two(), VersionVector::new());
    assert!(!region.is_heard(at(0), SILENCE_MS));
    assert_eq!(look(&region, at(0)).phi, None);
    for second in 0..20 {
        hear(&region, 0, at(second * 200), &nothing);
    }
    let last = 19 * 200;
    assert!(
        region.is_heard(at(last), SILENCE_MS),
        "one reachable node is enough"
    );
    assert!(look(&region, at(last)).phi.unwrap() < 1.0);
    for second in 20..40 {
        hear(&region, 1, at(second * 200), &nothing);
    }
    let last = 39 * 200;
    assert!(!region.links()[0].is_heard(at(last), SILENCE_MS));
    assert!(region.is_heard(at(last), SILENCE_MS));
    assert!(
        look(&region, at(last)).phi.unwrap() < 1.0,
        "the unreachable node is ignored"
    );
    assert!(!region.is_heard(at(last + SILENCE_MS + 1), SILENCE_MS));
    assert!(look(&region, at(last + 10_000)).phi.unwrap() > 8.0);
}

#[test]
fn this_region_is_behind_by_what_any_node_has_told() {
    let region = of_two();
    hear(&region, 0, at(100), &vector(&[dot("eu", 7)]));
    // A lagging node reports an older version vector, which must not reduce the backlog.
    hear(&region, 1, at(200), &vector(&[dot("eu", 3)]));
    let input = look(&region, at(200));
    assert_eq!((input.behind_changes, input.has_caught_up), (7, false));
    assert_eq!(input.lag_ms, 200);
}

#[test]
fn a_region_that_one_node_tells_of_is_caught_up_with_though_another_is_silent() {
    let (region, nothing) = (of_two(), VersionVector::new());
    hear(&region, 0, at(100), &nothing);
    hear(&region, 1, at(100), &nothing);
    hear(&region, 1, at(9000), &nothing);
    let input = look(&region, at(9000));
    assert_eq!((input.lag_ms, input.has_caught_up), (0, true));
}

#[test]
fn watermarks_are_what_any_node_has_applied() {
    let region = of_two();
    assert!(region.watermark(P).is_empty());
    region.links()[0].set_watermark(P, &vector(&[dot("us", 5), dot("ap", 1)]));
    region.links()[1].set_watermark(P, &vector(&[dot("us", 3), dot("ap", 2)]));
    assert_eq!(region.watermark(P), vector(&[dot("us", 5), dot("ap", 2)]));
    // When a node resets its watermark, the other node's watermark still counts.
    region.links()[0].set_watermark(P, &VersionVector::new());
    assert_eq!(region.watermark(P), vector(&[dot("us", 3), dot("ap", 2)]));
    let partitions = table();
    partitions.update(P, |view| view.vector = vector(&[dot("us", 9), dot("ap", 9)]));
    let shown = region.view("us".parse().unwrap(), &partitions, at(0), SILENCE_MS);
    assert_eq!(shown.backlog_changes, 6, "only local changes count");
}

#[test]
fn what_a_region_has_made_its_leader_says_of_its_present_name_while_it_is_heard() {
    let region = of_two();
    let own = dot("eu", 7);
    let made = |now| region.made_by(&own.replica, P, at(now), SILENCE_MS);
    hear(&region, 1, at(0), &VersionVector::new());
    assert_eq!(made(0), None, "the partition has no leader");
    let [other, leader] = region.links() else {
        panic!("expected two links")
    };
    leader.set_leads(Arc::new(Leads::These([(P, Term(3))].into())));
    assert_eq!(made(0), None, "the replica ID is unconfirmed");
    leader.set_name(Some(Incarnation::FIRST));
    assert_eq!(made(0), Some(0));
    // A follower can be ahead of a leader with a slow disk.
    other.set_watermark(P, &vector(&[own]));
    assert_eq!(made(SILENCE_MS), Some(7));
    assert_eq!(made(SILENCE_MS + 1), None, "the leader is unreachable");
    leader.set_name(Some(Incarnation(2)));
    assert_eq!(
        made(0),
        None,
        "changes from an earlier incarnation may have been lost"
    );
}

#[test]
fn majorities_are_of_regions_and_not_of_nodes() {
    let peers = [of_two(), region("ap", &["ap-1", "ap-2", "ap-3"])];
    assert_eq!(majority(&peers), 2);
    assert_eq!(majority(&peers[..1]), 2);
    assert_eq!(majority(&[]), 1);
    assert_eq!(nodes(&peers).count(), 5);
    let own = dot("us", 4);
    assert_eq!(count_with(&peers, P, &own), 0);
    for link in peers[0].links() {
        link.set_watermark(P, &vector(&[own]));
    }
    assert_eq!(
        count_with(&peers, P, &own),
        1,
        "two nodes in the same region count once"
    );
    peers[1].links()[2].set_watermark(P, &vector(&[dot("us", 3)]));
    assert_eq!(count_with(&peers, P, &own), 1);
    peers[1].links()[2].set_watermark(P, &vector(&[own]));
    assert_eq!(count_with(&peers, P, &own), 2);
}

#[test]
fn a_pause_is_of_all_links_and_closes_them_in_both_directions() {
    let region = of_two();
    let dialled: Vec<Arc<Quiet>> = region
        .links()
        .iter()
        .map(|link| {
            let connection = connection(link, 1);
            link.add_inbound(Arc::<Quiet>::clone(&connection)).unwrap();
            link.set_outbound(Some(Arc::<Quiet>::clone(&connection)));
            connection
        })
        .collect();
    region.set_paused(true, "us".parse().unwrap());
    for (link, connection) in region.links().iter().zip(&dialled) {
        assert!(link.is_paused());
        assert_eq!(link.add_inbound(Arc::<Quiet>::clone(connection)), None);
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
fn one_link_that_is_up_makes_the_region_up_and_one_that_is_worse_is_shown() {
    let region = of_two();
    let shown = |now| view(&region, at(now)).link;
    assert_eq!(shown(0), LinkState::Down);
    let second = &region.links()[1];
    second.set_outbound(Some(connection(second, 1)));
    assert_eq!(shown(0), LinkState::Down, "connected in one direction only");
    make_up(second, 1);
    assert_eq!(shown(0), LinkState::Up);
    region.links()[0].set_needs_resync(true);
    assert_eq!(shown(0), LinkState::Resync);
    region.links()[0].quarantine(at(100), "ahead".to_owned());
    assert_eq!(
        (shown(99), shown(100)),
        (LinkState::Quarantined, LinkState::Resync)
    );
    region.links()[0].set_needs_resync(false);
    region.links()[0].note_error("paused there".to_owned(), true);
    assert!(region.is_paused_at_either_end() && look(&region, at(100)).is_paused);
    assert_eq!(shown(100), LinkState::Paused);
    region.links()[0].note_error("gone".to_owned(), false);
    assert_eq!(shown(100), LinkState::Up);
}

#[test]
fn a_quarantine_of_one_link_is_the_regions_and_the_last_cause_counts() {
    let region = of_two();
    region.links()[0].quarantine(at(3000), "ahead".to_owned());
    region.links()[1].quarantine(at(4000), "ahead".to_owned());
    assert_eq!(look(&region, at(1500)).quarantined_for_ms, Some(500));
    assert!(region.is_quarantined(at(3500)));
    assert_eq!(look(&region, at(4000)).quarantined_for_ms, None);
}

#[test]
fn a_region_needs_a_resync_also_when_what_it_lacks_was_shipped() {
    let region = of_two();
    assert!(!region.needs_resync());
    region.set_log_lacks(true);
    // The shippers report no gap once they have sent the entries, but delivery can still fail.
    region.links()[0].set_needs_resync(false);
    assert!(region.needs_resync() && look(&region, at(0)).needs_resync);
    region.set_log_lacks(false);
    assert!(!region.needs_resync());
    region.links()[1].set_needs_resync(true);
    assert!(region.needs_resync());
}

#[test]
fn the_nearest_node_and_the_first_certificate_to_expire_are_shown() {
    let region = of_two();
    assert_eq!(view(&region, at(0)).rtt_ms, None);
    make_up(&region.links()[0], 40);
    make_up(&region.links()[1], 30);
    let shown = view(&region, at(0));
    assert_eq!(shown.rtt_ms, Some(30.0));
    assert_eq!(shown.certificate_expires, Some(expiry(30)));
}

#[test]
fn requests_go_to_a_node_that_is_heard_on_a_link_that_is_up() {
    let region = of_two();
    let answers = |now| {
        let connections = region.connections(at(now), SILENCE_MS);
        connections
            .first()
            .map(|connection| connection.peer().node.to_string())
    };
    assert_eq!(answers(0), None);
    let [first, second] = region.links() else {
        panic!("expected two links")
    };
    second.set_outbound(Some(connection(second, 1)));
    assert_eq!(
        answers(0).as_deref(),
        Some("eu-2"),
        "falls back to an outbound-only link"
    );
    make_up(first, 1);
    assert_eq!(answers(0).as_deref(), Some("eu-1"), "up in both directions");
    make_up(second, 1);
    assert_eq!(answers(0).as_deref(), Some("eu-1"), "ties go to the first node");
    hear(&region, 1, at(100), &VersionVector::new());
    assert_eq!(answers(100).as_deref(), Some("eu-2"), "eu-1 is unreachable");
    second.set_outbound(None);
    assert_eq!(answers(100).as_deref(), Some("eu-1"));
}

#[test]
fn requests_go_to_a_node_that_leads_something_since_one_that_does_not_may_have_been_removed() {
    let region = of_two();
    let leads = Leads::These([(P, Term(3))].into());
    for (node, link) in region.links().iter().enumerate() {
        make_up(link, 1);
        hear(&region, node, at(0), &VersionVector::new());
    }
    let answers = || region.connections(at(0), SILENCE_MS)[0].peer().node.to_string();
    assert_eq!(answers(), "eu-1");
    region.links()[1].set_leads(Arc::new(leads));
    assert_eq!(answers(), "eu-2");
}

#[test]
fn errors_have_the_names_of_their_nodes_unless_all_say_the_same() {
    let region = of_two();
    let shown = || view(&region, at(0)).last_error;
    assert_eq!(shown(), None);
    region.links()[1].note_error("gone".to_owned(), false);
    assert_eq!(shown().as_deref(), Some("eu-2: gone"));
    region.links()[0].note_error("rejected".to_owned(), false);
    assert_eq!(shown().as_deref(), Some("eu-1: rejected; eu-2: gone"));
    region.note_error("unknown peer");
    assert_eq!(shown().as_deref(), Some("unknown peer"));
}

#[test]
fn a_region_has_one_voice_about_the_time() {
    let region = region("eu", &["eu-1", "eu-2", "eu-3"]);
    let offset = |now| region.clock_offset_ms(at(now), SILENCE_MS);
    assert_eq!(offset(0), None);
    for (link, offset_ms) in region.links().iter().zip([900, 20, 10]) {
        link.heard_time(WallTime::from_millis(5000 + offset_ms), at(5000));
    }
    assert_eq!(
        offset(0),
        Some(20),
        "uses the last known offsets if no node is reachable"
    );
    hear(&region, 0, at(5000), &VersionVector::new());
    assert_eq!(offset(5000), Some(900), "unreachable nodes may never return");
}

#[test]
fn a_pause_of_this_process_is_no_silence_of_any_node() {
    let region = of_two();
    hear(&region, 0, at(0), &VersionVector::new());
    hear(&region, 1, at(0), &VersionVector::new());
    region.forgive(10_000, at(10_000));
    for link in region.links() {
        assert!(link.view(at(10_000)).phi.unwrap() < 1.0);
    }
}
