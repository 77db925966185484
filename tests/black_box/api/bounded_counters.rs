//! A bounded counter has one stock, even if several regions create it.

use crate::harness::{Cluster, Region};

const PATH: &str = "/v1/data/shop/bounded_counters/tickets";

async fn create(region: &Region, timeout_ms: &str) -> u16 {
    let headers = [("atoll-timeout-ms", timeout_ms)];
    let response = region
        .try_call("PUT", PATH, &headers, r#"{"value": 5}"#.into())
        .await;
    response.unwrap().status
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_region_cannot_create_a_second_stock() {
    let cluster = Cluster::start().await;
    let ap = cluster.ap();
    // The second round recreates the counter outside its home region.
    for creator in [cluster.us(), cluster.eu()] {
        cluster.linked().await;
        cluster.converged().await;
        ap.pause_all().await;
        assert_eq!(create(creator, "20000").await, 204);
        let isolated = create(ap, "500").await;
        assert!(matches!(isolated, 503 | 504), "status {isolated}");
        ap.call("POST", PATH, r#"{"add": -5}"#).await.expect(404);
        ap.resume_all().await;
        cluster.linked().await;
        assert_eq!(create(ap, "20000").await, 409);
        creator.call("DELETE", PATH, "").await.expect(204);
    }
}
