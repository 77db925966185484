//! Tests bootstrapping a three-node region over QUIC, including disk loss, initiator crashes and
//! configuration changes.

use std::path::Path;
use std::time::Duration;

use super::*;
use crate::model::consensus::BootstrapRecord;
use crate::model::hlc::WallTime;
use crate::model::ids::{Incarnation, PartitionId};
use crate::node::partial_test::quic_ports;
use crate::peers::kit_test::Addresses;
use crate::ports::link::Network as _;
use crate::ports::link_conformance::within;
use crate::storage::{ExpectedIdentity, MemoryStore, check_or_create};
use crate::transport::QuicNetwork;
use crate::transport::test_cluster::Cluster;

const THREE_NODES: &str = "
cluster = 'dev'
partitions = 4
[[region]]
id = 'eu'
node = [{ id = 'n1', http = 'a:1', quic = 'a:2' }, { id = 'n2', http = 'b:1', quic = 'b:2' }, { id = 'n3', http = 'c:1', quic = 'c:2' }]
";

const ONE_NODE: &str = "
cluster = 'dev'
partitions = 4
region = [{ id = 'eu', node = [{ id = 'n1', http = 'a:1', quic = 'a:2' }] }]
";

fn member(node: &str, incarnation: u32) -> MemberId {
    MemberId {
        node: node.parse().unwrap(),
        incarnation: Incarnation(incarnation),
    }
}

fn write(store: &MemoryStore, key: &[u8], value: &[u8]) {
    let mut set = WriteSet::new();
    set.put(Family::Meta, key, value);
    store.write(&[set], Durability::Synced).unwrap();
}

struct World {
    certificates: Cluster,
    addresses: Addresses,
    config: ClusterConfig,
}

/// A node that is joining its region.
struct StartingNode {
    joining: tokio::task::JoinHandle<Result<Joined, StartError>>,
    quic: Arc<QuicNetwork>,
}

impl World {
    fn new(regions: &str) -> Self {
        Self {
            certificates: Cluster::new("dev"),
            addresses: Addresses::default(),
            config: ClusterConfig::parse("regions.toml", regions).unwrap(),
        }
    }

    /// Reads the node's identity from `disk`, or creates it at wall time `second` if the disk is
    /// empty.
    fn identify(&self, node: &str, disk: &MemoryStore, second: u64) -> Identity {
        let expected = ExpectedIdentity {
            cluster: self.config.cluster,
            region: "eu".parse().unwrap(),
            node: node.parse().unwrap(),
            partitions: self.config.partitions,
            now: WallTime::from_micros(second * 1_000_000),
        };
        check_or_create(disk, Path::new("memory"), &expected).unwrap()
    }

    /// Starts a node on `disk`. If the disk is empty, its identity is created at wall time
    /// `second`.
    fn start(&self, node: &str, disk: &Arc<MemoryStore>, second: u64) -> StartingNode {
        let quic = self.certificates.bind("eu", node);
        let identity = self.identify(node, disk, second);
        let address = quic.local_address().to_string();
        self.addresses.lock().unwrap().insert(identity.node, address);
        let ports = quic_ports(disk, &quic, &self.addresses);
        let config = self.config.clone();
        let joining = tokio::spawn(async move { join_region(&config, &identity, &ports).await });
        StartingNode { joining, quic }
    }

    fn start_all(&self, disks: &[Arc<MemoryStore>; 3]) -> [StartingNode; 3] {
        ["n1", "n2", "n3"].map(|node| {
            let disk = &disks[usize::from(node.as_bytes()[1] - b'1')];
            self.start(node, disk, 900)
        })
    }
}

impl StartingNode {
    async fn joined(self) -> (Joined, Arc<QuicNetwork>) {
        (within(self.joining).await.unwrap().unwrap(), self.quic)
    }

    async fn expect_error(self) -> String {
        let result = within(self.joining).await.unwrap();
        result.err().expect("startup must fail").to_string()
    }

    /// Asserts that the node is still waiting after 700 ms.
    async fn assert_waiting(&mut self) {
        let waited = tokio::time::timeout(Duration::from_millis(700), &mut self.joining);
        assert!(waited.await.is_err(), "the node must wait for its peers");
    }

    async fn kill(self) {
        self.joining.abort();
        assert!(within(self.joining).await.is_err());
        self.quic.shutdown().await;
    }
}

fn disks() -> [Arc<MemoryStore>; 3] {
    [1, 2, 3].map(|_| Arc::new(MemoryStore::new()))
}

/// Waits for all three nodes to join and asserts that they have the same bootstrap record.
async fn all_joined(starting: [StartingNode; 3]) -> (Vec<(Joined, Arc<QuicNetwork>)>, BootstrapRecord) {
    let mut joined = Vec::new();
    for node in starting {
        joined.push(node.joined().await);
    }
    let record = |joined: &Joined| BootstrapRecord {
        replica: joined.replica.incarnation,
        members: joined.membership.clone().unwrap().initial_members,
    };
    let first = record(&joined[0].0);
    assert!(joined.iter().all(|(joined, _)| record(joined) == first));
    (joined, first)
}

async fn stop(nodes: Vec<(Joined, Arc<QuicNetwork>)>) {
    for (joined, quic) in nodes {
        joined.peers.stop().await;
        quic.shutdown().await;
    }
}

