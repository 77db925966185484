//! Tests, over QUIC, that nodes holding only some partitions serve all requests by forwarding to
//! the other nodes of their region.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::api::test_client::{Headers, TestResponse, send, token};
use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::coordinator::Response;
use crate::model::change::ConflictPolicy;
use crate::model::consensus::REGION_GROUP;
use crate::model::consensus::votes::LEASE_MS;
use crate::model::errors::RegionError;
use crate::model::hlc::{Hlc, WallTime};
use crate::model::ids::{Key, Namespace, PartitionId};
use crate::model::partition_set::PartitionSet;
use crate::model::placement::partition_of;
use crate::model::record::RecordType;
use crate::model::request::{
    Action, Operation, PageRequest, Precondition, Query, Request, Transaction, WriteRequest,
};
use crate::node::assemble::{Assembly, NodePorts};
use crate::node::kit::{ports_on, start, surface};
use crate::peers::kit_test::{Addresses, ResolvingNetwork};
use crate::ports::blocking::BlockingWork;
use crate::ports::clock::{Clock as _, SystemClock};
use crate::ports::store::{Durability, Family, Store as _, WriteSet};
use crate::storage::{CommitterThread, MemoryStore, NoopCommitObserver};
use crate::topology::partition_table::PartitionView;
use crate::topology::peer_node::PeerNode;
use crate::transport::QuicNetwork;
use crate::transport::test_cluster::Cluster;
use crate::wire::keys::names::NameKey;
use crate::wire::keys::row::RowKey;
use crate::wire::requests::{PeerRequest, decode_response};

const KEYS: usize = 24;
const LEVELS: [&str; 4] = ["eventual", "local_quorum", "global_quorum", "strong"];
/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the ports for a node that communicates with its peers over QUIC.
pub(super) fn quic_ports(
    disk: &Arc<MemoryStore>,
    quic: &Arc<QuicNetwork>,
    addresses: &Addresses,
) -> NodePorts {
    let committer = CommitterThread::start(Arc::<MemoryStore>::clone(disk), Arc::new(NoopCommitObserver));
    NodePorts {
        clock: Arc::new(SystemClock::default()),
        committer: Arc::new(committer.unwrap()),
        network: Arc::new(ResolvingNetwork {
            quic: Arc::clone(quic),
            addresses: Arc::clone(addresses),
        }),
        blocking: BlockingWork::Threads,
        ..ports_on(disk)
    }
}

#[track_caller]
fn assert_response(response: &TestResponse, status: u16, expected: &str) {
    let body = String::from_utf8_lossy(&response.body);
    assert!(
        response.status == status && body.contains(expected),
        "{response:?}"
    );
}

/// The nodes of a region, `n1` and so on.
pub(super) struct World {
    pub(super) certificates: Cluster,
    pub(super) addresses: Addresses,
    config: ClusterConfig,
    disks: Vec<Arc<MemoryStore>>,
    nodes: Vec<Assembly>,
}

impl World {
    pub(super) async fn start(count: usize) -> Self {
        let names: Vec<String> = (1..=count).map(|number| format!("n{number}")).collect();
        let node = |name: &String| format!("{{ id = '{name}', http = '{name}:1', quic = '{name}:2' }}");
        let listed: Vec<String> = names.iter().map(node).collect();
        let region = format!("[[region]]\nid = 'eu'\nnode = [{}]", listed.join(", "));
        let text = format!("cluster = 'dev'\npartitions = 8\n{region}");
        let config = ClusterConfig::parse("regions.toml", &text).unwrap();
        let (certificates, addresses) = (Cluster::new("dev"), Addresses::default());
        let disks: Vec<Arc<MemoryStore>> = names.iter().map(|_| Arc::default()).collect();
        let starting = names.iter().zip(&disks).map(|(name, disk)| {
            let quic = certificates.bind("eu", name);
            let address = quic.local_address().to_string();
            addresses.lock().unwrap().insert(name.parse().unwrap(), address);
            start(&config, name, quic_ports(disk, &quic, &addresses), surface())
        });
        let nodes = timeout(TIMEOUT, join_all(starting)).await.unwrap();
        Self {
            certificates,
            addresses,
            config,
            disks,
            nodes,
        }
    }

