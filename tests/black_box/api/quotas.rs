//! Namespace quotas in a region where no node holds every partition.

use std::sync::Arc;

use crate::harness::{Cluster, Region, check, wait_until};

/// Writes new records through each node until that node rejects one. Returns the total record
/// count.
async fn exhaust_quota(nodes: &[Arc<Region>], mut written: usize) -> usize {
    for node in nodes {
        // Nodes exchange usage once per second.
        wait_until("the quota is exhausted", async || {
            let path = format!("/v1/data/shop/registers/k{written}");
            let response = node.call("PUT", &path, "x").await;
            if response.status == 204 {
                written += 1;
                return Err(format!("{written} records written"));
            }
            response.problem(507, "quota_exceeded");
            Ok(())
        })
        .await;
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_covers_all_nodes_and_survives_restarts() {
    let cluster = Cluster::builder().regions(1).nodes(4).replication_factor(3);
    let cluster = cluster.start().await;
    let nodes = cluster.nodes();
    let quota = r#"{"quota_records": 30}"#;
    nodes[0].call("PUT", "/v1/data/shop", quota).await.expect(200);
    let written = exhaust_quota(nodes, 0).await;
    assert!(written >= 30, "{written}");
    for node in nodes {
        node.stop().await;
        node.start().await;
    }
    let written = exhaust_quota(nodes, written).await;
    for node in nodes {
        wait_until("each node reports the region's total usage", async || {
            let namespace = node.call("GET", "/v1/data/shop", "").await.expect(200).json();
            check(namespace["used_records"] == written, namespace)
        })
        .await;
    }
    for key in 0..written {
        let path = format!("/v1/data/shop/registers/k{key}");
        nodes[0].call("DELETE", &path, "").await.expect(204);
    }
    wait_until("writes are accepted again", async || {
        let response = nodes[1].call("PUT", "/v1/data/shop/registers/new", "x").await;
        check(response.status == 204, response.text())
    })
    .await;
    cluster.stop_and_verify().await;
}
