//! Tests of the size limits and the purging of a log that several partitions share.

use std::time::Duration;

use atoll_core::model::limits;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{
    GROUP, assert_recovers, assert_value, purge_logs, region, region_with_short_logs, register, settle,
    snapshots_received, start_stalled_snapshot, write, write_all,
};

/// Each proposal exceeds the size limit of a batch.
///
/// <https://github.com/redpanda-data/redpanda/issues/1503>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_of_maximum_size_do_not_block_the_group() {
    let cluster = region(3).start().await;
    for value in ["x".repeat(limits::VALUE_BYTES_MAX), "small".to_owned()] {
        join_all(GROUP.partitions().map(|id| write(&cluster[0], id, &value))).await;
        join_all(GROUP.partitions().map(|id| assert_value(&cluster, id, &value))).await;
    }
    cluster.converge().await;
    cluster.stop().await;
}

/// <https://github.com/cockroachdb/cockroach/issues/8639>
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: scripts/test --full ignored"]
async fn writes_during_a_slow_snapshot_do_not_cause_another_snapshot() {
    let mut cluster = region_with_short_logs(3).start().await;
    write_all(&cluster, "value").await;
    settle(&cluster).await;
    let stall = start_stalled_snapshot(&mut cluster).await;
    // Exceed the log's entry limit, and span several of the once-per-second compactions.
    let started = Instant::now();
    let mut rounds = 0;
    while rounds < 30 || started.elapsed() < Duration::from_secs(3) {
        join_all(GROUP.partitions().map(|id| write(&cluster[0], id, "value"))).await;
        rounds += 1;
    }
    drop(stall);
    assert_recovers(&cluster, "value").await;
    let received = snapshots_received(cluster.node("eu-3"));
    assert!(
        (1..=GROUP.partition_count() as u64).contains(&received),
        "{received} snapshots"
    );
    // The completed snapshot must not keep pinning the log.
    purge_logs(&cluster).await;
    cluster.stop().await;
}

/// A replica applies no entries until the snapshots of all partitions in its group have arrived.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_do_not_wait_for_a_slow_snapshot() {
    let mut cluster = region_with_short_logs(3).start().await;
    write_all(&cluster, "before").await;
    settle(&cluster).await;
    let stall = start_stalled_snapshot(&mut cluster).await;
    write_all(&cluster, "after").await;
    let receiver = cluster.node("eu-3");

    // The first partition has its snapshot, and the last partition does not.
    for partition in [GROUP.first, GROUP.last] {
        let path = register(receiver, partition);
        let read = receiver.get("local_quorum", &path).await;
        assert_eq!(read.expect(200).body, "after");
    }
    let listing = receiver.get("local_quorum", "/v1/data/shop/registers").await;
    let page = listing.expect(200).json();
    assert_eq!(page["keys"].as_array().unwrap().len(), 16, "{page}");
    drop(stall);
    cluster.stop().await;
}