    async fn request(&self, index: usize, target: &str, headers: Headers<'_>, body: &str) -> TestResponse {
        let defaults = [
            ("atoll-timeout-ms", "30000"),
            ("content-type", "application/json"),
        ];
        let is_unset = |(name, _): &(&str, &str)| headers.iter().all(|(given, _)| given != name);
        let defaults = defaults.into_iter().filter(is_unset);
        let headers: Vec<_> = headers.iter().copied().chain(defaults).collect();
        send(&self.nodes[index], target, &headers, body.to_owned()).await
    }

    async fn get(&self, index: usize, level: &str, path: &str) -> TestResponse {
        let headers = [("atoll-consistency", level)];
        self.request(index, &format!("GET {path}"), &headers, "").await
    }

    pub(super) async fn request_ok(&self, index: usize, target: &str, body: &str) -> TestResponse {
        let response = self.request(index, target, &[], body).await;
        assert!(response.status.is_success(), "{response:?}");
        response
    }

    /// Executes `request` as if another node in the region had forwarded it.
    async fn execute_forwarded(&self, index: usize, request: Request) -> Response {
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let from = PeerNode {
            region: "eu".parse().unwrap(),
            node: "n2".parse().unwrap(),
        };
        let response = self.context(index).peer_handler.execute(from, &request).await;
        decode_response(&response.unwrap()).unwrap()
    }

    pub(super) fn context(&self, index: usize) -> &Arc<NodeContext> {
        self.nodes[index].context()
    }

