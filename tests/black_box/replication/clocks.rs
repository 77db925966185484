//! Clock skew affects only which concurrent write wins. Replication is not delayed, and values
//! expire at the same time in all regions.

use std::time::Duration;

use tokio::time::sleep;

use crate::harness::{Cluster, check, wait_until};

/// Clock offset that exceeds the TTL of the long-lived values.
const AHEAD_MS: &str = "600000";
const BEHIND_MS: &str = "-600000";
/// TTL that outlasts the test on any machine.
const LONG_SECONDS: u64 = 300;

#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_does_not_affect_replication_or_expiry() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    us.put("k", "before").await;
    for offset in [AHEAD_MS, BEHIND_MS] {
        ap.stop().await;
        ap.start_with(&["--clock-offset-ms", offset]).await;
        ap.wait_for_state("degraded").await; // The skew has been detected.
        ap.put("k", offset).await;
        ap.add("counter", 5).await;
        cluster.converged().await;
        us.put("other", offset).await;
        for region in [us, ap] {
            for (name, seconds) in [("long", LONG_SECONDS), ("short", 1)] {
                let path = format!(
                    "/v1/data/shop/registers/{name}-{}?ttl_seconds={seconds}",
                    region.id
                );
                region.call("PUT", &path, offset).await.expect(204);
            }
        }
        cluster.converged().await;
        for region in cluster.regions() {
            for key in ["k", "other", "long-us-east", "long-ap-south"] {
                let found = region.get(key).await;
                assert_eq!(
                    found.as_deref(),
                    Some(offset.as_bytes()),
                    "{key} in {}",
                    region.id
                );
            }
            wait_until("the short-lived values expire", async || {
                let keys = region.keys("shop").await;
                check(
                    keys == ["k", "long-ap-south", "long-us-east", "other"],
                    format!("{keys:?}"),
                )
            })
            .await;
        }
    }
    // The clock is now correct, but timestamps issued during the skew are still in the future.
    ap.stop().await;
    ap.start().await;
    ap.put("k", "after").await;
    cluster.converged().await;
    assert_eq!(us.get("k").await.unwrap(), b"after");
    us.wait_for_state("healthy").await;
    ap.wait_for_state("healthy").await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_clock_of_a_single_node_destroys_no_value() {
    /// Covers several purge rounds, and the first checkpoint of the clock.
    const RUNNING_TIME: Duration = Duration::from_secs(3);
    let tables = "[storage]\npurge_interval_ms = 200\n";
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(1)
        .tables(tables)
        .start()
        .await;
    let node = cluster.us();
    let put = async |key: &str| {
        let path = format!("/v1/data/shop/registers/{key}?ttl_seconds={LONG_SECONDS}");
        node.call("PUT", &path, "value").await.expect(204);
    };
    put("before").await;
    sleep(RUNNING_TIME).await;
    node.stop().await;
    node.start_with(&["--clock-offset-ms", BEHIND_MS]).await;
    put("slow").await;
    node.stop().await;
    node.start_with(&["--clock-offset-ms", AHEAD_MS]).await;
    sleep(RUNNING_TIME).await;
    node.stop().await;
    node.start().await;
    assert_eq!(node.keys("shop").await, ["before", "slow"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "restarts a node of a three-region cluster twice"]
async fn far_future_clock_does_not_isolate_its_region() {
    const TWENTY_YEARS_MS: &str = "630720000000";
    /// Covers the first checkpoint of the clock.
    const RUNNING_TIME: Duration = Duration::from_secs(3);
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    sleep(RUNNING_TIME).await;
    for offset in [TWENTY_YEARS_MS, "0"] {
        ap.stop().await;
        ap.start_with(&["--clock-offset-ms", offset, "--new-incarnation"])
            .await;
        let path = format!("/v1/data/shop/registers/{offset}");
        ap.call("PUT", &path, "value").await.expect(204);
        wait_until("the write replicates", async || {
            check(
                us.keys("shop").await.iter().any(|key| key == offset),
                "the key is missing",
            )
        })
        .await;
    }
}
