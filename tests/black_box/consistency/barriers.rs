//! A lock object guards other objects while two regions can communicate only through the home.

use std::time::{Duration, Instant};

use crate::harness::{Cluster, DELAYED_DETOURS, HttpResponse, Region, check, wait_until};

const CREATE: &[(&str, &str)] = &[("if-none-match", "*")];
/// Enough objects to span several partitions.
const STATES: usize = 6;

async fn s3(region: &Region, method: &str, key: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
    let path = format!("/v1/s3/state{key}");
    region
        .try_call(method, &path, headers, body.into())
        .await
        .unwrap()
}

/// Overwrites all guarded objects. The larger objects are stored as chunks.
async fn write_states(region: &Region, value: &str) {
    for number in 1..=STATES {
        s3(
            region,
            "PUT",
            &format!("/{number}"),
            &[],
            &value.repeat(number * 2000),
        )
        .await
        .expect(200);
    }
}

async fn create_bucket(cluster: &Cluster) {
    s3(cluster.us(), "PUT", "", &[], "").await.expect(200);
    write_states(cluster.us(), "old").await;
    cluster.converged().await;
}

/// Updates the guarded objects in eu-west, and reads them in ap-south. Returns the time until
/// ap-south had the lock.
async fn hand_over(cluster: &Cluster) -> Duration {
    let started_at = Instant::now();
    s3(cluster.eu(), "PUT", "/lock", CREATE, "eu").await.expect(200);
    write_states(cluster.eu(), "new").await;
    s3(cluster.eu(), "DELETE", "/lock", &[], "").await.expect(204);
    wait_until("the home has applied the release", async || {
        let response = s3(cluster.us(), "GET", "/lock", &[], "").await;
        check(response.status == 404, response.text())
    })
    .await;
    s3(cluster.ap(), "PUT", "/lock", CREATE, "ap").await.expect(200);
    let elapsed = started_at.elapsed();
    for number in 1..=STATES {
        let state = s3(cluster.ap(), "GET", &format!("/{number}"), &[], "")
            .await
            .expect(200);
        assert_eq!(&state.text()[..3], "new", "object {number}");
    }
    elapsed
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_holder_reads_latest_state_while_third_link_is_paused() {
    let cluster = Cluster::start_with(DELAYED_DETOURS).await;
    create_bucket(&cluster).await;
    cluster.ap().pause("eu-west").await;
    hand_over(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures latency"]
async fn failed_third_link_does_not_stall_conditional_write() {
    let link = "[[link]]\nbetween = [\"eu-west\", \"ap-south\"]\nround_trip_ms = 30\n";
    let (cluster, wan) = Cluster::start_over_wan(link).await;
    create_bucket(&cluster).await;
    wan.cut(cluster.eu(), cluster.ap()).await;
    wan.cut(cluster.ap(), cluster.eu()).await;
    let elapsed = hand_over(&cluster).await;
    // The failed connection closes after 5 seconds.
    assert!(elapsed < Duration::from_millis(4500), "{elapsed:?}");
}
