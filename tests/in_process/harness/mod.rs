//! The harness for tests that run real nodes inside the test process.
//!
//! A [`TestCluster`] runs one [`ClusterNode`] per configured node. The nodes have in-memory
//! [`Disk`]s and communicate over QUIC on the loopback interface. Client requests call the HTTP
//! service directly, without a socket.
//!
//! ```ignore
//! let cluster = TestCluster::builder().region("eu", 3).region("us", 1).start().await;
//! cluster[0].write("PUT /v1/data/shop/registers/k", "v").await;
//! let us = cluster.node("us-1");
//! until(async || us.get("eventual", "/v1/data/shop/registers/k").await.body == "v").await;
//! cluster.stop().await;
//! ```
//!
//! Sockets require real time. A test of a single node can use [`ClusterBuilder::start_isolated`]
//! instead, which works with paused time. `docs/internals/testing.md` compares this harness with
//! the black-box tests and the simulation.

pub(crate) mod api_client;
mod disk;
pub(crate) mod feeds;
mod lifecycle_test;
mod node;
pub(crate) mod objects;
mod placements;
mod poll;
pub(crate) mod s3_client;
mod stall;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Index;
use std::panic::Location;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::state::Continuity;
use atoll_core::config::ClusterConfig;
use atoll_core::model::ids::{NodeId, PartitionId, RegionId};
use atoll_core::model::time::WallTime;
use atoll_net::test_network::TestNetwork;
use atoll_node::NodePorts;
use atoll_runtime::env::SystemClock;
use atoll_runtime::env::blocking::BlockingWork;
use atoll_runtime::env::link_conformance::within;
use atoll_runtime::supervision::Supervisor;
use atoll_storage::{CommitterThread, ExpectedIdentity, Identity, NoopCommitObserver, check_or_create};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde_json::json;

pub(crate) use disk::Disk;
pub(crate) use node::ClusterNode;
pub(crate) use poll::{DEADLINE, check, wait_until};
pub(crate) use stall::{Access, StallGuard};

const CLUSTER_NAME: &str = "dev";

/// Time allowed for a graceful stop. It is short because the last nodes to stop have no quorum.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Names of all consistency levels.
pub(crate) const LEVELS: [&str; 4] = ["eventual", "local_quorum", "global_quorum", "strong"];

/// Calls [`wait_until`] with a Boolean condition. The timeout message contains the caller's line.
#[track_caller]
pub(crate) fn until(mut condition: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    let description = format!("the condition at {} holds", Location::caller());
    async move {
        wait_until(&description, async || {
            check(Box::pin(condition()).await, "still false")
        })
        .await;
    }
}

type OverridePorts = Box<dyn Fn(&str, NodePorts) -> NodePorts + Send + Sync>;

/// Describes the topology, configuration and ports of a test cluster.
pub(crate) struct ClusterBuilder {
    partitions: u32,
    /// TOML tables of `regions.toml`, including the regions.
    tables: Vec<String>,
    override_ports: OverridePorts,
}

impl ClusterBuilder {
    /// Adds a region. The nodes of a region `eu` are named `eu-1`, `eu-2` and so on.
    pub(crate) fn region(mut self, id: &str, nodes: usize) -> Self {
        self.tables.push(format!("[[region]]\nid = '{id}'"));
        for number in 1..=nodes {
            // The addresses are placeholders, because `TestNetwork` resolves nodes by name.
            let name = format!("{id}-{number}");
            let node = format!("[[region.node]]\nid = '{name}'\nhttp = '{name}:1'\nquic = '{name}:2'");
            self.tables.push(node);
        }
        self
    }

    /// Adds a region that connects only to `hubs`.
    pub(crate) fn spoke(self, id: &str, nodes: usize, hubs: &[&str]) -> Self {
        let index = self.tables.len();
        let mut builder = self.region(id, nodes);
        builder.tables.insert(index + 1, format!("hubs = {hubs:?}"));
        builder
    }

    /// Sets `erasure_coding` in the regions of exactly three nodes that have been added. By default,
    /// such regions keep hot data replicated.
    pub(crate) fn erasure_coding(mut self, scheme: &str) -> Self {
        let config = self.config();
        for region in config.regions().iter().filter(|region| region.nodes().len() == 3) {
            let header = format!("[[region]]\nid = '{}'", region.id);
            for table in self.tables.iter_mut().filter(|table| **table == header) {
                *table = format!("{header}\nerasure_coding = '{scheme}'");
            }
        }
        self
    }

