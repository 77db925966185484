//! Tests of connection limits and of displacement between owners.

use super::*;

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
const ATTACKER: ConnectionOwner = ConnectionOwner(100);
const VICTIM: ConnectionOwner = ConnectionOwner(200);

fn connections(all: usize, per_address: usize) -> Arc<Connections> {
    Arc::new(Connections::new(ConnectionLimits {
        per_address,
        trusted_proxies: [IpNetwork::parse("127.0.0.1").unwrap()].into(),
        ..ConnectionLimits::for_test(all)
    }))
}

fn is_open(connection: &HttpConnection) -> bool {
    connection.port.0.lock().entries.contains_key(&connection.number)
}

#[test]
fn one_address_leaves_room_for_others() {
    let connections = connections(8, 6);
    let accept = |address: &str| connections.accept(address.parse().unwrap());
    let is_served = |address| accept(address).claim(ConnectionOwner::ANONYMOUS);
    let many: Vec<_> = (0..6).map(|_| accept("10.0.0.1")).collect();
    assert!(
        many.iter()
            .all(|connection| connection.claim(ConnectionOwner::ANONYMOUS))
    );
    assert!(!is_served("::ffff:10.0.0.1"));
    let first = accept("2001:db8::1");
    assert!(is_served("2001:db8::2"));
    let second = accept("2001:db8::2");
    assert!(!is_served("10.0.0.2"), "all 8 are in use");
    drop((many, second));
    assert!(is_served("10.0.0.1"));
    drop(first);
    let table = connections.0.lock();
    assert!(table.entries.is_empty() && table.counts.is_empty() && table.overflow.is_empty());
}

#[test]
fn a_lighter_owner_displaces_the_heaviest_until_both_hold_the_same() {
    for (all, per_address) in [(8, 100), (100, 8)] {
        let connections = connections(all, per_address);
        let open = |owner| Some(connections.accept(ADDRESS)).filter(|connection| connection.claim(owner));
        let attacker: Vec<_> = std::iter::from_fn(|| open(ATTACKER)).collect();
        assert_eq!(attacker.len(), 8);
        attacker[0].progress.start_request();
        let victim: Vec<_> = std::iter::from_fn(|| open(VICTIM)).collect();
        assert_eq!(victim.len(), 4);
        assert!(is_open(&attacker[0]), "idle connections are closed first");
        assert!(open(ATTACKER).is_none() && open(ConnectionOwner::ANONYMOUS).is_none());
        assert!(open(ConnectionOwner::OPERATOR).is_some());
    }
}

#[test]
fn a_full_overflow_area_closes_its_oldest_connection() {
    let connections = connections(1, 1);
    let all: Vec<_> = (0..1000).map(|_| connections.accept(ADDRESS)).collect();
    let open = all.iter().filter(|connection| is_open(connection));
    assert_eq!(open.count(), 1 + limits::OVERFLOW_CONNECTIONS_MIN);
    assert!(all[999].claim(VICTIM));
    assert!(!is_open(&all[0]));
}

#[test]
fn a_proxy_connection_counts_for_a_client_only_during_its_request() {
    let connections = connections(8, 1);
    let [first, second] = [(); 2].map(|()| connections.accept([127, 0, 0, 1].into()));
    for (connection, is_served) in [(&first, true), (&second, false)] {
        connection.set_client(Some(ADDRESS), ClientSpan::Request);
        assert_eq!(connection.claim(VICTIM), is_served);
    }
    first.on_response_written();
    assert!(second.claim(VICTIM));
}

#[test]
fn buffers_above_the_limit_close_connections_of_the_owner_that_holds_the_most() {
    let connections = connections(100, 100);
    let open = |owner| {
        let connection = connections.accept(ADDRESS);
        assert!(connection.claim(owner));
        connection.hold_buffer(limits::CONNECTION_BUFFER_BYTES_MAX / 8);
        connection
    };
    let victim = open(VICTIM);
    let attacker: Vec<_> = (0..20).map(|_| open(ATTACKER)).collect();
    assert!(is_open(&victim));
    assert_eq!(
        attacker.iter().filter(|connection| is_open(connection)).count(),
        7
    );
    drop(attacker);
    victim.on_response_written();
    assert_eq!(connections.0.lock().buffered_bytes, 0);
}

#[test]
fn idle_connections_time_out_sooner_on_a_crowded_port() {
    let connections = connections(8, 8);
    let mut open: Vec<_> = (0..6).map(|_| connections.accept(ADDRESS)).collect();
    assert_eq!(open[0].idle_max(), Duration::from_secs(75));
    open.push(connections.accept(ADDRESS));
    assert_eq!(open[0].idle_max(), Duration::from_secs(5));
}

#[test]
fn during_shutdown_the_next_response_on_each_connection_is_the_last() {
    let connections = connections(8, 8);
    let before = connections.accept(ADDRESS);
    assert!(!before.progress.is_last());
    connections.drain();
    assert!(before.progress.is_last() && connections.accept(ADDRESS).progress.is_last());
}
