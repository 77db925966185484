//! Tests of nodes whose disks cannot be read, in a region of three nodes and a region of one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, timeout};

use crate::api::s3::client_test as s3;
use crate::api::test_client::{TestResponse, send};
use crate::config::ClusterConfig;
use crate::model::ids::Key;
use crate::model::placement::partition_of;
use crate::node::assemble::Assembly;
use crate::node::kit::{start, surface};
use crate::node::objects_test_kit::{TIMEOUT, until};
use crate::node::partial_test::quic_ports;
use crate::peers::kit_test::Addresses;
use crate::ports::store::StoreError;
use crate::storage::MemoryStore;
use crate::transport::test_cluster::Cluster;

const REGIONS: &str = "
cluster = 'dev'
partitions = 2
region = [
    { id = 'eu', node = [
        { id = 'eu-1', http = 'a:1', quic = 'a:2' },
        { id = 'eu-2', http = 'b:1', quic = 'b:2' },
        { id = 'eu-3', http = 'c:1', quic = 'c:2' },
    ] },
    { id = 'us', node = [{ id = 'us-1', http = 'd:1', quic = 'd:2' }] },
]
[http]
request_timeout_ms = 30000
";
/// Index of the only node of `us`. The nodes of `eu` come first.
const US: usize = 3;
const LEVELS: [&str; 4] = ["eventual", "local_quorum", "global_quorum", "strong"];
const REGISTER: &str = "/v1/data/shop/registers/k";

struct World {
    nodes: Vec<Assembly>,
    disks: [Arc<MemoryStore>; 4],
}

impl World {
    /// Starts both regions with a register, a set and an object. `home` is the home of `shop`.
    async fn start(home: &str) -> Self {
        let config = ClusterConfig::parse("regions.toml", REGIONS).unwrap();
        let (certificates, addresses) = (Cluster::new("dev"), Addresses::default());
        let disks: [Arc<MemoryStore>; 4] = Default::default();
        let names = ["eu-1", "eu-2", "eu-3", "us-1"].into_iter();
        let starting = names.zip(&disks).map(|(name, disk)| {
            let quic = certificates.bind(&name[..2], name);
            let address = quic.local_address().to_string();
            addresses.lock().unwrap().insert(name.parse().unwrap(), address);
            start(&config, name, quic_ports(disk, &quic, &addresses), surface())
        });
        let nodes = timeout(TIMEOUT, join_all(starting)).await.unwrap();
        let world = Self { nodes, disks };
        let settings = format!(r#"{{"home_region": "{home}"}}"#);
        world.write(0, "PUT /v1/data/shop", &settings).await;
        world.write(0, &format!("PUT {REGISTER}"), "first").await;
        world.write(0, "PUT /v1/data/shop/sets/s/member", "").await;
        for (target, body) in [("PUT /photos", ""), ("PUT /photos/cat", "meow")] {
            until(async || s3::send(&world.nodes[0], target, &[], body).await.status == 200).await;
        }
        for (index, node) in world.nodes.iter().enumerate() {
            until(async || world.read(index, "strong", REGISTER).await.body == "first").await;
            until(async || {
                world
                    .read(index, "eventual", "/v1/data/shop/sets/s/member")
                    .await
                    .status
                    == 200
            })
            .await;
            until(async || s3::send(node, "GET /photos/cat", &[], "").await.status == 200).await;
        }
        world
    }

    async fn write(&self, index: usize, target: &str, body: &str) {
        let attempt = async || send(&self.nodes[index], target, &[], body.to_owned()).await;
        until(async || attempt().await.status.is_success()).await;
    }

    async fn read(&self, index: usize, level: &str, path: &str) -> TestResponse {
        let headers = [("atoll-consistency", level)];
        send(&self.nodes[index], &format!("GET {path}"), &headers, "").await
    }

    fn break_disk(&self, index: usize, is_corrupt: bool) {
        let (path, detail) = ("/srv/atoll".into(), "injected".to_owned());
        self.disks[index].set_read_error(Some(match is_corrupt {
            true => StoreError::Corrupted { path, detail },
            false => StoreError::Engine { path, detail },
        }));
    }

    async fn expect_all_reads(&self, index: usize, value: &str) {
        let expect = |response: TestResponse, text: &str| {
            let body = String::from_utf8_lossy(&response.body);
            assert!(response.status == 200 && body.contains(text), "{response:?}");
        };
        for level in LEVELS {
            expect(self.read(index, level, REGISTER).await, value);
            expect(self.read(index, level, "/v1/data/shop/registers").await, "\"k\"");
            expect(self.read(index, level, "/v1/data/shop/sets/s").await, "member");
        }
        for (target, text) in [
            ("GET /photos/cat", "meow"),
            ("HEAD /photos/cat", ""),
            ("GET /photos?list-type=2", "<Key>cat</Key>"),
            ("GET /photos?versions", "<Key>cat</Key>"),
        ] {
            expect(s3::send(&self.nodes[index], target, &[], "").await, text);
        }
    }

    async fn stop(self) {
        let deadline = Instant::now() + Duration::from_secs(2);
        join_all(self.nodes.into_iter().map(|node| node.stop(deadline))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_fail_over_to_other_nodes_and_then_to_other_regions() {
    let world = World::start("eu").await;
    for broken in 0..3 {
        world.break_disk(broken, broken == 1);
        world.expect_all_reads(0, "first").await;
    }
    world.break_disk(US, false);
    world
        .read(0, "local_quorum", REGISTER)
        .await
        .problem(500, "internal");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_to_another_region_does_not_weaken_the_consistency_level() {
    let world = World::start("us").await;
    world.break_disk(US, true);
    world.expect_all_reads(US, "first").await;

    // Drop all commits that `us` ships, by making the peer region unable to store them.
    world.disks[US].set_read_error(None);
    for disk in &world.disks[..US] {
        disk.set_full(true);
    }
    world.write(US, &format!("PUT {REGISTER}"), "second").await;
    world.break_disk(US, true);
    for level in ["local_quorum", "strong"] {
        let headers = [("atoll-consistency", level), ("atoll-timeout-ms", "300")];
        let response = send(&world.nodes[US], &format!("GET {REGISTER}"), &headers, "").await;
        assert!(response.status.is_server_error(), "{response:?}");
    }
    assert_eq!(world.read(US, "eventual", REGISTER).await.body, "first");
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_read_its_disk_is_replaced() {
    for is_corrupt in [false, true] {
        let world = World::start("eu").await;
        let partitions = world.nodes[0].context().identity.partitions;
        let partition = partition_of(&"shop".parse().unwrap(), &Key::new("k").unwrap(), partitions);
        let leader = || (0..US).find(|index| world.nodes[*index].context().groups.leads(partition));
        let broken = loop {
            until(async || leader().is_some()).await;
            if let Some(leader) = leader() {
                break leader;
            }
        };
        world.break_disk(broken, is_corrupt);
        world.write(broken, &format!("PUT {REGISTER}"), "second").await;
        // The broken node cannot apply the write, so it must not wait for its own replica.
        for level in ["local_quorum", "strong"] {
            assert_eq!(world.read(broken, level, REGISTER).await.body, "second");
        }
        // The stopped replica is readable again, but would return the old value forever.
        world.disks[broken].set_read_error(None);
        until(async || world.read(broken, "eventual", REGISTER).await.body == "second").await;
        world.stop().await;
    }
}