    /// Sets the number of partitions (default 4). Raft groups carry several partitions only if
    /// there are at least 8, or at least 16 in a region of more than three nodes.
    pub(crate) fn partitions(self, partitions: u32) -> Self {
        Self { partitions, ..self }
    }

    /// Appends TOML tables to the configuration.
    pub(crate) fn tables(mut self, tables: &str) -> Self {
        self.tables.push(tables.to_owned());
        self
    }

    /// Sets a function that replaces or wraps ports, for example to inject faults. It receives the
    /// node's name and default ports each time a node starts.
    pub(crate) fn ports(
        mut self,
        override_ports: impl Fn(&str, NodePorts) -> NodePorts + Send + Sync + 'static,
    ) -> Self {
        self.override_ports = Box::new(override_ports);
        self
    }

    /// Returns the parsed `regions.toml`.
    pub(crate) fn config(&self) -> ClusterConfig {
        let partitions = self.partitions;
        let tables = self.tables.join("\n");
        let text = format!("cluster = '{CLUSTER_NAME}'\npartitions = {partitions}\n{tables}\n");
        ClusterConfig::parse("regions.toml", &text).unwrap()
    }

    /// Creates the CA and empty disks without starting any node.
    pub(crate) fn prepare(self) -> TestCluster {
        capture_logs();
        let config = self.config();
        let disks = config
            .nodes()
            .map(|(_, node)| (node.id, Disk::default()))
            .collect();
        TestCluster {
            config,
            nodes: Vec::new(),
            network: TestNetwork::new(CLUSTER_NAME),
            disks,
            stopped_before: BTreeSet::new(),
            override_ports: self.override_ports,
        }
    }

    /// Starts all nodes, as [`TestCluster::start_nodes`] does. Requests race with the initial resync,
    /// but the first fault [waits for it](ClusterNode::wait_until_formed).
    pub(crate) async fn start(self) -> TestCluster {
        let mut cluster = self.prepare();
        let ids: Vec<NodeId> = cluster.disks.keys().copied().collect();
        let names: Vec<&str> = ids.iter().map(NodeId::as_str).collect();
        cluster.start_nodes(&names).await;
        if cluster.config.regions().len() > 1 {
            let replicas = |node: &ClusterNode| Arc::clone(&node.coordinator().executor.replicas);
            let founders: Vec<_> = cluster.nodes.iter().map(replicas).collect();
            let founders = Arc::new(Mutex::new(founders));
            for node in &mut cluster.nodes {
                node.resyncing_founders = Arc::clone(&founders);
            }
        }
        cluster
    }

    /// Starts only the first node, without sockets or threads, so that the test can pause time. The
    /// first region must have exactly one node.
    pub(crate) async fn start_isolated(self) -> ClusterNode {
        let config = self.config();
        let disk = Disk::default();
        let id = config.regions()[0].nodes()[0].id;
        let ports = (self.override_ports)(id.as_str(), disk.ports(None));
        ClusterNode::start(&config, id, disk, ports).await
    }
}

/// A cluster of real nodes in the test process. `cluster[index]` is an element of [`Self::nodes`].
pub(crate) struct TestCluster {
    /// Configuration for nodes that start from now on.
    pub(crate) config: ClusterConfig,
    nodes: Vec<ClusterNode>,
    /// The cluster's CA and node addresses, with which a test can act as a peer.
    pub(crate) network: TestNetwork,
    disks: BTreeMap<NodeId, Disk>,
    /// Nodes whose next start is a restart.
    stopped_before: BTreeSet<NodeId>,
    override_ports: OverridePorts,
}

impl TestCluster {
    /// Returns a builder without regions.
    pub(crate) fn builder() -> ClusterBuilder {
        ClusterBuilder {
            partitions: 4,
            tables: Vec::new(),
            override_ports: Box::new(|_, ports| ports),
        }
    }

    /// Returns a builder for a cluster whose only node is `us-1`.
    pub(crate) fn single_node() -> ClusterBuilder {
        Self::builder().region("us", 1)
    }

    /// Returns a builder for `eu` with three nodes and `us` with one node. This topology covers
    /// both write paths and replication between regions.
    pub(crate) fn two_regions() -> ClusterBuilder {
        Self::builder().region("eu", 3).region("us", 1).partitions(8)
    }

    /// Returns the running nodes, sorted by name. Stopping a node shifts the indexes after it.
    pub(crate) fn nodes(&self) -> &[ClusterNode] {
        &self.nodes
    }

