//! Purging at scale: disk usage and listing time after mass deletion and expiration, and the status
//! output while a region blocks purging.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Cluster, Region, atoll, check, wait_until};

const KEYS_PER_BATCH: usize = 500;

/// Sends one batch with an operation on each key of a group.
async fn send_batch(region: &Region, group: usize, operation: impl Fn(String) -> Value) {
    let keys = (0..KEYS_PER_BATCH).map(|number| format!("{{{group}}}{number}"));
    let body = json!({ "operations": keys.map(operation).collect::<Vec<_>>() });
    let response = region.call("POST", "/v1/data/shop/batch", body.to_string()).await;
    response.expect(200);
}

/// Writes `keys` registers, of which half are deleted and half expire.
async fn write_and_delete(region: &Region, keys: usize) {
    for group in 0..keys / KEYS_PER_BATCH {
        let is_deleted = group % 2 == 0;
        send_batch(region, group, |key| {
            let value = blake3::hash(key.as_bytes()).to_string();
            let mut put = json!({ "op": "put", "type": "register", "key": key, "value": value });
            if !is_deleted {
                put["ttl_seconds"] = json!(1);
            }
            put
        })
        .await;
        if is_deleted {
            send_batch(
                region,
                group,
                |key| json!({ "op": "delete", "type": "register", "key": key }),
            )
            .await;
        }
    }
}

/// Returns the size of a node's tables and write-ahead log.
fn database_bytes(region: &Region) -> u64 {
    let files = std::fs::read_dir(region.data().join("db")).unwrap().flatten();
    let is_data = |file: &std::fs::DirEntry| {
        file.path()
            .extension()
            .is_some_and(|end| end == "sst" || end == "log")
    };
    let sizes = files.filter(is_data).filter_map(|file| file.metadata().ok());
    sizes.map(|metadata| metadata.len()).sum()
}

async fn fastest_listing(region: &Region, namespace: &str) -> Duration {
    let mut fastest = Duration::MAX;
    for _ in 0..20 {
        let started = Instant::now();
        assert!(region.keys(namespace).await.is_empty());
        fastest = fastest.min(started.elapsed());
    }
    fastest
}

/// Polls a condition for up to 15 minutes.
async fn wait_long(description: &str, condition: impl AsyncFn() -> Result<(), String>) {
    let deadline = Instant::now() + Duration::from_secs(900);
    while let Err(error) = condition().await {
        assert!(
            Instant::now() < deadline,
            "timed out waiting until {description}: {error}"
        );
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Writes and deletes `keys` registers while one region is stopped, then restarts that region.
async fn purge_after_outage(keys: usize) -> Cluster {
    let cluster = Cluster::builder()
        .regions(2)
        .tables("[storage]\npurge_interval_ms = 200");
    let cluster = cluster.start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    eu.stop().await;
    write_and_delete(us, keys).await;
    wait_long("all tombstones are waiting", async || {
        let purge = us.status().await["purge"].clone();
        check(
            purge["waiting_rows"] == keys && purge["blocked_by"] == json!([eu.id]),
            purge,
        )
    })
    .await;
    let status = atoll(&["status", "--endpoint", &us.url()]).expect(0).stdout;
    assert!(
        status.contains(&format!("purging is blocked by {}", eu.id)),
        "{status}"
    );
    // Verify the purge index while it has entries.
    us.stop().await;
    atoll(&["verify", "--data", us.data().to_str().unwrap()]).expect(0);
    us.start().await;

    eu.start().await;
    wait_long("all tombstones are purged", async || {
        let purge = us.status().await["purge"].clone();
        check(purge["waiting_rows"] == 0, purge)
    })
    .await;
    cluster.converged().await;
    wait_until("no key is resurrected", async || {
        let keys = eu.keys("shop").await;
        check(keys.is_empty(), format!("{keys:?}"))
    })
    .await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn status_names_the_region_that_blocks_purging() {
    purge_after_outage(2 * KEYS_PER_BATCH)
        .await
        .stop_and_verify()
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: scripts/test --full ignored"]
async fn a_million_deleted_and_expired_keys_leave_no_trace() {
    let keys = std::env::var("PURGE_KEYS").map_or(1_000_000, |keys| keys.parse().unwrap());
    let cluster = purge_after_outage(keys).await;
    for region in cluster.regions() {
        wait_long("the disk space is reclaimed", async || {
            // Digest leaves and short Raft logs remain.
            let bytes = database_bytes(region);
            check(bytes < 4 << 20, format!("{bytes} bytes"))
        })
        .await;
        wait_long("listing is as fast as in an empty namespace", async || {
            let purged = fastest_listing(region, "shop").await;
            let empty = fastest_listing(region, "empty").await;
            check(
                purged < 2 * empty,
                format!("{purged:?}, but {empty:?} when empty"),
            )
        })
        .await;
    }
    cluster.stop_and_verify().await;
}
