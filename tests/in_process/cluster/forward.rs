//! Tests that a request forwarded to another region succeeds as long as any node in that region is
//! serving.

use std::time::Duration;

use atoll_coordinator::routing::RegionRoute;
use atoll_core::model::ids::{Key, PartitionId};
use atoll_core::model::records::{RecordId, RecordType};
use atoll_core::model::request::{Action, Request};
use atoll_core::model::security::Principal;

use crate::harness::{TestCluster, until};

fn read() -> Request {
    let record = RecordId {
        namespace: "shop".parse().unwrap(),
        record_type: RecordType::Register,
        key: Key::new("k").unwrap(),
    };
    Request {
        principal: Principal::Anonymous,
        timeout: Duration::from_secs(60),
        ..Request::new(record.namespace.clone(), Action::Get(record.row()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwarding_skips_stopping_nodes() {
    let builder = TestCluster::builder().region("us", 1).region("eu", 3);
    let cluster = builder.partitions(1).start().await;
    let us = cluster.node("us-1");
    let eu = "eu".parse().unwrap();
    until(async || {
        let holds = cluster.nodes().iter().all(|node| node.holds(PartitionId(0)));
        holds && us.connections_to("eu").len() == 3
    })
    .await;

    let route = RegionRoute::new(eu, "the home");
    let read = read();
    // Stop the nodes in the order in which they are tried.
    let regions = &us.coordinator().regions;
    for connection in us.connections_to("eu") {
        let response = regions.execute_in(&route, &read, read.timeout).await.unwrap();
        assert!(response.result.is_ok() && response.region == eu, "{response:?}");
        cluster.node(connection.peer().node.as_str()).stop_admitting();
    }
    let error = regions.execute_in(&route, &read, read.timeout).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("eu, the home, cannot be reached"), "{error}");
    cluster.stop().await;
}
