//! Tests of the name server's routing, protocol conformance and supervision.

use std::time::Duration;

use atoll_client::admin::health::DnsDrainStatus;
use atoll_core::config::ClusterConfig;
use atoll_runtime::supervision::{ActivityState, ActivityStatus};
use atoll_runtime::wait::RetryPolicy;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::{Edns, Message, Query, ResponseCode};
use hickory_server::proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use hickory_server::proto::rr::{Name, RecordType};
use proptest::collection::vec;
use proptest::prelude::{any, proptest};

use super::{DnsError, DnsServer, Zone};

const CONFIG: &str = "cluster = 'c'
region = [
  {id = 'us', node = [{id = 'us-1', http = '192.0.2.1:1', quic = 'a:1'}]},
  {id = 'eu', node = [{id = 'eu-1', http = '192.0.2.2:1', quic = 'a:2'}]},
  {id = 'ap', node = [{id = 'ap-1', http = '192.0.2.3:1', quic = 'a:3'}]},
]
[dns]
zone = 'atoll.test'
acme_alias = 'acme.test'
server = [{name = 'ns.atoll.test', addresses = ['192.0.2.53']}]
region = [
  {id = 'us', location = [39, -77], networks = ['10.0.0.0/8'], weight = 200},
  {id = 'eu', location = [53, -6], networks = ['10.2.0.0/16', '2001:db8::/32']},
  {id = 'ap', location = [19, 73], networks = ['172.16.0.0/12']},
]";
const US: usize = 0;
const EU: usize = 1;
const AP: usize = 2;

fn load(text: &str) -> Result<Zone, DnsError> {
    let zone = Zone::load(&ClusterConfig::parse("regions.toml", text).unwrap())?;
    (0..zone.router.endpoints.len()).for_each(|index| probe(&zone, index, &[true]));
    Ok(zone)
}

fn probe(zone: &Zone, index: usize, results: &[bool]) {
    let endpoint = &zone.router.endpoints[index];
    for passed in results {
        endpoint.record(
            endpoint.address.ip().unwrap(),
            (!passed).then(String::new),
            &zone.router.config,
        );
    }
    zone.router.publish();
}

fn query(name: &str, kind: RecordType, subnet: &str) -> Vec<u8> {
    let mut message = Message::query();
    let mut edns = Edns::new();
    edns.options_mut()
        .insert(EdnsOption::Subnet(subnet.parse().unwrap()));
    message
        .add_query(Query::query(Name::from_ascii(name).unwrap(), kind))
        .set_edns(edns);
    message.to_vec().unwrap()
}

fn send(zone: &Zone, query: &[u8]) -> Option<Message> {
    let (_, bytes) = zone.respond(query, "203.0.113.1:53".parse().unwrap(), Protocol::Udp)?;
    Some(Message::from_vec(&bytes).unwrap())
}

fn scope(response: &Message) -> u8 {
    match response.edns.as_ref().unwrap().option(EdnsCode::Subnet) {
        Some(EdnsOption::Subnet(subnet)) => subnet.scope_prefix(),
        other => panic!("the subnet was not echoed: {other:?}"),
    }
}

/// Resolves the global name, and returns the region and the scope.
fn route(zone: &Zone, subnet: &str) -> (usize, u8) {
    let response = send(zone, &query("atoll.test.", RecordType::A, subnet)).unwrap();
    let address = response.answers[0].data.ip_addr();
    let region = zone
        .router
        .endpoints
        .iter()
        .position(|endpoint| endpoint.address.ip() == address);
    (region.unwrap(), scope(&response))
}

#[test]
fn longest_network_wins_and_the_scope_excludes_nested_networks() {
    let zone = load(CONFIG).unwrap();
    for (subnet, expected) in [
        ("10.2.9.0/24", (EU, 16)),
        ("10.3.0.0/24", (US, 16)),
        ("10.200.0.0/24", (US, 9)),
        ("172.17.0.0/24", (AP, 12)),
        ("2001:db8:1::/56", (EU, 32)),
    ] {
        assert_eq!(route(&zone, subnet), expected, "{subnet}");
    }
    // The resolver's address applies if the subnet is empty or cannot be located.
    let zone = load(&CONFIG.replace("172.16.0.0/12", "203.0.113.0/24")).unwrap();
    assert_eq!(route(&zone, "0.0.0.0/0"), (AP, 0));
    assert_eq!(route(&zone, "192.168.0.0/24").0, AP);
}

#[test]
fn failover_has_hysteresis_and_fails_open() {
    let zone = load(CONFIG).unwrap();
    for (region, results, expected) in [
        (AP, &[false, false, true, false, false][..], AP),
        (AP, &[false], EU),
        (AP, &[true, true, false], EU),
        (EU, &[false; 3], US),
        (US, &[false; 3], AP),
        (EU, &[true; 3], EU),
    ] {
        probe(&zone, region, results);
        assert_eq!(route(&zone, "172.16.0.0/24").0, expected, "{region} {results:?}");
    }
}

