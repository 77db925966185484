//! Restore points of a backup whose writer's clock is set back.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_core::model::time::{Tick, WallTime};
use atoll_runtime::env::{Clock, SystemClock, format_wall_time};
use serde_json::Value;
use tempfile::tempdir;

use crate::harness::{ClusterNode, TestCluster, until};
use crate::services::backup::{WRITER, finish, restore_point, run, table};

const STEP: Duration = Duration::from_secs(60);
const NOTICE: &str = "dated ahead";

/// The system clock, set back by an adjustable amount.
#[derive(Default)]
struct SlowClock {
    system: SystemClock,
    behind_seconds: AtomicU64,
}

impl Clock for SlowClock {
    fn now(&self) -> WallTime {
        let behind = Duration::from_secs(self.behind_seconds.load(Ordering::Relaxed));
        self.system.now().minus(behind)
    }

    fn tick(&self) -> Tick {
        self.system.tick()
    }
}

async fn listing(node: &ClusterNode) -> Value {
    let response = node.api("GET /v1/cluster/backups", &[], "").await;
    response.expect(200).json()["backups"][0].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_that_the_clock_repeats_come_with_a_warning() {
    let target = tempdir().unwrap();
    let clock = Arc::new(SlowClock::default());
    let node_clock = Arc::clone(&clock);
    let builder = TestCluster::builder().region("us", 1).partitions(1);
    let builder = builder
        .tables(&table(&target, WRITER))
        .ports(move |_, mut ports| {
            ports.clock = Arc::<SlowClock>::clone(&node_clock);
            ports
        });
    let cluster = builder.start().await;
    let node = &cluster[0];
    node.write("PUT /v1/data/shop/registers/k", "first").await;
    run(node, "create").await;
    let first_pass = restore_point(node).await;
    run(node, "create").await;
    assert!(!listing(node).await.to_string().contains(NOTICE));

    let stepped_at = node.now();
    clock.behind_seconds.store(STEP.as_secs(), Ordering::Relaxed);
    until(async || node.now() < stepped_at.minus(STEP / 2)).await;
    run(node, "create").await;
    // The listed range seems to cover this write, which is not archived.
    node.write("PUT /v1/data/shop/registers/k", "second").await;
    let written_at = format_wall_time(node.now());
    let listed = listing(node).await;
    assert!(listed["restorable"][0]["through"].as_str().unwrap() > written_at.as_str());
    assert!(listed["warnings"].to_string().contains(NOTICE), "{listed}");

    clock.behind_seconds.store(0, Ordering::Relaxed);
    until(async || node.now() > stepped_at.plus(Duration::from_secs(1))).await;
    run(node, "create").await;
    assert!(!listing(node).await.to_string().contains(NOTICE));
    let job = finish(
        node,
        &format!("restore?namespace=shop&into=early&at={first_pass}"),
    )
    .await;
    assert!(job["examples"].to_string().contains("set back"), "{job}");
    assert_eq!(node.rows("early").await["register/k/"], "first");

    let later = restore_point(node).await;
    let job = finish(node, &format!("restore?namespace=shop&into=late&at={later}")).await;
    assert!(!job.to_string().contains("set back"), "{job}");
    assert_eq!(node.rows("late").await["register/k/"], "second");
    cluster.stop().await;
}
