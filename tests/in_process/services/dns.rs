//! Tests of the node endpoints that DNS routing relies on.

use atoll_api::s3::S3Port;
use axum::body::Body;
use axum::http::Request;

use crate::harness::api_client::exchange;
use crate::harness::{TestCluster, until};

#[tokio::test(flavor = "multi_thread")]
async fn nodes_replicate_drains_and_accept_the_names_of_the_zone() {
    let tables =
        "[dns]\nzone = 'atoll.test'\nserver = [{name = 'ns.test'}]\nregion = [{id = 'us'}, {id = 'eu'}]\n";
    let mut cluster = TestCluster::two_regions()
        .tables(tables)
        .start_with_bucket()
        .await;
    let eu = &cluster[0];
    let us = cluster.node("us-1");
    us.s3("PUT /photos/cat", &[], "meow").await.expect(200);
    for (host, path) in [
        ("photos.s3.atoll.test", "/cat"),
        ("photos.s3.us.atoll.test:9101", "/cat"),
        ("s3.us.atoll.test", "/photos/cat"),
    ] {
        let request = Request::get(path).header("host", host).extension(S3Port);
        let response = exchange(us, host, request.body(Body::empty()).unwrap()).await;
        assert_eq!(response.expect(200).body, "meow");
    }
    let increment = "POST /v1/data/shop/counters/n";
    let expects_us = [("atoll-expect-region", "us")];
    eu.api(increment, &expects_us, r#"{"add": 1}"#)
        .await
        .problem(421, "wrong_region");
    assert_eq!(
        us.api(increment, &expects_us, r#"{"add": 1}"#).await.json()["value"],
        1
    );

    eu.api("POST /v1/cluster/dns/ap/drain", &[], "").await.expect(404);
    eu.api("POST /v1/cluster/dns/us/drain", &[], "").await.expect(204);
    cluster.converge().await;
    us.api("POST /v1/cluster/dns/eu/drain", &[], "").await.expect(409);
    cluster.stop_node("us-1").await;
    cluster.start_nodes(&["us-1"]).await;
    let us = cluster.node("us-1");
    until(async || us.request("GET /health/region", &[], "").await.status == 200).await;
    let health = us
        .request("GET /health/region?drained=503", &[], "")
        .await
        .expect(503);
    assert_eq!(health.json()["dns_drains"]["us"]["drained"], true);
    us.api("POST /v1/cluster/dns/us/resume", &[], "")
        .await
        .expect(204);
    let status = us.api("GET /v1/cluster/dns", &[], "").await.json();
    assert_eq!(status["regions"][0]["drained"], false);
    cluster.stop().await;
}
