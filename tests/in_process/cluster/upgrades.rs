//! Tests feature levels in clusters whose nodes emulate different releases.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_core::model::cluster::{FeatureLevel, LevelState};
use atoll_node::NodePorts;
use atoll_runtime::env::store::{Durability, Store as _};
use parking_lot::Mutex;

use crate::harness::{ClusterNode, Disk, TestCluster, check, until, wait_until};

const OLD: FeatureLevel = FeatureLevel::OLDEST;
const NEW: FeatureLevel = FeatureLevel::LATEST;
const FINALIZE: &str = "POST /v1/cluster/upgrade/finalize";
const NODES: [&str; 4] = ["eu-1", "us-1", "us-2", "us-3"];

struct MixedCluster {
    cluster: TestCluster,
    /// The nodes that start with the previous release.
    outdated: Arc<Mutex<BTreeSet<&'static str>>>,
}

impl MixedCluster {
    async fn start(outdated: &[&'static str]) -> Self {
        let outdated = Arc::new(Mutex::new(BTreeSet::from_iter(outdated.iter().copied())));
        let shared = Arc::clone(&outdated);
        let builder = TestCluster::builder().region("eu", 1).region("us", 3);
        let builder = builder.ports(move |name, ports| NodePorts {
            supported_level: if shared.lock().contains(name) { OLD } else { NEW },
            ..ports
        });
        let mut cluster = builder.prepare();
        cluster.start_new_nodes(&NODES).await;
        until(async || {
            cluster
                .nodes()
                .iter()
                .all(|node| !node.handles().peers.list().is_provisional())
        })
        .await;
        cluster.converge().await;
        Self { cluster, outdated }
    }

    /// Starts a cluster with the previous release, and upgrades all nodes without finalizing.
    async fn upgraded() -> Self {
        let mut mixed = Self::start(&NODES).await;
        for name in NODES {
            mixed.restart(name, NEW).await;
        }
        mixed.wait_for_status("state", "ready").await;
        mixed
    }

    async fn restart(&mut self, name: &'static str, level: FeatureLevel) {
        self.cluster.stop_node(name).await;
        match level {
            NEW => self.outdated.lock().remove(name),
            _ => self.outdated.lock().insert(name),
        };
        self.cluster.start_nodes(&[name]).await;
    }

    async fn wait_for_status(&self, field: &str, expected: &str) {
        wait_until(&format!("{field} contains {expected}"), async || {
            let response = self
                .cluster
                .node("us-1")
                .request_ok("GET /v1/cluster/upgrade", "")
                .await;
            let status = response.json();
            check(
                status[field].as_str().is_some_and(|text| text.contains(expected)),
                &status,
            )
        })
        .await;
    }

    async fn finalize(&self) {
        let node = self.cluster.node("us-1");
        until(async || node.request(FINALIZE, &[], "").await.status == 200).await;
        until(async || self.is_at(NEW)).await;
    }

    fn is_at(&self, expected: FeatureLevel) -> bool {
        self.cluster
            .nodes()
            .iter()
            .all(|node| level(node) == LevelState::finalized(expected))
    }
}

fn level(node: &ClusterNode) -> LevelState {
    node.handles().peers.levels.state()
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_finalizes_itself() {
    let mixed = MixedCluster::start(&[]).await;
    until(async || mixed.is_at(NEW)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_write_of_a_new_cluster_replicates_its_outcome() {
    let builder = TestCluster::builder().region("eu", 1).region("us", 1);
    // A new incarnation would also need the identity lock.
    let builder = builder.ports(|_, ports| NodePorts {
        is_replica_id_confirmed: true,
        ..ports
    });
    let mut cluster = builder.prepare();
    cluster.start_new_nodes(&["eu-1"]).await;
    // Holding this lock keeps the cluster at the initial level.
    let lock = cluster[0].handles().peers.levels.lock_identity().await;
    cluster.start_new_nodes(&["us-1"]).await;
    let target = "POST /v1/data/shop/counters/n";
    let headers = [("idempotency-key", "first"), ("atoll-timeout-ms", "200")];
    let body = r#"{"add": 7}"#;
    wait_until("the write waits for the feature level", async || {
        let response = cluster[0].request(target, &headers, body).await.expect(503);
        let problem = String::from_utf8_lossy(&response.body).into_owned();
        check(problem.contains("feature level"), &problem)
    })
    .await;
    drop(lock);
    for node in cluster.nodes() {
        let response = node.api(target, &headers, body).await.expect(200);
        assert_eq!(response.json()["value"], 7);
        cluster.converge().await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finalization_is_rejected_while_a_node_is_outdated_or_unreachable() {
    let mut mixed = MixedCluster::start(&["eu-1"]).await;
    mixed.wait_for_status("obstacle", "not supported by eu-1").await;
    assert_eq!(
        mixed.cluster.node("us-1").request(FINALIZE, &[], "").await.status,
        409
    );
    mixed.cluster.stop_node("eu-1").await;
    mixed.wait_for_status("obstacle", "no response from eu-1").await;
    assert_eq!(
        mixed.cluster.node("us-1").request(FINALIZE, &[], "").await.status,
        409
    );
    assert!(mixed.is_at(OLD));
}

#[tokio::test(flavor = "multi_thread")]
async fn finalization_waits_for_a_node_that_is_reconnecting() {
    let mixed = MixedCluster::upgraded().await;
    let eu = mixed.cluster.node("eu-1");
    eu.set_partitioned("us", true).await;
    let reconnect = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        eu.set_partitioned("us", false).await;
    };
    let (response, ()) = tokio::join!(eu.request(FINALIZE, &[], ""), reconnect);
    response.expect(200);
    until(async || mixed.is_at(NEW)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_disk_takes_the_level_of_the_cluster() {
    let mut mixed = MixedCluster::upgraded().await;
    mixed.cluster.stop_node("eu-1").await;
    mixed.cluster.start_new_nodes(&["eu-1"]).await;
    mixed.cluster.converge().await;
    mixed.wait_for_status("state", "ready").await;
    assert!(mixed.is_at(OLD));

    let before = mixed.cluster.disk("eu-1").snapshot();
    mixed.finalize().await;
    // The node must reach the level although it cannot confirm it with every other node.
    mixed.cluster.stop_node("us-3").await;
    for disk in [before, Disk::default()] {
        mixed.cluster.stop_node("eu-1").await;
        mixed.cluster.replace_disk("eu-1", disk);
        mixed.cluster.start_nodes(&["eu-1"]).await;
        until(async || mixed.is_at(NEW)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn downgrade_that_races_with_finalization_delays_the_new_formats() {
    let mut mixed = MixedCluster::upgraded().await;
    mixed.restart("eu-1", OLD).await;
    // The state after a finalization whose check preceded the downgrade.
    let table = Arc::clone(&mixed.cluster.node("us-2").coordinator().membership.region_table);
    table.raise_level(LevelState::requiring(NEW)).await.unwrap();
    until(async || {
        mixed
            .cluster
            .nodes_of("us")
            .iter()
            .all(|node| level(node).required == NEW)
    })
    .await;
    let response = mixed
        .cluster
        .node("us-1")
        .request(FINALIZE, &[("atoll-timeout-ms", "1500")], "")
        .await;
    assert_eq!(response.status, 503);
    assert!(mixed.cluster.nodes().iter().all(|node| level(node).active == OLD));
    mixed.restart("eu-1", NEW).await;
    until(async || mixed.is_at(NEW)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn evicted_region_is_fenced_although_it_missed_the_upgrade() {
    let mut mixed = MixedCluster::start(&["eu-1"]).await;
    mixed.cluster.converge().await;
    mixed.cluster.stop_node("eu-1").await;
    let node = mixed.cluster.node("us-1");
    let eu = "eu".parse().unwrap();
    until(async || {
        node.request("POST /v1/cluster/regions/eu/evict?force=true", &[], "")
            .await;
        !node.handles().peers.list().is_linked(&eu)
    })
    .await;
    mixed.finalize().await;
    mixed.cluster.start_nodes(&["eu-1"]).await;
    until(async || !mixed.cluster.node("eu-1").handles().peers.list().is_linked(&eu)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_finalized_alone_does_not_finalize_the_cluster() {
    let mut mixed = MixedCluster::upgraded().await;
    mixed.cluster.stop_node("eu-1").await;
    let disk = mixed.cluster.disk("eu-1").snapshot();
    let identity = mixed.cluster.identify("eu-1", mixed.cluster[0].now());
    let finalized = identity.with_level(LevelState::finalized(NEW)).to_write_set();
    disk.store.write(&[finalized], Durability::Synced).unwrap();
    mixed.cluster.start_nodes(&["eu-1"]).await;
    let us = mixed.cluster.nodes_of("us");
    until(async || {
        us[0]
            .request("POST /v1/cluster/regions/eu/demote", &[], "")
            .await
            .status
            == 200
    })
    .await;
    until(async || us.iter().all(|node| node.handles().peers.list().epoch().0 > 1)).await;

    mixed.cluster.stop_node("eu-1").await;
    mixed.cluster.replace_disk("eu-1", disk);
    mixed.cluster.start_nodes(&["eu-1"]).await;
    wait_until("eu-1 rejects its peers", async || {
        let status = mixed
            .cluster
            .node("eu-1")
            .request_ok("GET /v1/cluster/status", "")
            .await
            .json();
        check(status.to_string().contains("an older region list"), &status)
    })
    .await;
    assert!(
        mixed
            .cluster
            .nodes_of("us")
            .iter()
            .all(|node| level(node).required == OLD)
    );
}
