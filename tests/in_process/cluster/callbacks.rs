//! Tests replication with nodes that cannot be dialed, and around links that are missing.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_runtime::env::{Connection, DialTarget, LinkError, Network};

use crate::cluster::placed_features;
use crate::harness::objects::content;
use crate::harness::{ClusterBuilder, ClusterNode, TestCluster, until};

/// A network on which some regions drop the packets of all dials.
struct Firewalled {
    inner: Arc<dyn Network>,
    regions: Vec<&'static str>,
}

#[async_trait]
impl Network for Firewalled {
    async fn dial(&self, target: &DialTarget) -> Result<Arc<dyn Connection>, LinkError> {
        if self
            .regions
            .iter()
            .any(|region| *region == target.region.as_str())
        {
            tokio::time::sleep(Duration::from_millis(1200)).await;
            return Err(LinkError::TimedOut);
        }
        self.inner.dial(target).await
    }

    async fn accept(&self) -> Option<Arc<dyn Connection>> {
        self.inner.accept().await
    }

    async fn shutdown(&self) {
        self.inner.shutdown().await;
    }
}

/// Returns a builder for a cluster in which no other region can dial `regions`.
fn behind_nat(regions: &'static [&'static str]) -> ClusterBuilder {
    TestCluster::builder().ports(move |name, mut ports| {
        ports.network = Arc::new(Firewalled {
            inner: Arc::clone(&ports.network),
            regions: regions
                .iter()
                .copied()
                .filter(|region| !name.starts_with(*region))
                .collect(),
        });
        ports
    })
}

/// Asserts that the data of a new object arrives without a read that would fetch it.
async fn assert_object_replicates(from: &ClusterNode, to: &ClusterNode, key: &str) {
    from.s3(&format!("PUT /photos/{key}"), &[], &content(key, 100_000))
        .await
        .expect(200);
    let version = from.find_object(key).await.unwrap();
    until(async || to.has_chunks(&version).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_behind_nat_replicates_in_both_directions_from_any_address() {
    let builder = behind_nat(&["eu"]).region("eu", 1).region("us", 1);
    let mut cluster = Box::pin(builder.start_with_bucket()).await;
    assert_object_replicates(&cluster[1], &cluster[0], "before").await;
    let reports_callback = async |node: &ClusterNode| {
        let status = node.request_ok("GET /v1/cluster/status", "").await.json();
        status["peers"][0]["last_error"].to_string().contains("callback")
    };
    until(async || reports_callback(&cluster[1]).await).await;
    assert!(!reports_callback(&cluster[0]).await);
    // The node restarts on another port (ntop/n2n#103).
    cluster.stop_node("eu-1").await;
    cluster.start_nodes(&["eu-1"]).await;
    assert_object_replicates(&cluster[1], &cluster[0], "in").await;
    assert_object_replicates(&cluster[0], &cluster[1], "out").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn placement_replicates_behind_nat_with_and_without_a_hub() {
    let mesh = behind_nat(&["fr"]).region("de", 1).region("fr", 3);
    let star = behind_nat(&["de", "fr"])
        .region("us", 1)
        .spoke("de", 1, &["us"])
        .spoke("fr", 1, &["us"]);
    for builder in [mesh, star] {
        let cluster = Box::pin(placed_features::start(builder)).await;
        for (from, to) in [("de-1", "fr-1"), ("fr-1", "de-1")] {
            let path = format!("/v1/data/users/registers/{from}");
            cluster.node(from).write(&format!("PUT {path}"), "v").await;
            cluster.node(to).wait_for_value(&path, "v").await;
        }
        cluster.assert_writes_replicate("global").await;
        cluster.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn object_data_travels_around_a_paused_link() {
    let builder = TestCluster::builder()
        .region("ap", 1)
        .region("eu", 1)
        .region("us", 1);
    let cluster = Box::pin(builder.start_with_bucket()).await;
    cluster[0].set_partitioned("us", true).await;
    assert_object_replicates(&cluster[0], &cluster[2], "out").await;
    assert_object_replicates(&cluster[2], &cluster[0], "in").await;
    cluster.stop().await;
}
