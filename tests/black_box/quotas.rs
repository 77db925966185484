//! Namespace quotas in a region where no node holds every partition.

use std::sync::Arc;

use crate::harness::{Cluster, Region, check, wait_until};

/// Writes new records through each node until that node rejects one. Returns the total record
/// count.
async fn fill(nodes: &[Arc<Region>], mut written: usize) -> usize {
    for node in nodes {
        // Nodes exchange usage once per second.
        wait_until("the quota is exhausted", async || {
            let path = format!("/v1/data/shop/registers/k{written}");
            let answer = node.call("PUT", &path, "x").await;
            if answer.status == 204 {
                written += 1;
                return Err(format!("{written} records written"));
            }
            answer.problem(507, "quota_exceeded");
            Ok(())
        })
        .await;
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_counts_what_all_nodes_have_also_when_they_were_restarted() {
    let cluster = Cluster::builder().regions(1).nodes(4).copies(3);
    let cluster = cluster.start().await;
    let nodes = cluster.nodes();
    let quota = r#"{"quota_records": 30}"#;
    nodes[0].call("PUT", "/v1/data/shop", quota).await.expect(200);
    let written = fill(nodes, 0).await;
    assert!(written >= 30, "{written}");
    for node in nodes {
        node.stop().await;
        node.start().await;
    }
    let written = fill(nodes, written).await;
    for node in nodes {
        wait_until("each node reports the region's total usage", async || {
            let shown = node.call("GET", "/v1/data/shop", "").await.expect(200).json();
            check(shown["used_records"] == written, shown)
        })
        .await;
    }
    for key in 0..written {
        let path = format!("/v1/data/shop/registers/k{key}");
        nodes[0].call("DELETE", &path, "").await.expect(204);
    }
    wait_until("writes are accepted again", async || {
        let answer = nodes[1].call("PUT", "/v1/data/shop/registers/new", "x").await;
        check(answer.status == 204, answer.text())
    })
    .await;
    cluster.stop_and_verify().await;
}