    /// Returns the running nodes of a region.
    pub(crate) fn nodes_of(&self, region: &str) -> &[ClusterNode] {
        let region_of = |node: &ClusterNode| self.region_of(node.id.as_str());
        let mut regions = self.nodes.chunk_by(|one, next| region_of(one) == region_of(next));
        let found = regions.find(|nodes| region_of(&nodes[0]).as_str() == region);
        found.unwrap_or_else(|| panic!("no node of {region} is running"))
    }

    /// Returns a running node.
    pub(crate) fn node(&self, name: &str) -> &ClusterNode {
        &self.nodes[self.index_of(name)]
    }

    fn index_of(&self, name: &str) -> usize {
        let index = self.nodes.iter().position(|node| node.id.as_str() == name);
        index.unwrap_or_else(|| panic!("{name} is not running"))
    }

    fn region_of(&self, name: &str) -> RegionId {
        self.config.node(&node_id(name)).unwrap().0.id
    }

    /// Returns the disk of a running or stopped node.
    pub(crate) fn disk(&self, name: &str) -> &Disk {
        &self.disks[&node_id(name)]
    }

    /// Replaces the disk of a stopped node. Pass `Disk::default()` to wipe the node, or a
    /// [`Disk::snapshot`] to roll it back.
    pub(crate) fn replace_disk(&mut self, name: &str, disk: Disk) {
        let id = node_id(name);
        assert!(self.nodes.iter().all(|node| node.id != id), "{name} is running");
        self.disks.insert(id, disk);
    }

    /// Reads a node's identity from its disk. If the disk is empty, creates an identity whose
    /// incarnation derives from `now`.
    pub(crate) fn identify(&self, name: &str, now: WallTime) -> Identity {
        let expected = ExpectedIdentity {
            cluster: self.config.cluster,
            region: self.region_of(name),
            node: node_id(name),
            partitions: self.config.partitions,
            now,
        };
        check_or_create(&*self.disk(name).store, Path::new("memory"), &expected).unwrap()
    }

    /// Binds a new socket for a node and returns its ports. Only tests of individual startup steps
    /// need to call this method.
    pub(crate) fn open_ports(&self, name: &str) -> NodePorts {
        let ports = self.disk(name).ports(Some(Arc::new(SystemClock::default())));
        let committer = CommitterThread::start(Arc::clone(&ports.store), Arc::new(NoopCommitObserver));
        let is_new = matches!(
            atoll_storage::read(ports.store.as_ref(), std::path::Path::new("memory")),
            Ok(None)
        );
        let continuity = if is_new {
            Continuity::new_store()
        } else {
            Continuity::default()
        };
        let ports = NodePorts {
            continuity: Arc::new(continuity),
            supervisor: Arc::new(Supervisor::root(name)),
            store: self.disk(name).stall.wrap(Arc::clone(&ports.store)),
            committer: Arc::new(committer.unwrap()),
            network: self.network.join(self.region_of(name).as_str(), name),
            blocking: BlockingWork::Threads,
            is_replica_id_confirmed: !self.stopped_before.contains(&node_id(name)),
            ..ports
        };
        (self.override_ports)(name, ports)
    }

    /// Starts or restarts nodes concurrently and waits until they have joined their regions. Links
    /// between regions may still be down. All nodes of a new region must start in the same call.
    ///
    /// The first start of a single-node region skips the initial resync and the confirmation of its
    /// replica ID, so it does not depend on other regions. A restart skips neither.
    pub(crate) async fn start_nodes(&mut self, names: &[&str]) {
        let mut starting = Vec::new();
        for name in names {
            let id = node_id(name);
            let ports = self.open_ports(name);
            if self.stopped_before.contains(&id) {
                // `kit::start` would mark a wiped disk without an identity as resynced.
                self.identify(name, ports.clock.now());
            }
            starting.push(ClusterNode::start(
                &self.config,
                id,
                self.disk(name).clone(),
                ports,
            ));
        }
        let started = within(join_all(starting)).await;
        self.nodes.extend(started);
        self.nodes.sort_by_key(|node| node.id);
    }

    /// Like [`Self::start_nodes`], but with empty disks that need a resync, as in production.
    pub(crate) async fn start_new_nodes(&mut self, names: &[&str]) {
        for name in names {
            self.replace_disk(name, Disk::default());
            self.stopped_before.insert(node_id(name));
        }
        self.start_nodes(names).await;
    }

