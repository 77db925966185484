//! Tests, over QUIC, that nodes holding only some partitions serve all requests by forwarding to
//! the other nodes of their region.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use crate::api::test_client::{Answer, Headers, send, token};
use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::context::errors::RegionError;
use crate::context::partition_table::PartitionView;
use crate::context::peer_node::PeerNode;
use crate::coordinator::Response;
use crate::model::agreement::REGION_GROUP;
use crate::model::agreement::votes::LEASE_MS;
use crate::model::change::ConflictPolicy;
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
use crate::peers::kit_test::{Addresses, Directed};
use crate::peers::question;
use crate::ports::blocking::BlockingWork;
use crate::ports::clock::{Clock as _, SystemClock};
use crate::ports::store::{Durability, Family, Store as _, WriteSet};
use crate::storage::{CommitterThread, MemoryStore, SilentObserver};
use crate::transport::QuicNetwork;
use crate::transport::test_cluster::Cluster;
use crate::wire::keys::names::NameKey;
use crate::wire::keys::row::RowKey;
use crate::wire::requests::{PeerRequest, decode_answer};

const KEYS: usize = 24;
const LEVELS: [&str; 4] = ["eventual", "local_quorum", "global_quorum", "strong"];
/// Generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the ports for a node that communicates with its peers over QUIC.
pub(super) fn ports_among(
    disk: &Arc<MemoryStore>,
    quic: &Arc<QuicNetwork>,
    addresses: &Addresses,
) -> NodePorts {
    let committer = CommitterThread::start(Arc::<MemoryStore>::clone(disk), Arc::new(SilentObserver));
    NodePorts {
        clock: Arc::new(SystemClock::default()),
        committer: Arc::new(committer.unwrap()),
        network: Arc::new(Directed {
            quic: Arc::clone(quic),
            addresses: Arc::clone(addresses),
        }),
        blocking: BlockingWork::Threads,
        ..ports_on(disk)
    }
}

