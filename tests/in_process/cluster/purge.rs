//! Tests purging on real nodes: after deletes and expiration, with a region stopped, and across
//! resyncs and restores.

use std::time::Duration;

use atoll_core::format::keys::{RowKey, meta, purge};
use atoll_core::model::ids::PartitionId;
use atoll_core::model::limits;
use atoll_core::model::replication::TruncationPlanner;
use atoll_replication::partition::{Maintenance, PartitionMessage};
use atoll_runtime::env::store::{Family, Store as _};
use atoll_storage::partition::marks_from;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::harness::{ClusterNode, TestCluster, check, until, wait_until};

const FAST: &str = "[storage]\npurge_interval_ms = 50";
/// Enough time for many purge rounds, including a takeover.
const MANY_ROUNDS: Duration = Duration::from_secs(1);

fn path(key: &str) -> String {
    format!("/v1/data/shop/registers/{key}")
}

fn keys_in(node: &ClusterNode, family: Family, from: &[u8], to: &[u8]) -> Vec<bytes::Bytes> {
    let page = node.disk.store.view().unwrap().page(family, from, to, usize::MAX);
    page.unwrap().entries.into_iter().map(|(key, _)| key).collect()
}

/// Returns the keys of the client rows on a node's disk.
fn stored_keys(node: &ClusterNode) -> Vec<String> {
    let keys = keys_in(node, Family::Rows, &[], &[u8::MAX]).into_iter();
    let records = keys
        .map(|key| RowKey::decode(&key).unwrap().row.record)
        .filter(|record| !record.namespace.is_system());
    records.map(|record| record.key.as_str().to_owned()).collect()
}

async fn purge_status(node: &ClusterNode) -> Value {
    node.request_ok("GET /v1/cluster/status", "").await.json()["purge"].clone()
}

/// Waits until the nodes store exactly the rows with the given keys, and have nothing left to
/// purge.
async fn wait_until_purged(nodes: &[ClusterNode], live: &[&str]) {
    let idle = json!({ "waiting_rows": 0, "waiting_bytes": 0, "blocked_by": [] });
    for node in nodes {
        wait_until(&format!("{} has purged", node.id), async || {
            let keys = stored_keys(node);
            let status = purge_status(node).await;
            check(keys == live && status == idle, format!("{keys:?}, {status}"))
        })
        .await;
        for range in node.handles().partitions.ids().flat_map(purge::partition_ranges) {
            assert!(keys_in(node, Family::Meta, &range.from, &range.to).is_empty());
        }
    }
}