#[test]
fn standby_and_drained_regions_are_last_resorts() {
    let zone = load(&CONFIG.replace("weight = 200", "weight = 0")).unwrap();
    assert_eq!(route(&zone, "10.0.0.0/24").0, EU);
    // A partitioned region reports an outdated state.
    for (reporter, version, drained) in [(EU, 1, false), (AP, 2, true)] {
        let mut state = zone.router.endpoints[reporter].state.lock();
        state
            .drains
            .insert("eu".to_owned(), DnsDrainStatus { version, drained });
    }
    zone.router.publish();
    for expected in [AP, US, EU] {
        assert_eq!(route(&zone, "10.2.0.0/24").0, expected);
        probe(&zone, expected, &[false; 3]);
    }
}

#[test]
fn weights_divide_networks_and_a_failure_moves_only_affected_networks() {
    let zone = load(CONFIG).unwrap();
    let routes =
        || Vec::from_iter((0..1000).map(|n| route(&zone, &format!("100.{}.{}.0/24", n / 256, n % 256))));
    let before = routes();
    let share = before.iter().filter(|found| **found == (US, 24)).count();
    assert!((440..560).contains(&share), "{share}");
    probe(&zone, AP, &[false; 3]);
    assert!(
        before
            .into_iter()
            .zip(routes())
            .all(|(old, new)| (old == new) == (old.0 != AP))
    );
}

#[test]
fn ipv6_clients_are_not_sent_to_a_failed_region() {
    let zone = load(&CONFIG.replace("192.0.2.3:1", "[2001:db8::3]:1")).unwrap();
    let records = || {
        send(&zone, &query("atoll.test.", RecordType::AAAA, "10.0.0.0/24"))
            .unwrap()
            .answers
    };
    assert_eq!(records().len(), 1);
    probe(&zone, AP, &[false; 3]);
    assert!(records().is_empty());
}

/// Covers k8gb-io/k8gb#2107.
#[test]
fn healthy_ipv6_address_does_not_remove_the_ipv4_addresses() {
    let zone = load(&CONFIG.replace("192.0.2.3:1", "[2001:db8::3]:1")).unwrap();
    (0..AP).for_each(|endpoint| probe(&zone, endpoint, &[false; 3]));
    let response = send(&zone, &query("atoll.test.", RecordType::A, "10.0.0.0/24")).unwrap();
    assert!(!response.answers.is_empty());
}

/// Returns a MaxMind database in which 0.0.0.0/1 is in Tokyo, stored under the key `field`.
fn database(field: &str) -> Vec<u8> {
    let text = |text: &str| [&[0x40 | text.len() as u8][..], text.as_bytes()].concat();
    let double = |value: f64| [&[0x68][..], &value.to_be_bytes()[..]].concat();
    let map = |entries: &[(&str, Vec<u8>)]| {
        let pairs = entries
            .iter()
            .flat_map(|(key, value)| [text(key), value.clone()].concat());
        Vec::from_iter([0xe0 | entries.len() as u8].into_iter().chain(pairs))
    };
    let tree = vec![0, 0, 17, 0, 0, 1];
    let data = map(&[(
        field,
        map(&[("latitude", double(35.7)), ("longitude", double(139.7))]),
    )]);
    let metadata = map(&[
        ("binary_format_major_version", vec![0xa1, 2]),
        ("binary_format_minor_version", vec![0xa0]),
        ("build_epoch", vec![1, 2, 1]),
        ("database_type", text("Test")),
        ("description", map(&[("en", text("Test"))])),
        ("ip_version", vec![0xa1, 4]),
        ("languages", vec![0, 4]),
        ("node_count", vec![0xc1, 1]),
        ("record_size", vec![0xa1, 24]),
    ]);
    [
        tree,
        vec![0; 16],
        data,
        b"\xab\xcd\xefMaxMind.com".to_vec(),
        metadata,
    ]
    .concat()
}

#[test]
fn database_locates_clients_outside_the_configured_networks() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let with_database = |bytes: &[u8]| {
        std::fs::write(file.path(), bytes).unwrap();
        load(&CONFIG.replace(
            "[dns]",
            &format!("[dns]\ngeoip_database = '{}'", file.path().display()),
        ))
    };
    let zone = with_database(&database("location")).unwrap();
    assert!(matches!(
        with_database(&database("country")),
        Err(DnsError::NoCoordinates(_))
    ));
    assert!(matches!(
        with_database(b"corrupt"),
        Err(DnsError::Database { .. })
    ));
    assert_eq!(route(&zone, "100.0.0.0/24"), (AP, 2));
    assert_eq!(route(&zone, "10.2.0.0/24"), (EU, 16));
    assert_eq!(route(&zone, "200.0.0.0/24").1, 24);
    assert_eq!(route(&zone, "2a00::/56").1, 56);
}

