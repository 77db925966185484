//! Tests that a request forwarded to another region succeeds as long as any node in that region is
//! serving.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::config::ClusterConfig;
use crate::coordinator::RegionRoute;
use crate::model::access::Principal;
use crate::model::ids::{Key, PartitionId};
use crate::model::record::{RecordId, RecordType};
use crate::model::request::{Action, Request};
use crate::node::kit::{start, surface};
use crate::node::partial_test::quic_ports;
use crate::peers::kit_test::Addresses;
use crate::ports::link_conformance::within;
use crate::transport::test_cluster::Cluster;

const REGIONS: &str = "
cluster = 'dev'
partitions = 1
[[region]]
id = 'us'
node = [{ id = 'us-1', http = 'a:1', quic = 'a:2' }]
[[region]]
id = 'eu'
node = [
    { id = 'eu-1', http = 'b:1', quic = 'b:2' },
    { id = 'eu-2', http = 'c:1', quic = 'c:2' },
    { id = 'eu-3', http = 'd:1', quic = 'd:2' },
]
";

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
    let config = ClusterConfig::parse("regions.toml", REGIONS).unwrap();
    let (certificates, addresses) = (Cluster::new("dev"), Addresses::default());
    let starting = ["us-1", "eu-1", "eu-2", "eu-3"].map(|name| {
        let quic = certificates.bind(&name[..2], name);
        let address = quic.local_address().to_string();
        addresses.lock().unwrap().insert(name.parse().unwrap(), address);
        let ports = quic_ports(&Arc::default(), &quic, &addresses);
        start(&config, name, ports, surface())
    });
    let nodes = within(join_all(starting)).await;
    let (us, eu) = (&nodes[0], "eu".parse().unwrap());
    let is_connected = || {
        let holds = nodes
            .iter()
            .all(|node| node.context().groups.holds(PartitionId(0)));
        holds && us.context().peers.connections(&eu).len() == 3
    };
    within(async {
        while !is_connected() {
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await;

    let (route, read) = (RegionRoute::new(eu, "the home"), read());
    // Stop the nodes in the order in which they are tried.
    for connection in us.context().peers.connections(&eu) {
        let response = us.region().execute_in(&route, &read, read.timeout).await.unwrap();
        assert!(response.result.is_ok() && response.region == eu, "{response:?}");
        let mut all = nodes.iter();
        let target = all.find(|node| node.context().identity.node == connection.peer().node);
        target.unwrap().stop_admitting();
    }
    let error = us.region().execute_in(&route, &read, read.timeout).await;
    let error = error.unwrap_err().to_string();
    assert!(error.contains("eu, the home, cannot be reached"), "{error}");

    let deadline = Instant::now() + Duration::from_secs(2);
    join_all(nodes.into_iter().map(|node| node.stop(deadline))).await;
}
