//! A region that restarts on an empty disk gets a new replica ID and recovers its replicated writes
//! from its peers.

use std::sync::Arc;

use crate::harness::{Cluster, Region, check, wait_until};

/// Allows the logs to become empty.
pub(crate) const NO_FEED_HISTORY: &str = "[replication]\nfeed_retention_ms = 0\n";

#[tokio::test(flavor = "multi_thread")]
async fn region_on_empty_disk_recovers_as_new_incarnation() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    // While ap-south is down, eu-west retains all of the following writes in its log.
    ap.kill();
    for number in 0..20 {
        us.put(&format!("k{number}"), "of the first life").await;
        us.add("counter", 1).await;
    }
    eu.add("counter", 100).await;
    cluster.converged_among(&[0, 1]).await;
    let first_incarnation = us.status().await["incarnation"].as_u64().unwrap();

    us.kill();
    std::fs::remove_dir_all(us.data()).unwrap();
    // Incarnation numbers have a resolution of one second.
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    us.start().await;
    assert!(us.status().await["incarnation"].as_u64().unwrap() > first_incarnation);
    // Writes before recovery completes. The new dots must not collide with those of the first
    // incarnation.
    us.put("k0", "of the second life").await;
    us.add("counter", 1000).await;
    cluster.converged_among(&[0, 1]).await;
    ap.start().await;
    cluster.converged().await;
    for region in cluster.regions() {
        assert_eq!(
            region.get("k1").await.unwrap(),
            b"of the first life",
            "{}",
            region.id
        );
        assert_eq!(region.get("k0").await.unwrap(), b"of the second life");
        assert_eq!(region.count("counter").await, 1120);
    }
    cluster.stop_and_verify().await;
}

/// Waits until the regions' logs are empty, so that log shipping cannot recover earlier writes.
async fn wait_for_log_truncation(regions: &[&Arc<Region>]) {
    for region in regions {
        wait_until("the log is truncated", async || {
            let bytes = region.status().await["log_bytes"].clone();
            check(bytes == 0, format!("{bytes} bytes"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_region_resyncs_without_reporting_keys_as_absent() {
    assert_resync_after_disk_loss(Cluster::builder().nodes(1).tables(NO_FEED_HISTORY).start().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_node_region_resyncs_after_losing_all_disks() {
    assert_resync_after_disk_loss(Cluster::builder().nodes(3).tables(NO_FEED_HISTORY).start().await).await;
}

async fn assert_resync_after_disk_loss(cluster: Cluster) {
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    us.call("PUT", "/v1/data/shop", r#"{"conflict_policy": "siblings"}"#)
        .await
        .expect(200);
    for number in 0..100 {
        us.put(&format!("k{number}"), format!("v{number}")).await;
    }
    us.change_set("set", &["a", "b", "c"], &[]).await;
    us.change_set("set", &[], &["b"]).await;
    eu.add("counter", 7).await;
    ap.add("counter", 30).await;
    // A delete that has not observed the value would leave it as a sibling.
    cluster.converged().await;
    eu.delete("k99").await;
    cluster.converged().await;
    wait_for_log_truncation(&[us, eu]).await;

    let lost = cluster.nodes_of("ap-south");
    for node in lost {
        node.kill();
        std::fs::remove_dir_all(node.data()).unwrap();
    }
    futures_util::future::join_all(lost.iter().map(|node| node.start())).await;
    // Sends requests immediately after the restart, while other regions write.
    let if_absent = ("if-none-match", "*");
    let path = "/v1/data/shop/registers/k1";
    let response = ap
        .try_call("PUT", path, &[if_absent], b"mine".to_vec())
        .await
        .unwrap();
    response.problem(412, "precondition_failed");
    assert_eq!(ap.get("k0").await.unwrap(), b"v0");
    assert_eq!(ap.count("counter").await, 37);
    us.put("k2", "later").await;
    ap.put("k3", "from ap").await;

    ap.wait_for_state("healthy").await;
    cluster.converged().await;
    assert_eq!(ap.get("k1").await.unwrap(), b"v1");
    assert_eq!(ap.get("k2").await.unwrap(), b"later");
    assert_eq!(ap.get("k99").await, None);
    assert_eq!(ap.members("set").await, ["a", "c"]);
    assert_eq!(us.get("k3").await.unwrap(), b"from ap");
    assert_eq!(ap.add("counter", 1).await, 38);
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_region_waits_for_a_region_that_may_have_its_data() {
    let cluster = Cluster::builder().nodes(1).tables(NO_FEED_HISTORY).start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    ap.put("k", "v").await;
    cluster.converged().await;
    wait_for_log_truncation(&[ap]).await;
    for region in cluster.regions() {
        region.kill();
    }
    // Two regions lose their disks while the third is down.
    for region in [us, eu] {
        std::fs::remove_dir_all(region.data()).unwrap();
        region.start().await;
    }
    wait_until("us-east reports that it is waiting for ap-south", async || {
        let status = us.status().await.to_string();
        check(status.contains("waiting for ap-south"), status)
    })
    .await;
    let path = "/v1/data/shop/registers/k";
    let timeout = ("atoll-timeout-ms", "300");
    for method in ["GET", "PUT"] {
        let response = us
            .try_call(method, path, &[timeout], b"w".to_vec())
            .await
            .unwrap();
        response.problem(503, "unavailable");
    }
    us.call("GET", "/health/region", "").await.expect(503);
    ap.start().await;
    assert_eq!(us.get("k").await.unwrap(), b"v");
    cluster.converged().await;
    cluster.stop_and_verify().await;
}