#[track_caller]
fn says(answer: &Answer, status: u16, words: &str) {
    let body = String::from_utf8_lossy(&answer.body);
    assert!(answer.status == status && body.contains(words), "{answer:?}");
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
            start(&config, name, ports_among(disk, &quic, &addresses), surface())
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

    async fn ask(&self, at: usize, target: &str, headers: Headers<'_>, body: &str) -> Answer {
        let usual = [
            ("atoll-timeout-ms", "30000"),
            ("content-type", "application/json"),
        ];
        let is_open = |(name, _): &(&str, &str)| headers.iter().all(|(given, _)| given != name);
        let usual = usual.into_iter().filter(is_open);
        let headers: Vec<_> = headers.iter().copied().chain(usual).collect();
        send(&self.nodes[at], target, &headers, body.to_owned()).await
    }

    async fn get(&self, at: usize, level: &str, path: &str) -> Answer {
        let headers = [("atoll-consistency", level)];
        self.ask(at, &format!("GET {path}"), &headers, "").await
    }

    pub(super) async fn done(&self, at: usize, target: &str, body: &str) -> Answer {
        let answer = self.ask(at, target, &[], body).await;
        assert!(answer.status.is_success(), "{answer:?}");
        answer
    }

    /// Executes `request` as if another node in the region had forwarded it.
    async fn asked_by_another(&self, at: usize, request: Request) -> Response {
        let request = PeerRequest::Execute(Box::new(request)).encode();
        let from = PeerNode {
            region: "eu".parse().unwrap(),
            node: "n2".parse().unwrap(),
        };
        let answer = question::execute(self.context(at), from, &request).await;
        decode_answer(&answer.unwrap()).unwrap()
    }

    pub(super) fn context(&self, at: usize) -> &Arc<NodeContext> {
        self.nodes[at].context()
    }

    /// Starts four nodes. The last node leads no partition and holds only the region group's
    /// partition.
    async fn with_one_that_holds_nothing() -> Self {
        let world = Self::start(4).await;
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let drained = world.ask(0, "POST /v1/cluster/nodes/n4/drain", &[], "").await;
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
    async fn is_led_by_lease(&self) {
        let deadline = Instant::now() + TIMEOUT;
        let leads = |node: &Assembly| node.context().groups.leads_by_lease(REGION_GROUP);
        while !self.nodes.iter().any(leads) {
            assert!(Instant::now() < deadline, "no node holds the lease");
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Deletes from each node's store the partitions that the node does not hold.
    fn wipe_what_is_not_held(&self) {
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
    async fn list_all(&self, at: usize, level: &str) {
        let expected: Vec<String> = (0..KEYS).map(|key| format!("r{key:02}")).collect();
        for limit in [1000, 5] {
            let (mut found, mut after) = (Vec::new(), String::new());
            loop {
                let path = format!("/v1/data/shop/registers?prefix=r&limit={limit}{after}");
                let answer = self.get(at, level, &path).await.expect(200);
                assert_eq!(answer.header("atoll-consistency"), level);
                assert!(!answer.header("atoll-session").is_empty());
                assert_eq!(
                    answer.header("atoll-leader"),
                    "",
                    "a listing has no single leader"
                );
                let page = answer.json();
                let keys = page["keys"].as_array().unwrap();
                assert!(keys.len() <= limit);
                found.extend(keys.iter().map(|key| key["key"].as_str().unwrap().to_owned()));
                match page["next"].as_str() {
                    Some(next) => after = format!("&after={next}"),
                    None => break,
                }
            }
            assert_eq!(found, expected, "{level} on node {at} with limit {limit}");
        }
    }

    /// Asserts that requests spanning all partitions give the same result on every node.
    async fn looks_the_same_everywhere(&self) {
        let mut digests = Vec::new();
        for at in 0..self.nodes.len() {
            let told = async |path: &str| self.get(at, "local_quorum", path).await.json();
            assert_eq!(told("/v1/data").await["namespaces"], json!(["shop"]), "at {at}");
            assert_eq!(told("/v1/cluster/conflicts").await["conflicts"], json!([]));
            digests.push(told("/v1/cluster/digest").await);
            // The conflict policy cannot change while any node has data in the namespace.
            let policy = r#"{"home_region": "eu", "conflict_policy": "siblings"}"#;
            self.ask(at, "PUT /v1/data/shop", &[], policy).await.expect(409);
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
async fn write_some_of_each(world: &World) {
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
            world.done(3, &format!("{target}{key:02}"), body).await;
        }
        let member = format!("PUT /v1/data/shop/sets/s{key:02}/c");
        world.done(3, &member, "").await;
        let target = "POST /v1/data/shop/batch";
        world.done(3, target, &batch.to_string()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_holds_nothing_answers_everything() {
    let world = World::with_one_that_holds_nothing().await;
    world
        .done(3, "PUT /v1/data/shop", r#"{"home_region": "eu"}"#)
        .await;
    write_some_of_each(&world).await;
    let created = [("if-none-match", "*"), ("atoll-consistency", "strong")];
    let target = "PUT /v1/data/shop/registers/r05";
    let answer = world.ask(3, target, &created, "again").await;
    let problem = answer.problem(412, "precondition_failed");
    assert_eq!(problem["current_etag"], answer.header("etag"));
    let missing = world.get(3, "local_quorum", "/v1/data/shop/registers/none").await;
    for answer in [answer, missing.expect(404)] {
        assert_ne!(answer.header("atoll-leader"), "n4", "n4 is drained");
        assert!(!answer.header("atoll-leader").is_empty());
    }
    let answer = world.done(3, "HEAD /v1/data/shop/registers/r05", "").await;
    assert_eq!((answer.header("content-length"), &*answer.body), ("1", &b""[..]));
    for is_repeat in [false, true] {
        let once = [("idempotency-key", "once")];
        let target = "POST /v1/data/shop/counters/once";
        let answer = world.ask(3, target, &once, r#"{"add": 3}"#).await;
        assert_eq!(answer.json()["value"], 3);
        assert_eq!(answer.headers.contains_key("idempotent-replayed"), is_repeat);
    }
    world.converge().await;
    world.wipe_what_is_not_held();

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
    world.looks_the_same_everywhere().await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_each_node_holds_a_part_of_is_put_together() {
    let world = World::start(3).await;
    world.is_led_by_lease().await;
    sleep(Duration::from_millis(2 * LEASE_MS)).await;
    world.is_led_by_lease().await;
    for key in 0..KEYS {
        let target = format!("PUT /v1/data/shop/registers/r{key:02}");
        world.done(0, &target, &key.to_string()).await;
    }
    world.converge().await;
    for number in 0..3 {
        let not_held = world.config.partitions.ids().skip(1);
        for partition in not_held.filter(|partition| usize::from(partition.0) % 3 != number) {
            world.context(number).groups.set_held(partition, false);
        }
    }
    world.wipe_what_is_not_held();
    for at in 0..3 {
        world.list_all(at, "eventual").await;
        for key in 0..KEYS {
            let path = format!("/v1/data/shop/registers/r{key:02}");
            let read = world.get(at, "eventual", &path).await.expect(200);
            assert_eq!(read.body, key.to_string());
        }
    }
    world.looks_the_same_everywhere().await;
    // A rejection by any node fails the whole listing.
    let admissions = &world.context(1).admissions;
    let places: Vec<_> = std::iter::from_fn(|| admissions.admit(0, None).ok()).collect();
    let refused = world.get(0, "eventual", "/v1/data/shop/registers").await;
    says(&refused, 503, "overloaded");
    drop(places);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_session_has_written_in_one_partition_holds_nobody_up_in_another() {
    let world = World::with_one_that_holds_nothing().await;
    for level in ["eventual", "local_quorum"] {
        for key in 0..8 {
            let path = format!("/v1/data/shop/registers/{level}-{key}");
            let written = world.done(3, &format!("PUT {path}"), level).await;
            let session = written.header("atoll-session");
            let headers = [("atoll-consistency", level), ("atoll-session", session)];
            for (path, status) in [(&*path, 200), ("/v1/data/shop/registers/none", 404)] {
                for at in 0..4 {
                    let read = world.ask(at, &format!("GET {path}"), &headers, "").await;
                    read.expect(status);
                }
            }
        }
    }
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_has_the_policy_that_the_node_knows_which_has_passed_it_on() {
    let world = World::start(3).await;
    let (shop, key): (Namespace, _) = ("shop".parse().unwrap(), Key::new("k").unwrap());
    let write = WriteRequest {
        policy: ConflictPolicy::Siblings,
        ..WriteRequest::new(shop.clone(), key, Precondition::None, Operation::ResetCounter)
    };
    let request = Request::new(shop, Action::Write(Transaction::single(write)));
    // No node has this policy configured, not even the partition leader.
    let answered = timeout(TIMEOUT, async {
        loop {
            for at in 0..3 {
                if let Ok(answered) = world.asked_by_another(at, request.clone()).await.result {
                    return answered;
                }
            }
            sleep(Duration::from_millis(20)).await;
        }
    });
    assert_eq!(answered.await.unwrap().policy, ConflictPolicy::Siblings);
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_that_nobody_holds_is_named() {
    let world = World::start(3).await;
    // The listing waits until all partitions have started.
    for at in 0..3 {
        let listed = world.get(at, "local_quorum", "/v1/data/shop/registers").await;
        listed.expect(200);
    }
    // A timeout response also names the leader.
    let in_an_hour = world.context(0).clock.now().as_micros() + 3_600_000_000;
    let ahead = token("dev", "eu", Hlc::from_wall(WallTime::from_micros(in_an_hour)).0);
    let late = [("atoll-session", &*ahead), ("atoll-timeout-ms", "100")];
    let late = world.ask(0, "GET /v1/data/shop/registers/k", &late, "").await;
    assert!(!late.expect(504).header("atoll-leader").is_empty());

    for number in 0..3 {
        world.context(number).groups.set_held(PartitionId(5), false);
    }
    let listed = world.get(0, "local_quorum", "/v1/data/shop/registers").await;
    assert!(listed.status.is_server_error(), "{listed:?}");
    says(&listed, listed.status.as_u16(), "partition 5");
    let digest = world.get(1, "local_quorum", "/v1/cluster/digest").await;
    says(&digest, 503, "partition 5");
    // A single-record read waits, because the leader could regain its replica at any time.
    let shop = "shop".parse().unwrap();
    let is_there = |key: &Key| partition_of(&shop, key, world.config.partitions) == PartitionId(5);
    let mut keys = (0..).map(|number| Key::new(&format!("k{number}")).unwrap());
    let target = format!("GET /v1/data/shop/registers/{}", keys.find(is_there).unwrap());
    let leads = |at: &usize| world.context(*at).groups.leads(PartitionId(5));
    let at = (0..3).find(|at| !leads(at)).unwrap();
    let hurried = world.ask(at, &target, &[("atoll-timeout-ms", "300")], "").await;
    says(&hurried, 504, "this node does not hold or lead partition 5");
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
    request.origin.part = Some(PartitionSet::all(world.config.partitions));
    let response = world.asked_by_another(0, request).await;
    let not_held = [PartitionId(5)].into_iter().collect();
    assert_eq!(
        response.result.unwrap_err(),
        RegionError::NotHeld(Box::new(not_held))
    );
    world.stop().await;
}