#[tokio::test]
async fn bootstrapped_nodes_share_record_and_restart_independently() {
    let (world, disks) = (World::new(THREE_NODES), disks());
    let mut first = world.start("n1", &disks[0], 101);
    first.assert_waiting().await;
    let second = world.start("n2", &disks[1], 102);
    let third = world.start("n3", &disks[2], 103);
    let (nodes, record) = all_joined([first, second, third]).await;
    let members = [member("n1", 101), member("n2", 102), member("n3", 103)];
    assert_eq!(record.members, members.into());
    assert!(record.replica > Incarnation(103));
    assert_eq!(nodes[2].0.membership.as_ref().unwrap().local, member("n3", 103));
    stop(nodes).await;

    let alone = world.start("n2", &disks[1], 900).joined().await;
    assert_eq!(alone.0.replica.incarnation, record.replica);
    assert_eq!(
        alone.0.membership.as_ref().unwrap().initial_members,
        record.members
    );
    // A node with a replaced disk waits to be added, even if it was the initiator.
    for (node, incarnation) in [("n3", 901), ("n1", 902)] {
        let mut wiped = world.start(node, &Arc::new(MemoryStore::new()), incarnation);
        wiped.assert_waiting().await;
        wiped.kill().await;
    }
    stop(vec![alone]).await;
}

#[tokio::test]
async fn restarted_initiator_resumes_with_stored_record() {
    let (world, disks) = (World::new(THREE_NODES), disks());
    let record = BootstrapRecord {
        replica: Incarnation(777),
        members: [member("n1", 101), member("n2", 102), member("n3", 103)].into(),
    };
    for (number, disk) in (1..).zip(&disks) {
        world.identify(&format!("n{number}"), disk, 100 + number);
    }
    // The other nodes have accepted the initiator but have not received its record.
    for disk in &disks[1..] {
        let promise = BootstrapState::NoRecord(Some(member("n1", 101)));
        write(disk, &meta::bootstrap(), &encode_bootstrap(&promise));
    }
    let recorded = BootstrapState::Recorded(record.clone());
    write(&disks[0], &meta::bootstrap(), &encode_bootstrap(&recorded));
    let mut initiator = world.start("n1", &disks[0], 101);
    initiator.assert_waiting().await;
    initiator.kill().await;
    let (nodes, bootstrapped) = all_joined(world.start_all(&disks)).await;
    assert_eq!(bootstrapped, record);
    stop(nodes).await;
}

#[tokio::test]
async fn bootstrap_restarts_if_initiator_is_wiped_before_record_exists() {
    let (world, disks) = (World::new(THREE_NODES), disks());
    let mut initiator = world.start("n1", &disks[0], 101);
    let second = world.start("n2", &disks[1], 102);
    // Gives n2 time to accept this incarnation of the initiator.
    initiator.assert_waiting().await;
    initiator.kill().await;
    let initiator = world.start("n1", &Arc::new(MemoryStore::new()), 104);
    let third = world.start("n3", &disks[2], 103);
    let (nodes, record) = all_joined([initiator, second, third]).await;
    let members = [member("n1", 104), member("n2", 102), member("n3", 103)];
    assert_eq!(record.members, members.into());
    stop(nodes).await;
}

#[tokio::test]
async fn single_node_data_dir_converts_to_multi_node() {
    let (one, three) = (World::new(ONE_NODE), World::new(THREE_NODES));
    let disk = Arc::new(MemoryStore::new());
    let (joined, _quic) = one.start("n1", &disk, 101).joined().await;
    assert_eq!(joined.replica.incarnation, Incarnation(101));
    assert!(joined.membership.is_none());
    // An unused data directory can still join either a single-node or a multi-node region.
    let mut waiting = three.start("n1", &disk, 101);
    waiting.assert_waiting().await;
    waiting.kill().await;
    // Simulate a single-node region that has started and written data.
    let resynced = set_all_synced(one.config.partitions, true);
    disk.write(&[resynced], Durability::Synced).unwrap();
    write(&disk, &meta::partition_state(PartitionId(3)), b"state");
    let expected = LocalMembership {
        local: member("n1", 101),
        replica: Incarnation(101),
        initial_members: BTreeSet::new(),
    };
    // The node joins without contacting peers, and keeps its membership if they are removed from
    // the configuration.
    for world in [&three, &one, &three] {
        let (joined, quic) = world.start("n1", &disk, 101).joined().await;
        assert_eq!(joined.membership.as_ref(), Some(&expected));
        stop(vec![(joined, quic)]).await;
    }
    // A new node waits until it is added.
    let first = three.start("n1", &disk, 101).joined().await;
    let mut second = three.start("n2", &Arc::new(MemoryStore::new()), 102);
    second.assert_waiting().await;
    second.kill().await;
    stop(vec![first]).await;
}

#[tokio::test]
async fn config_without_majority_of_voters_is_rejected() {
    let (one, three) = (World::new(ONE_NODE), World::new(THREE_NODES));
    let disk = Arc::new(MemoryStore::new());
    one.identify("n1", &disk, 101);
    write(&disk, &meta::partition_state(PartitionId(3)), b"state");
    let complete = BootstrapState::Complete(BootstrapRecord {
        replica: Incarnation(777),
        members: [member("n1", 101), member("n2", 102)].into(),
    });
    write(&disk, &meta::bootstrap(), &encode_bootstrap(&complete));
    let voters: BTreeSet<RaftNodeId> = [member("n1", 101).into(), member("n2", 102).into()].into();
    let applied = StoredApplied {
        members: StoredMembers {
            nodes: voters.iter().map(|voter| (*voter, NodeRole::Active)).collect(),
            voters: vec![voters],
        },
        ..StoredApplied::default()
    };
    let mut set = WriteSet::new();
    set.put(
        Family::Raft,
        &raft::applied(REGION_GROUP),
        &encode_applied(&applied),
    );
    disk.write(&[set], Durability::Synced).unwrap();
    let error = one.start("n1", &disk, 101).expect_error().await;
    assert!(
        error.contains("regions.toml is missing voting members of this region (n2)"),
        "{error}"
    );
    stop(vec![three.start("n1", &disk, 101).joined().await]).await;
}
