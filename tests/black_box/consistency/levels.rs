//! Consistency levels and sessions with 100 ms of round-trip latency between regions.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::harness::{Cluster, HttpResponse, Region, Wan, check, wait_until};

pub(crate) const WAN_LINKS: &str = "
[[link]]
between = [\"us-east\", \"eu-west\"]
round_trip_ms = 100
[[link]]
between = [\"us-east\", \"ap-south\"]
round_trip_ms = 100
[[link]]
between = [\"eu-west\", \"ap-south\"]
round_trip_ms = 100
";

pub(crate) async fn start_with_latency() -> (Cluster, Wan) {
    Cluster::start_over_wan(WAN_LINKS).await
}

pub(crate) async fn data_request(
    region: &Region,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    let path = format!("/v1/data/{path}");
    let result = region
        .try_call(method, &path, headers, body.as_bytes().to_vec())
        .await;
    result.unwrap()
}

/// Returns whether a forwarded request failed because the link was down, or was lost in flight with
/// an unknown outcome. This happens when a machine stalls for longer than the link timeout.
pub(crate) fn is_link_failure(response: &HttpResponse) -> bool {
    let messages = ["did not respond", "cannot be reached"];
    response.status == 503 && messages.iter().any(|words| response.text().contains(words))
}

/// Like [`data_request`], for requests that another region serves. Retries with the same
/// idempotency key after a [link failure](is_link_failure).
pub(crate) async fn remote_request(
    region: &Region,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    static REQUESTS: AtomicU64 = AtomicU64::new(0);
    let key = format!("request-{}", REQUESTS.fetch_add(1, Ordering::Relaxed));
    let headers = [headers, &[("Idempotency-Key", key.as_str())]].concat();
    wait_until("the target region is reachable", async || {
        let response = data_request(region, method, path, &headers, body).await;
        check(!is_link_failure(&response), response.text()).map(|()| response)
    })
    .await
}

const K: &str = "shop/registers/k";
const MAJORITY: (&str, &str) = ("Atoll-Consistency", "global_quorum");

#[tokio::test(flavor = "multi_thread")]
async fn session_reads_its_writes_in_remote_regions() {
    let (cluster, _wan) = start_with_latency().await;
    for round in 0..10 {
        let value = format!("value {round}");
        let written = data_request(cluster.us(), "PUT", K, &[], &value)
            .await
            .expect(204);
        let token = written.header("atoll-session").to_owned();
        let session = [("Atoll-Session", token.as_str())];
        for region in [cluster.eu(), cluster.ap()] {
            let read = data_request(region, "GET", K, &session, "").await.expect(200);
            assert_eq!(read.text(), value);
            // Reads a record in another, idle partition.
            let other = format!("shop/registers/other{round}");
            data_request(region, "GET", &other, &session, "")
                .await
                .expect(404);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn session_read_times_out_until_partition_heals() {
    let (cluster, wan) = start_with_latency().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    data_request(us, "PUT", K, &[], "old").await.expect(204);
    cluster.converged().await;
    // Drops all traffic from us-east. Only that direction is cut, so requests from eu-west still
    // arrive.
    let (token, rejected) = wait_until(
        "eu-west receives a request before it detects the link failure",
        async || {
            for peer in [eu, ap] {
                wan.heal(us, peer).await;
            }
            cluster.linked().await;
            for peer in [eu, ap] {
                wan.cut(us, peer).await;
            }
            let written = data_request(us, "PUT", K, &[], "new").await.expect(204);
            let token = written.header("atoll-session").to_owned();
            let waiting = [("Atoll-Session", token.as_str()), ("Atoll-Timeout-Ms", "400")];
            let rejected = data_request(eu, "GET", K, &waiting, "").await;
            match rejected.status {
                503 => Err(rejected.text()),
                _ => Ok((token, rejected.problem(504, "timeout"))),
            }
        },
    )
    .await;
    assert!(rejected.text().contains("us-east"), "{}", rejected.text());
    let bounded_read = data_request(
        eu,
        "GET",
        K,
        &[("Atoll-Max-Staleness-Ms", "300"), ("Atoll-Timeout-Ms", "1000")],
        "",
    )
    .await;
    if bounded_read.status == 200 {
        // The data may still be within the staleness bound, so wait until it is not.
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    let headers = [("Atoll-Max-Staleness-Ms", "300"), ("Atoll-Timeout-Ms", "50")];
    data_request(eu, "GET", K, &headers, "")
        .await
        .problem(503, "unavailable");
    wan.heal(us, eu).await;
    wan.heal(us, ap).await;
    // The link may have timed out and need to reconnect.
    let read = wait_until("the session read succeeds", async || {
        let read = data_request(eu, "GET", K, &[("Atoll-Session", &token)], "").await;
        match read.status {
            200 => Ok(read),
            _ => Err(read.text()),
        }
    })
    .await;
    assert_eq!(read.text(), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn global_quorum_reads_observe_global_quorum_writes() {
    let (cluster, _wan) = start_with_latency().await;
    for round in 0..5 {
        let value = format!("value {round}");
        let written = data_request(cluster.us(), "PUT", K, &[MAJORITY], &value)
            .await
            .expect(204);
        assert_eq!(written.header("atoll-consistency"), "global_quorum");
        let read = data_request(cluster.ap(), "GET", K, &[MAJORITY], "")
            .await
            .expect(200);
        assert_eq!(read.text(), value);
        let listed = data_request(cluster.eu(), "GET", "shop/registers", &[MAJORITY], "")
            .await
            .expect(200);
        assert_eq!(listed.json()["keys"][0]["key"], "k");
    }
    cluster.eu().stop().await;
    data_request(cluster.us(), "PUT", K, &[MAJORITY], "two of three")
        .await
        .expect(204);
    cluster.ap().stop().await;
    let headers = [MAJORITY, ("Atoll-Timeout-Ms", "300")];
    let timed_out = wait_until("the write is locally durable before the timeout", async || {
        let timed_out = data_request(cluster.us(), "PUT", K, &headers, "alone")
            .await
            .problem(504, "timeout");
        // The outcome is unknown if the disk takes longer than 300 ms.
        match timed_out.json()["committed_locally"].as_bool() {
            Some(is_durable) => Ok((is_durable, timed_out)),
            None => Err(timed_out.text()),
        }
    })
    .await;
    let (is_durable, timed_out) = timed_out;
    assert!(is_durable, "{}", timed_out.text());
    let session = timed_out.json()["session"].as_str().unwrap().to_owned();
    let read = data_request(cluster.us(), "GET", K, &[("Atoll-Session", &session)], "").await;
    assert_eq!(read.expect(200).text(), "alone");
    data_request(cluster.us(), "GET", K, &headers, "")
        .await
        .problem(504, "timeout");
}