    /// Starts a configured node and adds it to the region of the first running node. `meanwhile`
    /// runs concurrently, on the cluster without the new node.
    pub(crate) async fn add_node(&mut self, name: &str, meanwhile: impl AsyncFnOnce(&Self)) {
        let disk = self.disk(name).clone();
        let ports = self.open_ports(name);
        let target = format!("POST /v1/cluster/nodes/{name}/add");
        let (node, (), ()) = tokio::join!(
            within(Box::pin(ClusterNode::start(
                &self.config,
                node_id(name),
                disk,
                ports
            ))),
            self.nodes[0].write(&target, ""),
            Box::pin(meanwhile(self)),
        );
        self.nodes.push(node);
        self.nodes.sort_by_key(|node| node.id);
    }

    /// Stops a node gracefully and keeps its disk.
    pub(crate) async fn stop_node(&mut self, name: &str) {
        let index = self.index_of(name);
        self.nodes[index].wait_until_formed().await;
        self.nodes.remove(index).shut_down(STOP_TIMEOUT).await;
        self.stopped_before.insert(node_id(name));
    }

    /// Stops all nodes concurrently. There is no grace period, because no node remains to take over
    /// leadership or requests.
    pub(crate) async fn stop(self) {
        join_all(self.nodes.into_iter().map(|node| node.shut_down(Duration::ZERO))).await;
    }

    /// Waits until one of the nodes at `indexes` leads `partition`, and returns that node's index.
    pub(crate) async fn leader_among(&self, indexes: &[usize], partition: PartitionId) -> usize {
        let description = format!("one of {indexes:?} leads partition {partition}");
        let leader = || {
            indexes
                .iter()
                .copied()
                .find(|index| self.nodes[*index].leads(partition))
        };
        wait_until(&description, async || leader().ok_or("no leader")).await
    }

    /// Waits until all running replicas of each partition have the same rows and version vector, and
    /// no replica needs its initial resync.
    pub(crate) async fn converge(&self) {
        let is_same = |partition: PartitionId| {
            let holders = self.nodes.iter().filter(|node| node.holds(partition));
            let views = holders.map(|node| node.partition_view(partition));
            let states: Vec<_> = views.map(|view| (view.digest_root, view.vector)).collect();
            let is_resynced = |node: &ClusterNode| node.handles().groups.is_resynced(partition);
            self.nodes.iter().all(is_resynced) && states.windows(2).all(|pair| pair[0] == pair[1])
        };
        wait_until("the replicas converge", async || {
            let different: Vec<_> = self.config.partitions.ids().filter(|id| !is_same(*id)).collect();
            check(different.is_empty(), format!("{different:?} differ"))
        })
        .await;
    }

    /// Writes a register through each running node and waits until every running node returns it.
    /// `label` is the value, and must differ between calls.
    pub(crate) async fn assert_writes_replicate(&self, label: &str) {
        for writer in &self.nodes {
            let path = format!("/v1/data/probes/registers/{}", writer.id);
            writer.write(&format!("PUT {path}"), label).await;
            for reader in &self.nodes {
                reader.wait_for_value(&path, label).await;
            }
        }
    }
}

impl Index<usize> for TestCluster {
    type Output = ClusterNode;

    fn index(&self, index: usize) -> &ClusterNode {
        &self.nodes[index]
    }
}

/// Adds the logs that `RUST_LOG` selects, if it is set, to the output of failed tests.
fn capture_logs() {
    if let Ok(filter) = tracing_subscriber::EnvFilter::try_from_default_env() {
        let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
        // Only the first test of the process installs the subscriber.
        let _ = subscriber.with_test_writer().try_init();
    }
}

fn node_id(name: &str) -> NodeId {
    name.parse().unwrap()
}

/// Writes a record of every type under `key` in the namespace `shop`.
pub(crate) async fn write_all_types(node: &ClusterNode, key: &str, value: &str) {
    for (method, kind, body) in [
        ("PUT", "registers", value.to_owned()),
        ("POST", "counters", json!({"add": 5}).to_string()),
        ("PUT", "flags", json!({"enabled": true}).to_string()),
        ("POST", "sets", json!({"add": [value]}).to_string()),
        ("POST", "maps", json!({"set": {"field": value}}).to_string()),
    ] {
        let target = format!("{method} /v1/data/shop/{kind}/{key}");
        assert!(node.api(&target, &[], &body).await.status.is_success());
    }
}