    /// Starts four nodes. The last node leads no partition and holds only the region group's
    /// partition.
    async fn with_empty_node() -> Self {
        let world = Self::start(4).await;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let drained = world.request(0, "POST /v1/cluster/nodes/n4/drain", &[], "").await;
            let nodes = world.get(0, "local_quorum", "/v1/cluster/nodes").await;
            let nodes: Value = serde_json::from_slice(&nodes.body).unwrap();
            let last = &nodes["nodes"][3];
            let is_drained =
                (&last["votes"], &last["leads"], &last["state"]) == (&0.into(), &0.into(), &"drained".into());
            if is_drained && nodes["settled"] == nodes["partitions"] {
                break;
            }
            assert!(Instant::now() < deadline, "{drained:?} {nodes:#}");
            sleep(Duration::from_millis(50)).await;
        }
        for partition in world.config.partitions.ids().skip(1) {
            world.context(3).groups.set_held(partition, false);
        }
        world
    }

    /// Waits until all replicas of each partition have the same rows.
    pub(super) async fn converge(&self) {
        let deadline = Instant::now() + TIMEOUT;
        let is_same = |id: PartitionId| {
            let holders = self.nodes.iter().map(Assembly::context);
            let holders = holders.filter(|context| context.groups.holds(id));
            let state = |view: &PartitionView| (view.digest_root, view.vector.clone());
            let states: Vec<_> = holders
                .map(|context| context.partitions.read(id, state))
                .collect();
            states.windows(2).all(|pair| pair[0] == pair[1])
        };
        while !self.config.partitions.ids().all(is_same) {
            assert!(Instant::now() < deadline, "the nodes did not converge");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until a node holds the lease of the region group, which requires recently acknowledged
    /// heartbeats.
    async fn wait_for_lease(&self) {
        let deadline = Instant::now() + TIMEOUT;
        let leads = |node: &Assembly| node.context().groups.leads_by_lease(REGION_GROUP);
        while !self.nodes.iter().any(leads) {
            assert!(Instant::now() < deadline, "no node holds the lease");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Deletes from each node's store the partitions that the node does not hold.
    fn wipe_unheld_partitions(&self) {
        for (node, disk) in self.nodes.iter().zip(&self.disks) {
            let is_lost = |id: &PartitionId| !node.context().groups.holds(*id);
            let mut set = WriteSet::new();
            for partition in self.config.partitions.ids().filter(is_lost) {
                let range = RowKey::partition_range(partition);
                set.delete_range(Family::Rows, &range.from, &range.to);
            }
            disk.scan(Family::Names, &[], &[u8::MAX], &mut |key, _| {
                let record = NameKey::decode(key).unwrap().0;
                let partition = partition_of(&record.namespace, &record.key, self.config.partitions);
                if is_lost(&partition) {
                    set.delete(Family::Names, key);
                }
                ControlFlow::Continue(())
            })
            .unwrap();
            disk.write(&[set], Durability::Synced).unwrap();
        }
    }

    /// Asserts that a listing returns every key, with large and small pages.
    async fn list_all(&self, index: usize, level: &str) {
        let expected: Vec<String> = (0..KEYS).map(|key| format!("r{key:02}")).collect();
        for limit in [1000, 5] {
            let (mut found, mut after) = (Vec::new(), String::new());
            loop {
                let path = format!("/v1/data/shop/registers?prefix=r&limit={limit}{after}");
                let response = self.get(index, level, &path).await.expect(200);
                assert_eq!(response.header("atoll-consistency"), level);
                assert!(!response.header("atoll-session").is_empty());
                assert_eq!(
                    response.header("atoll-leader"),
                    "",
                    "a listing has no single leader"
                );
                let page = response.json();
                let keys = page["keys"].as_array().unwrap();
                assert!(keys.len() <= limit);
                found.extend(keys.iter().map(|key| key["key"].as_str().unwrap().to_owned()));
                match page["next"].as_str() {
                    Some(next) => after = format!("&after={next}"),
                    None => break,
                }
            }
            assert_eq!(found, expected, "{level} on node {index} with limit {limit}");
        }
    }

    /// Asserts that requests spanning all partitions give the same result on every node.
    async fn assert_same_on_all_nodes(&self) {
        let mut digests = Vec::new();
        for index in 0..self.nodes.len() {
            let get_json = async |path: &str| self.get(index, "local_quorum", path).await.json();
            assert_eq!(
                get_json("/v1/data").await["namespaces"],
                json!(["shop"]),
                "at {index}"
            );
            assert_eq!(get_json("/v1/cluster/conflicts").await["conflicts"], json!([]));
            digests.push(get_json("/v1/cluster/digest").await);
            // The conflict policy cannot change while any node has data in the namespace.
            let policy = r#"{"home_region": "eu", "conflict_policy": "siblings"}"#;
            self.request(index, "PUT /v1/data/shop", &[], policy)
                .await
                .expect(409);
        }
        assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "{digests:#?}");
    }

    pub(super) async fn stop(self) {
        // The last nodes to stop have no quorum, so keep the deadline short.
        for node in self.nodes {
            node.stop(Instant::now() + Duration::from_secs(2)).await;
        }
    }
}

/// Writes records of each type through the node that holds no partitions.
async fn write_all_record_types(world: &World) {
    for key in 0..KEYS {
        let batch = json!({"operations": [
            {"op": "put", "type": "register", "key": format!("{{b{key:02}}}:one"), "value": "1"},
            {"op": "add", "type": "counter", "key": format!("{{b{key:02}}}:two"), "add": 2},
        ]});
        for (target, body) in [
            ("PUT /v1/data/shop/registers/r", &*key.to_string()),
            ("POST /v1/data/shop/counters/c", r#"{"add": 3}"#),
            ("POST /v1/data/shop/sets/s", r#"{"add": ["a", "b"]}"#),
            ("POST /v1/data/shop/maps/m", r#"{"set": {"f": 1}}"#),
        ] {
            world.request_ok(3, &format!("{target}{key:02}"), body).await;
        }
        let member = format!("PUT /v1/data/shop/sets/s{key:02}/c");
        world.request_ok(3, &member, "").await;
        let target = "POST /v1/data/shop/batch";
        world.request_ok(3, target, &batch.to_string()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_replicas_serves_all_requests() {
    let world = World::with_empty_node().await;
    world
        .request_ok(3, "PUT /v1/data/shop", r#"{"home_region": "eu"}"#)
        .await;
    write_all_record_types(&world).await;
    let created = [("if-none-match", "*"), ("atoll-consistency", "strong")];
    let target = "PUT /v1/data/shop/registers/r05";
    let response = world.request(3, target, &created, "again").await;
    let problem = response.problem(412, "precondition_failed");
    assert_eq!(problem["current_etag"], response.header("etag"));
    let missing = world.get(3, "local_quorum", "/v1/data/shop/registers/none").await;
    for response in [response, missing.expect(404)] {
        assert_ne!(response.header("atoll-leader"), "n4", "n4 is drained");
        assert!(!response.header("atoll-leader").is_empty());
    }
    let response = world.request_ok(3, "HEAD /v1/data/shop/registers/r05", "").await;
    assert_eq!(
        (response.header("content-length"), &*response.body),
        ("1", &b""[..])
    );
    for is_repeat in [false, true] {
        let once = [("idempotency-key", "once")];
        let target = "POST /v1/data/shop/counters/once";
        let response = world.request(3, target, &once, r#"{"add": 3}"#).await;
        assert_eq!(response.json()["value"], 3);
        assert_eq!(response.headers.contains_key("idempotent-replayed"), is_repeat);
    }
    world.converge().await;
    world.wipe_unheld_partitions();

    for level in LEVELS {
        let get = async |path: String| world.get(3, level, &format!("/v1/data/shop/{path}")).await;
        for key in 0..KEYS {
            let register = get(format!("registers/r{key:02}")).await.expect(200);
            assert_eq!(register.body, key.to_string(), "{level}");
            assert_eq!(register.header("atoll-consistency"), level);
            assert_eq!(get(format!("counters/c{key:02}")).await.json()["value"], 3);
            let set = get(format!("sets/s{key:02}")).await.json();
            assert_eq!(set["members"], json!(["a", "b", "c"]));
            assert_eq!(get(format!("maps/m{key:02}/f")).await.body, "1");
            let counter = get(format!("counters/%7Bb{key:02}%7D:two")).await.json();
            assert_eq!(counter["value"], 2);
            get(format!("sets/s{key:02}/x")).await.expect(404);
        }
        world.list_all(3, level).await;
    }
    world.assert_same_on_all_nodes().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_are_merged_across_nodes() {
    let world = World::start(3).await;
    world.wait_for_lease().await;
    sleep(Duration::from_millis(2 * LEASE_MS)).await;
    world.wait_for_lease().await;
    for key in 0..KEYS {
        let target = format!("PUT /v1/data/shop/registers/r{key:02}");
        world.request_ok(0, &target, &key.to_string()).await;
    }
    world.converge().await;
    for number in 0..3 {
        let not_held = world.config.partitions.ids().skip(1);
        for partition in not_held.filter(|partition| usize::from(partition.0) % 3 != number) {
            world.context(number).groups.set_held(partition, false);
        }
    }
    world.wipe_unheld_partitions();
    for index in 0..3 {
        world.list_all(index, "eventual").await;
        for key in 0..KEYS {
            let path = format!("/v1/data/shop/registers/r{key:02}");
            let read = world.get(index, "eventual", &path).await.expect(200);
            assert_eq!(read.body, key.to_string());
        }
    }
    world.assert_same_on_all_nodes().await;
    // A rejection by any node fails the whole listing.
    let admissions = &world.context(1).admissions;
    let permits: Vec<_> = std::iter::from_fn(|| admissions.admit(0, None).ok()).collect();
    let rejected = world.get(0, "eventual", "/v1/data/shop/registers").await;
    assert_response(&rejected, 503, "overloaded");
    drop(permits);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_token_does_not_block_other_partitions() {
    let world = World::with_empty_node().await;
    for level in ["eventual", "local_quorum"] {
        for key in 0..8 {
            let path = format!("/v1/data/shop/registers/{level}-{key}");
            let written = world.request_ok(3, &format!("PUT {path}"), level).await;
            let session = written.header("atoll-session");
            let headers = [("atoll-consistency", level), ("atoll-session", session)];
            for (path, status) in [(&*path, 200), ("/v1/data/shop/registers/none", 404)] {
                for index in 0..4 {
                    let read = world.request(index, &format!("GET {path}"), &headers, "").await;
                    read.expect(status);
                }
            }
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarded_write_keeps_its_conflict_policy() {
    let world = World::start(3).await;
    let (shop, key): (Namespace, _) = ("shop".parse().unwrap(), Key::new("k").unwrap());
    let write = WriteRequest {
        policy: ConflictPolicy::Siblings,
        ..WriteRequest::new(shop.clone(), key, Precondition::None, Operation::ResetCounter)
    };
    let request = Request::new(shop, Action::Write(Transaction::single(write)));
    // No node has this policy configured, not even the partition leader.
    let outcome = timeout(TIMEOUT, async {
        loop {
            for index in 0..3 {
                if let Ok(outcome) = world.execute_forwarded(index, request.clone()).await.result {
                    return outcome;
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    assert_eq!(outcome.await.unwrap().policy, ConflictPolicy::Siblings);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn error_names_partition_without_replicas() {
    let world = World::start(3).await;
    // The listing waits until all partitions have started.
    for index in 0..3 {
        let listed = world.get(index, "local_quorum", "/v1/data/shop/registers").await;
        listed.expect(200);
    }
    // A timeout response also names the leader.
    let in_an_hour = world.context(0).clock.now().as_micros() + 3_600_000_000;
    let ahead = token("dev", "eu", Hlc::from_wall(WallTime::from_micros(in_an_hour)).0);
    let late = [("atoll-session", &*ahead), ("atoll-timeout-ms", "100")];
    let late = world.request(0, "GET /v1/data/shop/registers/k", &late, "").await;
    assert!(!late.expect(504).header("atoll-leader").is_empty());

    for number in 0..3 {
        world.context(number).groups.set_held(PartitionId(5), false);
    }
    let listed = world.get(0, "local_quorum", "/v1/data/shop/registers").await;
    assert!(listed.status.is_server_error(), "{listed:?}");
    assert_response(&listed, listed.status.as_u16(), "partition 5");
    let digest = world.get(1, "local_quorum", "/v1/cluster/digest").await;
    assert_response(&digest, 503, "partition 5");
    // A single-record read waits, because the leader could regain its replica at any time.
    let shop = "shop".parse().unwrap();
    let is_in_partition = |key: &Key| partition_of(&shop, key, world.config.partitions) == PartitionId(5);
    let mut keys = (0..).map(|number| Key::new(&format!("k{number}")).unwrap());
    let target = format!(
        "GET /v1/data/shop/registers/{}",
        keys.find(is_in_partition).unwrap()
    );
    let leads = |index: &usize| world.context(*index).groups.leads(PartitionId(5));
    let index = (0..3).find(|index| !leads(index)).unwrap();
    let timed_out = world
        .request(index, &target, &[("atoll-timeout-ms", "300")], "")
        .await;
    assert_response(&timed_out, 504, "this node does not hold or lead partition 5");
    // A forwarded request is not forwarded again.
    let keys = Query::Keys {
        namespace: shop.clone(),
        record_type: RecordType::Register,
        prefix: String::new(),
        page: PageRequest {
            after: None,
            limit: 10,
        },
    };
    let mut request = Request::new(shop, Action::Read(keys));
    request.origin.partitions = Some(PartitionSet::all(world.config.partitions));
    let response = world.execute_forwarded(0, request).await;
    let not_held = [PartitionId(5)].into_iter().collect();
    assert_eq!(
        response.result.unwrap_err(),
        RegionError::NotHeld(Box::new(not_held))
    );
    world.stop().await;
}