/// Covers coredns#779 and coredns#4374 (NXDOMAIN for an existing name), acme-dns#264 (no SOA in a
/// negative response) and CoreDNS-GSLB#166 (a nonzero scope for static records).
#[test]
fn names_and_types_have_standard_responses() {
    use RecordType::{A, AAAA, ANY, AXFR, NS, SOA, TXT};
    use ResponseCode::{NXDomain, NoError, Refused};
    let zone = load(CONFIG).unwrap();
    for (name, kind, code, data, scope_bits) in [
        ("My.Photos.S3.aToLL.TeSt.", A, NoError, "192.0.2.2", 16),
        ("s3.atoll.test.", A, NoError, "192.0.2.2", 16),
        ("ap.s3.atoll.test.", A, NoError, "192.0.2.2", 16),
        ("blog.acme.web.atoll.test.", A, NoError, "192.0.2.2", 16),
        ("blog.web.us.atoll.test.", A, NoError, "192.0.2.1", 0),
        ("AP.atoll.test.", A, NoError, "192.0.2.3", 0),
        ("photos.s3.us.atoll.test.", A, NoError, "192.0.2.1", 0),
        ("NS.atoll.test.", A, NoError, "192.0.2.53", 0),
        ("atoll.test.", NS, NoError, "ns.atoll.test.", 0),
        ("atoll.test.", SOA, NoError, "hostmaster", 0),
        ("atoll.test.", ANY, NoError, "RFC8482", 0),
        ("_acme-challenge.atoll.test.", TXT, NoError, "acme.test.", 0),
        ("_acme-challenge.s3.us.atoll.test.", TXT, NoError, "acme.test.", 0),
        ("atoll.test.", AAAA, NoError, "", 0),
        ("ns.atoll.test.", AAAA, NoError, "", 0),
        ("us.atoll.test.", NS, NoError, "", 0),
        ("other.atoll.test.", A, NXDomain, "", 0),
        ("other.us.atoll.test.", A, NXDomain, "", 0),
        ("atoll.test.", AXFR, Refused, "", 0),
        ("notatoll.test.", A, Refused, "", 0),
        (".", NS, Refused, "", 0),
    ] {
        let response = send(&zone, &query(name, kind, "10.2.0.0/24")).unwrap();
        let metadata = response.metadata;
        let is_in_zone = code != Refused;
        let found: String = response
            .answers
            .iter()
            .map(|record| record.data.to_string())
            .collect();
        assert!(
            found.contains(data) && found.is_empty() == data.is_empty(),
            "{response}"
        );
        assert_eq!(
            (metadata.response_code, scope(&response)),
            (code, scope_bits),
            "{response}"
        );
        assert_eq!(
            (metadata.authoritative, metadata.recursion_available),
            (is_in_zone, false)
        );
        assert_eq!(
            response.authorities.len(),
            usize::from(is_in_zone && data.is_empty())
        );
        assert_eq!(response.queries[0].name.to_ascii(), name);
    }
}

#[test]
fn malformed_messages_get_a_valid_response_unless_they_are_responses() {
    let zone = load(CONFIG).unwrap();
    let valid = query("b.s3.atoll.test.", RecordType::A, "10.2.0.0/23");
    let check = |message: &[u8]| {
        let is_query = message.len() >= 12 && message[2] < 0x80;
        assert_eq!(send(&zone, message).is_some(), is_query, "{message:?}");
    };
    for index in 0..valid.len() {
        check(&valid[..index]);
        for byte in 0..=u8::MAX {
            check(&[&valid[..index], &[byte], &valid[index + 1..]].concat());
        }
    }
    let config = proptest::test_runner::Config::default();
    proptest!(config, |(edits in vec((0..valid.len(), any::<u8>()), 0..6), tail in vec(any::<u8>(), 0..64))| {
        let mut message = [&valid[..], &tail[..]].concat();
        for (index, byte) in edits {
            message[index] = byte;
        }
        check(&message);
    });
}

async fn until(condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    let mut retrier = RetryPolicy::REQUEST.start();
    while !condition() {
        assert!(retrier.pause_before(deadline).await, "the condition was not met");
    }
}

#[tokio::test]
async fn crashed_tasks_restart_and_discard_their_probe_results() {
    let zone = load(&CONFIG.replace("192.0.2.", "127.0.0.")).unwrap();
    let address = "127.0.0.1:0".parse().unwrap();
    let server = DnsServer::start(zone, &[address], address).await.unwrap();
    let zone = server.shared.zone();
    let registry = server.supervisor.registry();
    let is_running = |task: &ActivityStatus| task.state == ActivityState::Running;
    until(|| registry.snapshot().iter().all(is_running)).await;
    probe(&zone, US, &[true; 10]);
    assert_eq!(registry.snapshot().len(), 6, "three listeners and three probes");
    for task in registry.snapshot() {
        assert!(registry.inject_panic(&task.path));
    }
    let has_restarted = |task: &ActivityStatus| is_running(task) && task.restarts == 1;
    until(|| registry.snapshot().iter().all(has_restarted)).await;
    assert!(registry.uninjected_crashes().is_empty());
    zone.router.publish();
    assert!(zone.router.status()[US].healthy_addresses.is_empty());
}
