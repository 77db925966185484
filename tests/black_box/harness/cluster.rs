//! Test clusters in a temporary directory, with one process per node. The default is three
//! single-node regions; use [`Cluster::builder`] to change it.
//!
//! With `ATOLL_TEST_NODES=3`, tests that do not set a node count get three nodes per region behind
//! a single handle. This checks that a region behaves the same whichever node receives a request.

use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::Value;
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit};

use super::command::atoll;
use super::faults::Faults;
use super::node::Node;
use super::ports::free_port;
use super::{check, wait_until};

/// Region names. Smaller clusters use a prefix of this list.
pub(super) const REGIONS: [&str; 3] = ["us-east", "eu-west", "ap-south"];

/// Maximum number of concurrent node processes, to limit CPU contention. Fits four default
/// clusters.
const PROCESSES_MAX: usize = 12;

/// One permit per node process.
static PROCESS_PERMITS: Semaphore = Semaphore::const_new(PROCESSES_MAX);

/// Counter for unique cluster names within this process.
static NEXT_CLUSTER: AtomicU32 = AtomicU32::new(0);

/// Maximum number of startup attempts when another suite takes a port first.
const ATTEMPTS_MAX: u32 = 10;

/// A test cluster. Dropping it kills its processes.
pub(crate) struct Cluster {
    pub(crate) name: String,
    /// The first node of each region.
    regions: Vec<Arc<Node>>,
    /// All nodes, grouped by region.
    nodes: Vec<Arc<Node>>,
    dir: TempDir,
    _permits: SemaphorePermit<'static>,
}

/// Configures a test cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterBuilder<'a> {
    regions: usize,
    /// Nodes per region. If `None`, a single handle represents all nodes of a region.
    nodes: Option<usize>,
    /// If `None`, every node holds every partition.
    replication_factor: Option<usize>,
    partitions: usize,
    tables: &'a str,
    /// If `None`, the cluster gets a unique name.
    name: Option<&'a str>,
    has_s3: bool,
    has_faults: bool,
}

impl<'a> ClusterBuilder<'a> {
    /// Sets the number of regions (default 3), taken in order from us-east, eu-west and ap-south.
    pub(crate) fn regions(self, regions: usize) -> Self {
        assert!((1..=REGIONS.len()).contains(&regions), "{regions} regions");
        Self { regions, ..self }
    }

    /// Sets the number of nodes per region (default 1). Every node holds every partition unless
    /// [`Self::replication_factor`] is set.
    pub(crate) fn nodes(self, nodes: usize) -> Self {
        assert!(nodes > 0, "a region needs at least one node");
        Self {
            nodes: Some(nodes),
            ..self
        }
    }

    /// Sets the number of replicas of each partition.
    pub(crate) fn replication_factor(self, replication_factor: usize) -> Self {
        let replication_factor = Some(replication_factor);
        Self {
            replication_factor,
            ..self
        }
    }

    /// Sets the number of partitions (default 16).
    pub(crate) fn partitions(self, partitions: usize) -> Self {
        Self { partitions, ..self }
    }

    /// Sets TOML tables to append to the configuration.
    pub(crate) fn tables(self, tables: &'a str) -> Self {
        Self { tables, ..self }
    }

    /// Sets the cluster name, for tests that open existing data directories.
    pub(crate) fn name(self, name: &'a str) -> Self {
        Self {
            name: Some(name),
            ..self
        }
    }

    /// Gives every node an S3 port.
    pub(crate) fn with_s3(self) -> Self {
        Self { has_s3: true, ..self }
    }

    /// Enables the injection of network, disk and clock faults. See [`Faults`].
    pub(crate) fn with_faults(self) -> Self {
        Self {
            has_faults: true,
            ..self
        }
    }

