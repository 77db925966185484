//! The exposure does not report safety while the region with the second copy is down.

use super::metrics::value;
use crate::harness::{Cluster, Region, atoll, check, wait_until};

async fn wait_for_measured_partitions(node: &Region, is_expected: impl Fn(f64) -> bool) {
    wait_until("the expected partitions are measured", async || {
        let metrics = node.fetch(&format!("{}/metrics", node.url())).await.text();
        let measured = value(&metrics, "atoll_exposure_measured_partitions", &[]);
        check(is_expected(measured), measured)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exposure_is_unverified_while_the_other_region_is_down() {
    let cluster = Cluster::builder().regions(2).nodes(1).start().await;
    let us = cluster.us();
    let run = |command: &str| atoll(&[command, "--endpoint", &us.url()]);
    us.put("key", "value").await;
    cluster.converged().await;
    wait_for_measured_partitions(us, |measured| measured > 0.0).await;

    cluster.eu().kill();
    us.wait_for_link("eu-west", "down").await;
    let status = run("status").stdout;
    let warning = "us-east: the exposure is unverified: data that was replicated only to eu-west";
    assert!(status.contains(warning), "{status}");
    assert!(!status.contains("no data exists only"), "{status}");
    wait_for_measured_partitions(us, |measured| measured < 1.0).await;
    run("digest").expect(1);

    cluster.eu().start().await;
    wait_for_measured_partitions(us, |measured| measured > 0.0).await;
    let status = run("status").stdout;
    assert!(!status.contains("unverified"), "{status}");
}
