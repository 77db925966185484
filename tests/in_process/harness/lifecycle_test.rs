//! Tests restarting the nodes of a test cluster and replacing their disks.

use super::{Disk, TestCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_replicate_after_nodes_restart() {
    let mut cluster = TestCluster::two_regions().start().await;
    cluster.assert_writes_replicate("before").await;
    for name in ["eu-1", "us-1"] {
        cluster.stop_node(name).await;
        cluster.start_nodes(&[name]).await;
        cluster.assert_writes_replicate(name).await;
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_node_serves_kept_restored_or_wiped_disk() {
    let mut cluster = TestCluster::single_node().start().await;
    cluster[0].write("PUT /v1/data/shop/registers/old", "v").await;
    let snapshot = cluster[0].disk.snapshot();
    cluster[0].write("PUT /v1/data/shop/registers/new", "v").await;
    let kept = cluster[0].disk.clone();
    for (disk, old, new) in [
        (kept, 200, 200),
        (snapshot, 200, 404),
        (Disk::default(), 404, 404),
    ] {
        cluster.stop_node("us-1").await;
        cluster.replace_disk("us-1", disk);
        cluster.start_nodes(&["us-1"]).await;
        for (key, status) in [("old", old), ("new", new)] {
            let target = format!("GET /v1/data/shop/registers/{key}");
            cluster[0].api(&target, &[], "").await.expect(status);
        }
    }
    cluster.stop().await;
}