    /// Writes configuration files and certificates without starting any process.
    pub(crate) async fn prepare(self) -> Cluster {
        // A cluster that exceeds the process limit takes all permits.
        let per_region = self.nodes.unwrap_or_else(default_nodes_per_region);
        let processes = (self.regions * per_region).min(PROCESSES_MAX);
        let permits = PROCESS_PERMITS.acquire_many(u32::try_from(processes).unwrap());
        let permits = permits.await.unwrap();
        let dir = TempDir::new().unwrap();
        let number = NEXT_CLUSTER.fetch_add(1, Ordering::Relaxed);
        let name = format!("bb-{}-{number}", std::process::id());
        let name = self.name.map_or(name, str::to_owned);
        let regions = REGIONS.into_iter().take(self.regions);
        let node = |id, number| {
            let mut node = Node::new(&name, dir.path(), id, number, free_port());
            node.s3_port = self.has_s3.then(free_port);
            node.faults = self.has_faults.then(|| Faults::new(dir.path(), &node.node()));
            node
        };
        let nodes: Vec<_> = match self.nodes {
            Some(nodes) => regions
                .flat_map(|id| (1..=nodes).map(move |number| (id, number)))
                .map(|(id, number)| Arc::new(node(id, number)))
                .collect(),
            None => regions
                .map(|id| {
                    let other_nodes = (2..=per_region).map(|number| Arc::new(node(id, number)));
                    Arc::new(node(id, 1).with_other_nodes(other_nodes.collect()))
                })
                .collect(),
        };
        let text = self.config_text(&name, &nodes);
        let certificates = dir.path().join("certs");
        let certs_dir = certificates.to_str().unwrap();
        atoll(&["certs", "init", "--cluster", &name, "--dir", certs_dir]).expect(0);
        for node in nodes.iter().flat_map(|node| node.all()) {
            std::fs::write(node.config(), &text).unwrap();
            let id = node.node();
            atoll(&[
                "certs", "issue", "--region", node.id, "--node", &id, "--dir", certs_dir,
            ])
            .expect(0);
            std::fs::create_dir(node.certificates()).unwrap();
            for file in ["ca.pem".to_owned(), format!("{id}.pem"), format!("{id}.key")] {
                std::fs::copy(certificates.join(&file), node.certificates().join(&file)).unwrap();
            }
        }
        Cluster {
            name,
            regions: nodes.iter().step_by(self.nodes.unwrap_or(1)).cloned().collect(),
            nodes,
            dir,
            _permits: permits,
        }
    }

    /// Starts all nodes and waits until the regions are linked.
    pub(crate) async fn start(self) -> Cluster {
        for _ in 0..ATTEMPTS_MAX {
            let cluster = self.prepare().await;
            if cluster.try_start_all().await {
                cluster.linked().await;
                return cluster;
            }
        }
        panic!("no free ports for a cluster in {ATTEMPTS_MAX} attempts");
    }

    fn config_text(self, name: &str, nodes: &[Arc<Node>]) -> String {
        let mut text = format!("cluster = \"{name}\"\npartitions = {}\n", self.partitions);
        for region in nodes.chunk_by(|previous, next| previous.id == next.id) {
            let _ = write!(text, "\n[[region]]\nid = \"{}\"\n", region[0].id);
            let nodes: Vec<_> = region.iter().flat_map(|node| node.all()).collect();
            // In regions of up to three nodes, every node holds every partition by default.
            if let Some(replication_factor) = self
                .replication_factor
                .or(Some(nodes.len()).filter(|nodes| *nodes > 3))
            {
                let _ = writeln!(text, "replication_factor = {replication_factor}");
            }
            for node in nodes {
                let id = node.node();
                let port = node.port;
                let _ = write!(
                    text,
                    "\n[[region.node]]\nid = \"{id}\"\nhttp = \"127.0.0.1:{port}\"\nquic = \"127.0.0.1:{port}\"\n"
                );
                if let Some(port) = node.s3_port {
                    let _ = writeln!(text, "s3 = \"127.0.0.1:{port}\"");
                }
            }
        }
        text.push('\n');
        text.push_str(self.tables);
        // No load balancer is in front of these nodes, so draining is unnecessary.
        if !self.tables.contains("[http]") {
            text.push_str("\n[http]\ndrain_ms = 0\n");
        }
        text
    }
}

