//! During a long peer outage, the log grows only to its retention limit. The peer later catches up
//! with a resync.

use crate::harness::{Cluster, check, wait_until};

/// The smallest retention limit that the configuration accepts.
const LIMIT: &str = "[replication]\nlog_retention_bytes = 67108864\n";
const MIB: usize = 1024 * 1024;

#[tokio::test(flavor = "multi_thread")]
async fn peer_resyncs_after_outage_exceeds_log_retention() {
    let cluster = Cluster::builder().nodes(1).tables(LIMIT).start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    ap.kill();
    for number in 0..96 {
        us.put(&format!("large-{number}"), vec![number; MIB]).await;
    }
    us.wait_for_link("ap-south", "resync").await;
    wait_until("the log is under its limit", async || {
        let bytes = us.status().await["log_bytes"].as_u64().unwrap_or(u64::MAX);
        check(bytes <= 64 * MIB as u64, format!("{bytes} bytes"))
    })
    .await;
    us.put("after", "v").await;
    cluster.converged_among(&[0, 1]).await;
    assert_eq!(eu.get("large-0").await.unwrap(), vec![0; MIB]);
    // A resync covers the truncated entries. It must keep the peer's local writes and apply deletes
    // from other regions.
    us.delete("large-1").await;
    ap.start().await;
    ap.put("from ap", "v").await;
    ap.wait_for_state("healthy").await;
    cluster.converged().await;
    assert_eq!(ap.get("large-0").await.unwrap(), vec![0; MIB]);
    assert_eq!(ap.get("large-1").await, None);
    assert_eq!(us.get("from ap").await.unwrap(), b"v");
    us.wait_for_link("ap-south", "up").await;
}
