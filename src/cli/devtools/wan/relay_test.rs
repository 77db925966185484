//! Tests of packet forwarding and the relay's control API over real sockets.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use atoll_core::config::ClusterConfig;
use serde_json::{Value, json};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::relay::{RelayError, RelayOptions, WanRelay};

const TIMEOUT: Duration = Duration::from_secs(60);

/// A relay between two regions, and a socket that acts as the node in `west`.
struct World {
    relay: WanRelay,
    config: ClusterConfig,
    west: UdpSocket,
}

async fn world(links: &str) -> World {
    let west = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = west.local_addr().unwrap().port();
    let text = format!(
        r#"
        cluster = "test"
        [[region]]
        id = "east"
        [[region.node]]
        id = "east-1"
        http = "127.0.0.1:1"
        quic = "127.0.0.1:1"
        [[region]]
        id = "west"
        [[region.node]]
        id = "west-1"
        http = "127.0.0.1:{port}"
        quic = "127.0.0.1:{port}"
        {links}
        "#
    );
    let config = ClusterConfig::parse("regions.toml", &text).unwrap();
    let relay = WanRelay::start(&config, &options()).await.unwrap();
    World { relay, config, west }
}

fn options() -> RelayOptions {
    RelayOptions {
        listen: [127, 0, 0, 1].into(),
        first_port: 0,
        control: ([127, 0, 0, 1], 0).into(),
        seed: Some(1),
    }
}

impl World {
    /// Returns a socket in `east` that is connected to `west` through the relay.
    async fn east(&self) -> UdpSocket {
        let local_config = self
            .relay
            .configure(&self.config, &"east".parse().unwrap())
            .unwrap();
        let west = local_config.single_node(&"west".parse().unwrap()).unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(west.quic.as_socket_addr().unwrap()).await.unwrap();
        socket
    }

    async fn put(&self, path: &str, change: Value) -> (u16, Value) {
        let url = format!("http://{}/links/{path}", self.relay.control_address());
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let response = client.put(url).body(change.to_string()).send().await.unwrap();
        (response.status().as_u16(), response.json().await.unwrap())
    }

    /// Returns the status of the link that originates in `from`.
    fn link_status(&self, from: &str) -> Value {
        let links = serde_json::to_value(self.relay.links()).unwrap();
        let mut links = links.as_array().unwrap().iter();
        links.find(|link| link["from"] == from).unwrap().clone()
    }
}

async fn eventually(condition: impl Fn() -> bool) {
    let polling = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    timeout(TIMEOUT, polling).await.unwrap();
}

async fn received(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = vec![0; 2000];
    let (len, sender) = timeout(TIMEOUT, socket.recv_from(&mut buffer))
        .await
        .unwrap()
        .unwrap();
    buffer.truncate(len);
    (buffer, sender)
}

#[tokio::test]
async fn forwards_packets_and_routes_replies_to_each_sender() {
    let world = world("[[link]]\nbetween = [\"east\", \"west\"]\nround_trip_ms = 40").await;
    let first = world.east().await;
    let second = world.east().await;
    let started = Instant::now();
    first.send(b"first").await.unwrap();
    let (packet, first_path) = received(&world.west).await;
    assert_eq!(packet, b"first");
    second.send(b"second").await.unwrap();
    let (packet, second_path) = received(&world.west).await;
    assert_eq!(packet, b"second");
    world.west.send_to(b"to second", second_path).await.unwrap();
    world.west.send_to(b"to first", first_path).await.unwrap();
    assert_eq!(received(&first).await.0, b"to first");
    assert_eq!(received(&second).await.0, b"to second");
    // Two sequential one-way trips and a return trip, at 20 ms each.
    assert!(started.elapsed() >= Duration::from_millis(60));
    eventually(|| world.link_status("west")["counts"]["packets"] == 2).await;
    assert_eq!(world.link_status("west")["counts"]["bytes"], 17);
}

#[tokio::test]
async fn nodes_in_a_region_have_separate_addresses_on_one_link() {
    let second = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = second.local_addr().unwrap().port();
    // Appending this table adds a second node to `west`.
    let node =
        format!("[[region.node]]\nid = \"west-2\"\nhttp = \"127.0.0.1:{port}\"\nquic = \"127.0.0.1:{port}\"");
    let world = world(&node).await;
    let local_config = world.relay.configure(&world.config, &"east".parse().unwrap());
    let local_config = local_config.unwrap();
    let east = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for (name, target) in [("west-1", &world.west), ("west-2", &second)] {
        let (_, node) = local_config.node(&name.parse().unwrap()).unwrap();
        let listen = node.quic.as_socket_addr().unwrap();
        east.send_to(name.as_bytes(), listen).await.unwrap();
        let (packet, path) = received(target).await;
        assert_eq!(packet, name.as_bytes());
        target.send_to(b"answer", path).await.unwrap();
        assert_eq!(received(&east).await, (b"answer".to_vec(), listen));
    }
    eventually(|| world.link_status("east")["counts"]["packets"] == 2).await;
    let (_, changed) = world.put("east/west", json!({ "cut": true })).await;
    let paths = changed[0]["paths"].as_array().unwrap();
    let nodes: Vec<_> = paths.iter().map(|path| path["node"].as_str().unwrap()).collect();
    assert_eq!(
        (changed.as_array().unwrap().len(), nodes),
        (1, vec!["west-1", "west-2"])
    );
    // The nodes in `west` share the path to the only node in `east`.
    assert_eq!(world.link_status("west")["paths"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn invalid_control_requests_are_rejected_without_effect() {
    let world = world("").await;
    let before = world.relay.links();
    for (path, change, status, expected) in [
        ("east/mars", json!({ "cut": true }), 404, "GET /links"),
        ("east/east", json!({ "cut": true }), 404, "GET /links"),
        ("east/west", json!({ "lost": 1 }), 400, "`loss_percent`"),
        (
            "east/west",
            json!({ "loss_percent": 101, "cut": true }),
            400,
            "0 to 100",
        ),
        ("east/west?way=both", json!({ "cut": true }), 400, "?both=true"),
        ("east/west", json!(" ".repeat(5000)), 413, "4096"),
        ("east", json!({}), 404, "PUT /links/{from}/{to}"),
    ] {
        let (found, problem) = world.put(path, change).await;
        let detail = problem["detail"].as_str().unwrap();
        assert!(found == status && detail.contains(expected), "{path}: {problem}");
    }
    assert_eq!(world.relay.links(), before);
}

#[tokio::test]
async fn unavailable_ports_are_reported() {
    let world = world("").await;
    let taken = world.relay.links()[0].paths[0].listen;
    for (options, expected) in [
        (
            RelayOptions {
                first_port: taken.port(),
                ..options()
            },
            taken.to_string(),
        ),
        (
            RelayOptions {
                first_port: u16::MAX,
                ..options()
            },
            "2 ports starting at 65535".to_owned(),
        ),
        (
            RelayOptions {
                control: world.relay.control_address(),
                ..options()
            },
            world.relay.control_address().to_string(),
        ),
    ] {
        let error: RelayError = WanRelay::start(&world.config, &options).await.err().unwrap();
        assert!(error.to_string().contains(&expected), "{error}");
    }
}