impl Cluster {
    /// Returns a builder that defaults to three single-node regions. Example:
    /// `Cluster::builder().regions(1).nodes(3).start().await`.
    pub(crate) fn builder<'a>() -> ClusterBuilder<'a> {
        ClusterBuilder {
            regions: REGIONS.len(),
            nodes: None,
            replication_factor: None,
            // Sixteen partitions exercise the same behavior as the default count.
            partitions: 16,
            tables: "",
            name: None,
            has_s3: false,
            has_faults: false,
        }
    }

    /// Starts three regions and waits until they are linked.
    pub(crate) async fn start() -> Self {
        Self::builder().start().await
    }

    /// Like [`Self::start`], but appends `tables` to the configuration.
    pub(crate) async fn start_with(tables: &str) -> Self {
        Self::builder().tables(tables).start().await
    }

    /// Starts only us-east, for tests of behavior that is local to a region.
    pub(crate) async fn start_one_region() -> Self {
        let cluster = Self::builder().prepare().await;
        // The other regions are down, so us-east cannot check whether they have data.
        let us = cluster.us();
        us.start_with(&["--start-empty"]).await;
        wait_for_probes(us).await;
        cluster
    }

    /// Writes configuration files and certificates for single-node regions without starting them.
    pub(crate) async fn prepare(tables: &str) -> Self {
        Self::builder().nodes(1).tables(tables).prepare().await
    }

    /// Like [`Self::start`], but always with one node per region. For tests of a node's disk,
    /// process or identity.
    pub(crate) async fn start_single_node_regions() -> Self {
        Self::builder().nodes(1).start().await
    }

    /// Starts all nodes concurrently, because a node may not serve until the rest of its region is
    /// running. Returns `false` if a port was in use.
    async fn try_start_all(&self) -> bool {
        let starting = self.nodes.iter().map(|node| async move {
            match node.try_start(&[]).await {
                Ok(()) => Ok(()),
                Err(failed) if failed.log.contains("in use") => Err(()),
                Err(failed) => panic!(
                    "{} did not start ({}): {}",
                    node.node(),
                    failed.status,
                    failed.log
                ),
            }
        });
        futures_util::future::try_join_all(starting).await.is_ok()
    }

    /// Returns the first node of each region.
    pub(crate) fn regions(&self) -> &[Arc<Node>] {
        &self.regions
    }

    /// Returns all nodes, grouped by region. `cluster.nodes()[0]` is the first node of us-east.
    pub(crate) fn nodes(&self) -> &[Arc<Node>] {
        &self.nodes
    }

    /// Returns the nodes of a region.
    pub(crate) fn nodes_of(&self, region: &str) -> &[Arc<Node>] {
        let mut regions = self.nodes.chunk_by(|previous, next| previous.id == next.id);
        let found = regions.find(|nodes| nodes[0].id == region);
        found.unwrap_or_else(|| panic!("no region {region}"))
    }

    /// Region us-east, or its first node.
    pub(crate) fn us(&self) -> &Arc<Node> {
        &self.regions[0]
    }

    /// Region eu-west, or its first node.
    pub(crate) fn eu(&self) -> &Arc<Node> {
        &self.regions[1]
    }

    /// Region ap-south, or its first node.
    pub(crate) fn ap(&self) -> &Arc<Node> {
        &self.regions[2]
    }

    /// Returns the cluster's temporary directory. Its `certs` subdirectory contains the CA.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Waits until all links are up on every node and every node passes its probe.
    pub(crate) async fn linked(&self) {
        for node in &self.nodes {
            for peer in self.regions.iter().filter(|peer| peer.id != node.id) {
                node.wait_for_link(peer.id, "up").await;
            }
        }
        self.ready().await;
    }

