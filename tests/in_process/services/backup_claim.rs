//! Ownership of a backup across reboots and block-level copies, which real processes cannot emulate.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::model::partitions::SYSTEM_PARTITION;
use atoll_core::model::services::BackupState;
use atoll_core::model::services::ownership::Tenure;
use tempfile::{TempDir, tempdir};

use crate::harness::{ClusterBuilder, TestCluster};
use crate::services::backup::{WRITER, finish_in, run, table};

/// Returns a region in which every start of a node is a new boot with the same data directory.
fn rebooting(target: &TempDir, nodes: usize) -> ClusterBuilder {
    static BOOTS: AtomicU64 = AtomicU64::new(0);
    let builder = TestCluster::builder().region("us", nodes).partitions(1);
    builder.tables(&table(target, WRITER)).ports(|_, mut ports| {
        ports.fingerprint.mount = BOOTS.fetch_add(1, Ordering::Relaxed);
        ports
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "restarts the leader three times"]
async fn ownership_survives_reboots_of_the_leader() {
    let target = tempdir().unwrap();
    let mut cluster = rebooting(&target, 3).start().await;
    for _ in 0..3 {
        run(&cluster[0], "create").await;
        let leader = cluster.leader_among(&[0, 1, 2], SYSTEM_PARTITION).await;
        let name = cluster[leader].id.to_string();
        cluster.stop_node(&name).await;
        cluster.start_nodes(&[&name]).await;
    }
    run(&cluster[0], "create").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "waits for a lease of 30 seconds"]
async fn exact_copy_of_a_running_owner_is_rejected_but_a_reboot_is_not() {
    let target = tempdir().unwrap();
    let mut original = rebooting(&target, 1).start().await;
    run(&original[0], "create").await;
    let mut clone = rebooting(&target, 1).prepare();
    clone.replace_disk("us-1", original.disk("us-1").snapshot());
    clone.start_nodes(&["us-1"]).await;
    let job = finish_in(&clone[0], "main", "create").await;
    assert!(
        job["message"]
            .to_string()
            .contains("is running in another cluster"),
        "{job}"
    );

    original.stop_node("us-1").await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    original.start_nodes(&["us-1"]).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    run(&original[0], "create").await;
    assert_eq!(finish_in(&clone[0], "main", "create").await["state"], "failed");
    clone.stop().await;
    original.stop().await;
}

#[test]
fn provisional_owner_cannot_shorten_the_retention() {
    let ms = Duration::from_millis;
    let tenure = Tenure::Provisional { remaining_ms: 7 };
    let mut state = BackupState::default();
    assert_eq!(state.retention(ms(1), tenure, 40), ms(40));
    assert_eq!(state.retention(ms(30), Tenure::Confirmed, 40), ms(30));
    assert_eq!(state.retention(ms(1), tenure.after(ms(6)), 40), ms(30));
    assert_eq!(state.retention(ms(1), tenure.after(ms(7)), 40), ms(1));
}
