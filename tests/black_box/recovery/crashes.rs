//! Acknowledged writes survive in every region when processes are killed under load.

use crate::harness::{Acknowledged, Cluster, Load, atoll};

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_region_crash() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let mut all = Acknowledged::default();
    for round in 0..4 {
        let label = format!("round{round}");
        let killed = Load::start(us, &label, 6);
        let other = Load::start(eu, &label, 2);
        killed.wait_for_acknowledged(150 + 100 * round).await;
        // Waits for at least one full round of writes.
        other.wait_for_acknowledged(4).await;
        us.kill();
        let killed = killed.finish().await;
        let other = other.finish().await;
        assert!(killed.rounds() > 0 && other.rounds() > 0);
        us.start().await;
        killed.assert_present_in(us).await;
        all.merge(killed);
        all.merge(other);
    }
    cluster.converged().await;
    for region in cluster.regions() {
        all.assert_matches(region).await;
    }
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_crash_of_all_regions() {
    let cluster = Cluster::start().await;
    let mut all = Acknowledged::default();
    for round in 0..2 {
        let label = format!("round{round}");
        let loads: Vec<_> = cluster
            .regions()
            .iter()
            .map(|region| Load::start(region, &label, 2))
            .collect();
        for load in &loads {
            load.wait_for_acknowledged(100).await;
        }
        for region in cluster.regions() {
            region.kill();
        }
        for load in loads {
            all.merge(load.finish().await);
        }
        // Starts in reverse order, because recovery must not depend on the startup order.
        for region in cluster.regions().iter().rev() {
            region.start().await;
        }
    }
    cluster.converged().await;
    for region in cluster.regions() {
        all.assert_matches(region).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_under_load_exits_cleanly_and_keeps_acknowledged_writes() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let load = Load::start(us, "term", 6);
    load.wait_for_acknowledged(200).await;
    us.stop().await;
    let acknowledged = load.finish().await;
    let output = atoll(&["verify", "--data", us.data().to_str().unwrap()]);
    assert_eq!(output.code, Some(0), "{} {}", output.stdout, output.stderr);
    us.start().await;
    acknowledged.assert_present_in(us).await;
    cluster.converged().await;
    for region in cluster.regions() {
        acknowledged.assert_matches(region).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_receiver_applies_everything_exactly_once() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    let load = Load::start(us, "sender", 4);
    for round in 1..=3 {
        load.wait_for_acknowledged(150 * round).await;
        ap.kill();
        ap.start().await;
    }
    let acknowledged = load.finish().await;
    cluster.converged().await;
    acknowledged.assert_matches(ap).await;
    cluster.stop_and_verify().await;
}