    /// Waits until every node passes the probe that a load balancer uses.
    pub(crate) async fn ready(&self) {
        for node in &self.nodes {
            wait_for_probes(node).await;
        }
    }

    /// Waits until all nodes have the same commits, asserts that their data is equal, and returns
    /// the digest. Also waits for pending purges, which would change the digest.
    pub(crate) async fn converged(&self) -> Value {
        let all: Vec<_> = (0..self.nodes.len()).collect();
        self.converged_among(&all).await;
        for node in self.nodes.iter().flat_map(|node| node.all()) {
            wait_until("purging is complete or blocked", async || {
                let purge = node.status_one().await["purge"].clone();
                check(
                    purge["waiting_rows"] == 0 || purge["blocked_by"][0].is_string(),
                    purge,
                )
            })
            .await;
        }
        self.converged_among(&all).await
    }

    /// Like [`Self::converged`], but only for the given indexes into [`Self::nodes`].
    pub(crate) async fn converged_among(&self, indexes: &[usize]) -> Value {
        let digests = wait_until("all nodes have the same commits", async || {
            let mut digests = Vec::new();
            for node in indexes.iter().flat_map(|index| self.nodes[*index].all()) {
                digests.push(node.try_digest().await?);
            }
            let same = digests
                .iter()
                .all(|digest| digest["vector"] == digests[0]["vector"]);
            check(same, difference(&digests)).map(|()| digests)
        })
        .await;
        for digest in &digests {
            assert_eq!(
                digest["root"],
                digests[0]["root"],
                "same commits but different data: {}",
                difference(&digests)
            );
            assert_eq!(digest["partitions"], digests[0]["partitions"]);
        }
        digests[0].clone()
    }

    /// Stops all nodes and verifies their data directories.
    pub(crate) async fn stop_and_verify(&self) {
        for node in &self.nodes {
            node.stop().await;
        }
        for node in self.nodes.iter().flat_map(|node| node.all()) {
            let data = node.data();
            let output = atoll(&["verify", "--data", data.to_str().unwrap()]);
            assert_eq!(
                output.code,
                Some(0),
                "{}: {} {}",
                node.node(),
                output.stdout,
                output.stderr
            );
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                node.print_logs();
            }
        }
    }
}

/// Returns the number of nodes per region for tests that do not set it.
fn default_nodes_per_region() -> usize {
    let Ok(text) = std::env::var("ATOLL_TEST_NODES") else {
        return 1;
    };
    let nodes = text.parse().ok().filter(|nodes| (1..=7).contains(nodes));
    nodes.unwrap_or_else(|| panic!("ATOLL_TEST_NODES is {text:?}: use a number from 1 to 7"))
}

/// Describes the partitions whose version vectors or digests differ.
fn difference(digests: &[Value]) -> String {
    let count = digests[0]["vector"].as_array().unwrap().len();
    let mut text = String::new();
    for partition in 0..count {
        let values_of = |name: &str| {
            digests
                .iter()
                .map(|digest| &digest[name][partition])
                .collect::<Vec<_>>()
        };
        let vectors = values_of("vector");
        let sums = values_of("partitions");
        if vectors.iter().any(|vector| *vector != vectors[0]) || sums.iter().any(|sum| *sum != sums[0]) {
            let _ = writeln!(text, "partition {partition}: {vectors:?} {sums:?}");
        }
    }
    text
}

/// Waits until every node that receives the requests of `target` passes a load balancer's probe.
async fn wait_for_probes(target: &Node) {
    for node in target.all() {
        wait_until(&format!("{} passes its probe", node.node()), async || {
            let probe = node.try_call_one("GET", "/health/region", &[], Vec::new()).await;
            let probe = probe.map_err(|error| error.to_string())?;
            check(probe.status == 200, probe.text())
        })
        .await;
    }
}