/// Truncates a node's logs as if they had exceeded their size limit.
async fn truncate_logs(node: &ClusterNode) {
    for (partition, handle) in node.handles().partitions.ids().zip(node.partitions().iter()) {
        until(async || {
            let view = node.partition_view(partition);
            let mut planner = TruncationPlanner::new(view.first_index, &[], &view.vector, u64::MAX);
            marks_from(&*node.disk.store, partition, view.first_index, |mark| {
                mark.index <= view.applied_index && planner.consider(&mark)
            })
            .unwrap();
            if let Some(truncation) = planner.finish() {
                handle.send(PartitionMessage::Maintain(
                    Maintenance::TruncateLog(truncation),
                    None,
                ));
            }
            view.first_index > view.applied_index
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_and_expired_records_are_purged_on_every_node() {
    let cluster = TestCluster::two_regions().tables(FAST).start().await;
    let eu = cluster.node("eu-2");
    let us = cluster.node("us-1");
    us.write(&format!("PUT {}", path("live")), "v").await;
    for (number, node) in [eu, us].into_iter().cycle().take(8).enumerate() {
        let deleted = path(&format!("d{number}"));
        let expiring = path(&format!("e{number}"));
        node.write(&format!("PUT {deleted}"), "v").await;
        node.write(&format!("DELETE {deleted}"), "").await;
        node.write(&format!("PUT {expiring}?ttl_seconds=1"), "v").await;
    }
    us.s3("PUT /photos", &[], "").await.expect(200);
    us.s3("PUT /photos/cat", &[], "meow").await.expect(200);
    us.s3("DELETE /photos/cat", &[], "").await.expect(204);
    cluster.converge().await;
    wait_until_purged(cluster.nodes(), &["live"]).await;
    cluster.converge().await;

    let create = [("if-none-match", "*")];
    eu.api(&format!("PUT {}", path("d0")), &create, "again")
        .await
        .expect(204);
    us.wait_for_value(&path("d0"), "again").await;
    cluster.stop().await;
}

/// Stops `us` with an unshipped write, deletes the key later in `eu`, and brings `us` back.
async fn stopped_region_blocks_purging(eu_nodes: usize, needs_resync: bool) {
    let regions = TestCluster::builder().region("eu", eu_nodes).region("us", 1);
    let mut cluster = regions.tables(FAST).start().await;
    for key in ["contested", "deleted"] {
        cluster[0].write(&format!("PUT {}", path(key)), "first").await;
        cluster.node("us-1").wait_for_value(&path(key), "first").await;
    }
    let us = cluster.node("us-1");
    us.set_partitioned("eu", true).await;
    us.write(&format!("PUT {}", path("contested")), "older").await;
    cluster.stop_node("us-1").await;

    let eu = &cluster[0];
    eu.write(&format!("DELETE {}", path("contested")), "").await;
    eu.write(&format!("DELETE {}", path("deleted")), "").await;
    eu.write(&format!("PUT {}?ttl_seconds=1", path("expired")), "v")
        .await;
    let bytes = 3 * limits::ROW_OVERHEAD_BYTES + "contesteddeletedexpired".len() as u64;
    let blocked = json!({ "waiting_rows": 3, "waiting_bytes": bytes, "blocked_by": ["us"] });
    for node in cluster.nodes() {
        until(async || purge_status(node).await == blocked).await;
    }
    sleep(MANY_ROUNDS).await;
    assert_eq!(stored_keys(eu).len(), 3);
    if needs_resync {
        truncate_logs(eu).await;
    }

    cluster.start_nodes(&["us-1"]).await;
    sleep(MANY_ROUNDS).await;
    assert_eq!(
        purge_status(&cluster[0]).await,
        blocked,
        "the link is still paused"
    );
    cluster.node("us-1").set_partitioned("eu", false).await;
    wait_until_purged(cluster.nodes(), &[]).await;
    cluster.converge().await;
    for node in cluster.nodes() {
        node.get("eventual", &path("contested")).await.expect(404);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_region_blocks_purging_in_a_multi_node_region() {
    stopped_region_blocks_purging(3, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn region_that_returns_through_a_resync_resurrects_nothing() {
    stopped_region_blocks_purging(1, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn eviction_releases_tombstones_once_it_is_complete() {
    let regions = TestCluster::builder()
        .region("ap", 1)
        .region("eu", 1)
        .region("us", 1);
    let mut cluster = regions.tables(FAST).start().await;
    cluster.assert_writes_replicate("connected").await;
    cluster.stop_node("ap-1").await;
    cluster.stop_node("eu-1").await;
    let us = &cluster[0];
    for node in ["ap-1", "eu-1", "us-1"] {
        us.write(&format!("DELETE /v1/data/probes/registers/{node}"), "")
            .await;
    }
    // The eviction cannot complete, because `ap` may have more changes from `eu`.
    us.write("POST /v1/cluster/regions/eu/evict?force=true", "").await;
    sleep(MANY_ROUNDS).await;
    until(async || purge_status(us).await["blocked_by"] == json!(["ap", "eu"])).await;
    assert_eq!(stored_keys(us).len(), 3);

    us.write("POST /v1/cluster/regions/ap/evict?force=true", "").await;
    wait_until_purged(cluster.nodes(), &[]).await;
    cluster.stop().await;
}

/// With a grace period instead of causal stability, this resurrects the value (scylladb#3560).
#[tokio::test(flavor = "multi_thread")]
async fn backup_from_before_a_purged_delete_resurrects_nothing() {
    let regions = TestCluster::builder().region("eu", 1).region("us", 1);
    let mut cluster = regions.tables(FAST).start().await;
    cluster[0].write(&format!("PUT {}", path("k")), "v").await;
    cluster[1].wait_for_value(&path("k"), "v").await;
    let backup = cluster.disk("us-1").snapshot();
    cluster[0].write(&format!("DELETE {}", path("k")), "").await;
    wait_until_purged(cluster.nodes(), &[]).await;
    cluster.stop_node("us-1").await;
    truncate_logs(&cluster[0]).await;

    cluster.replace_disk("us-1", backup);
    cluster.start_nodes(&["us-1"]).await;
    wait_until_purged(cluster.nodes(), &[]).await;
    cluster.converge().await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_values_release_the_quota_while_purging_is_blocked() {
    let regions = TestCluster::builder().region("eu", 1).region("us", 1);
    let mut cluster = regions.tables(FAST).start().await;
    cluster[0]
        .write("PUT /v1/data/shop", r#"{"quota_records": 2}"#)
        .await;
    cluster.converge().await;
    let has_clock = || {
        cluster[0]
            .handles()
            .peers
            .links()
            .all(|link| link.clock_offset_ms().is_some())
    };
    until(async || has_clock()).await;
    cluster.stop_node("us-1").await;
    let eu = &cluster[0];
    for key in ["a", "b"] {
        eu.write(&format!("PUT {}?ttl_seconds=3", path(key)), "v").await;
    }
    eu.request(&format!("PUT {}", path("c")), &[], "v")
        .await
        .expect(507);
    for key in ["c", "d"] {
        eu.write(&format!("PUT {}", path(key)), "v").await;
    }
    assert_eq!(stored_keys(eu).len(), 4, "the expired values left tombstones");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn node_that_has_reached_no_region_still_discards_expired_values() {
    let regions = TestCluster::builder().region("eu", 1).region("us", 1);
    let node = regions.start_isolated().await;
    node.request_ok(&format!("PUT {}?ttl_seconds=1", path("k")), "v")
        .await;
    sleep(Duration::from_secs(16)).await;
    assert_eq!(purge_status(&node).await["waiting_rows"], 1);
}

#[tokio::test(start_paused = true)]
async fn one_round_purges_several_batches_on_a_full_disk_and_spares_live_values() {
    let node = TestCluster::single_node().partitions(1).start_isolated().await;
    node.request_ok(&format!("PUT {}?ttl_seconds=1", path("renewed")), "old")
        .await;
    node.request_ok(&format!("PUT {}", path("renewed")), "new").await;
    for number in 0..=2 * limits::PURGE_ROWS_MAX {
        node.request_ok(&format!("PUT {}?ttl_seconds=1", path(&number.to_string())), "v")
            .await;
    }
    node.disk.store.mark_full();
    sleep(Duration::from_secs(6)).await;
    assert_eq!(stored_keys(&node), ["renewed"]);
    assert_eq!(keys_in(&node, Family::Names, &[], &[u8::MAX]).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn conflict_log_and_idempotency_records_follow_their_retention() {
    let retention = "[storage]\nconflict_log_retention_ms = 20000\nidempotency_retention_ms = 10000";
    let node = TestCluster::single_node()
        .tables(retention)
        .start_isolated()
        .await;
    let other = node.request_ok(&format!("PUT {}", path("other")), "v").await;
    node.request_ok(&format!("PUT {}", path("k")), "loser").await;
    // A write whose context omits the current value overrules it.
    let headers = [
        ("atoll-context", other.header("atoll-version")),
        ("idempotency-key", "once"),
    ];
    node.request(&format!("PUT {}", path("k")), &headers, "v")
        .await
        .expect(204);
    for expected in [[true, true], [true, false], [false, false]] {
        sleep(Duration::from_secs(8)).await;
        let has_keys = |family| !keys_in(&node, family, &[], &[u8::MAX]).is_empty();
        assert_eq!([Family::ConflictLog, Family::Idempotency].map(has_keys), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recreating_a_namespace_leaves_no_system_records_behind() {
    let cluster = TestCluster::two_regions().tables(FAST).start().await;
    for _ in 0..5 {
        cluster[0]
            .write(
                "PUT /v1/data/shop",
                r#"{"home_region": "eu", "quota_records": 9}"#,
            )
            .await;
        cluster[0].write("DELETE /v1/data/shop", "").await;
    }
    for node in cluster.nodes() {
        wait_until("only the drop remains", async || {
            let keys: Vec<String> = keys_in(node, Family::Rows, &[], &[u8::MAX])
                .into_iter()
                .map(|key| RowKey::decode(&key).unwrap().row.record.key.to_string())
                .filter(|key| key.contains("shop"))
                .collect();
            check(keys == ["shop:dropped"], format!("{keys:?}"))
        })
        .await;
    }
    cluster.stop().await;
}

/// Returns the stored sizes of a small commit and of the partition state that is written with it.
async fn write_sizes(node: &ClusterNode) -> (u64, usize) {
    let partition = PartitionId(0);
    let log_bytes = async || {
        node.write(&format!("PUT {}", path("k")), "v").await;
        node.get("local_quorum", &path("k")).await.expect(200);
        node.partition_view(partition).log_bytes
    };
    let before = log_bytes().await;
    let after = log_bytes().await;
    let state = node
        .disk
        .store
        .get(Family::Meta, &meta::partition_state(partition));
    (after - before, state.unwrap().unwrap().len())
}

/// Restarts `eu` repeatedly while `us` is stopped, so that each restart starts an incarnation.
async fn restarts_leave_writes_small(nodes: &[&str], restarts: usize, needs_resync: bool) {
    const COUNTER: &str = "/v1/data/shop/counters/hits";
    let regions = TestCluster::builder().region("eu", nodes.len()).region("us", 1);
    let mut cluster = regions.partitions(1).tables(FAST).start().await;
    cluster[0].write("PUT /v1/data/shop/sets/s/first", "").await;
    cluster.converge().await;
    cluster.stop_node("us-1").await;
    truncate_logs(
        &cluster[cluster
            .leader_among(&Vec::from_iter(0..nodes.len()), PartitionId(0))
            .await],
    )
    .await;
    let (commit_bytes, state_bytes) = write_sizes(&cluster[0]).await;
    for restart in 0..restarts {
        for node in nodes {
            cluster.stop_node(node).await;
        }
        cluster.start_nodes(nodes).await;
        let once = [("idempotency-key", &*restart.to_string())];
        cluster[0]
            .api(&format!("POST {COUNTER}"), &once, r#"{"add": 1}"#)
            .await
            .expect(200);
    }
    let eu = &cluster[0];
    let sizes = write_sizes(&cluster[0]).await;
    assert!(eu.partition_view(PartitionId(0)).vector.len() > restarts);
    // The size of the log is a variable-length integer in the state.
    assert!(sizes.0 == commit_bytes && sizes.1 <= state_bytes + 2, "{sizes:?}");
    // The member was added by an incarnation that the removal's dependencies do not list.
    eu.write("DELETE /v1/data/shop/sets/s/first", "").await;
    let has_unfolded_counter = |node: &ClusterNode| {
        let ranges = purge::partition_ranges(PartitionId(0));
        ranges
            .iter()
            .any(|range| !keys_in(node, Family::Meta, &range.from, &range.to).is_empty())
    };
    sleep(MANY_ROUNDS).await;
    assert!(has_unfolded_counter(eu), "the additions are not stable yet");
    if needs_resync {
        truncate_logs(eu).await;
    }

    cluster.start_nodes(&["us-1"]).await;
    until(async || !has_unfolded_counter(&cluster[0])).await;
    cluster.converge().await;
    for node in cluster.nodes() {
        assert_eq!(
            node.api(&format!("GET {COUNTER}"), &[], "").await.json()["value"],
            restarts
        );
        node.api("GET /v1/data/shop/sets/s/first", &[], "")
            .await
            .expect(404);
        let digest = node.api("GET /v1/cluster/digest", &[], "").await.json();
        assert_eq!(digest["vector"][0].as_object().unwrap().len(), 1, "{digest}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_of_a_multi_node_region_leave_writes_small() {
    restarts_leave_writes_small(&["eu-1", "eu-2", "eu-3"], 4, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resync_transfers_pruned_incarnations() {
    restarts_leave_writes_small(&["eu-1"], 4, true).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "each restart waits two seconds for the stopped region"]
async fn twenty_five_restarts_leave_writes_small() {
    restarts_leave_writes_small(&["eu-1"], 25, false).await;
}
