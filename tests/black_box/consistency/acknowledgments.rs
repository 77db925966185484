//! An acknowledged operation has taken effect, whichever region executed the preceding operation
//! (decision 0106).

use futures_util::future::join_all;

use crate::consistency::levels::{WAN_LINKS, data_request};
use crate::harness::{Cluster, DELAYED_DETOURS, Region};

/// Adds and removes members until the region has executed a removal itself. Returns the members
/// whose removal was acknowledged.
async fn add_and_remove(region: &Region, set: usize) -> Vec<String> {
    let mut removed = Vec::new();
    for member in 0..1000 {
        let path = format!("shop/sets/s{set}/m{member}");
        data_request(region, "PUT", &path, &[], "").await.expect(204);
        let response = data_request(region, "DELETE", &path, &[], "").await.expect(204);
        removed.push(path);
        if response.header("atoll-region") == region.id {
            break;
        }
    }
    removed
}

#[tokio::test(flavor = "multi_thread")]
async fn deletes_take_effect_during_a_resync() {
    const SETS: usize = 32;
    let tables = "[[link]]\nbetween = [\"us-east\", \"eu-west\"]\nround_trip_ms = 100\n";
    let (cluster, wan) = Cluster::builder()
        .regions(2)
        .nodes(1)
        .tables(tables)
        .start_over_wan()
        .await;
    let eu = cluster.eu();
    join_all((0..SETS).map(|set| add_and_remove(cluster.us(), set))).await;
    eu.kill();
    std::fs::remove_dir_all(eu.data()).unwrap();
    wan.start_region(eu).await;
    let removed = join_all((0..SETS).map(|set| add_and_remove(eu, set))).await;
    cluster.converged().await;
    for path in removed.iter().flatten() {
        assert_eq!(data_request(eu, "GET", path, &[], "").await.status, 404, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn global_quorum_deletes_remove_writes_of_an_unreachable_region() {
    let (cluster, _wan) = Cluster::start_over_wan(&format!("{DELAYED_DETOURS}{WAN_LINKS}")).await;
    let level = [("atoll-consistency", "global_quorum")];
    let cases = [
        ("PUT", "registers/r", "old", "registers/r"),
        ("PUT", "sets/s/m", "", "sets/s/m"),
        ("PUT", "sets/whole/m", "", "sets/whole"),
        ("PUT", "maps/m/f", "1", "maps/m/f"),
        ("POST", "counters/c", r#"{"add": 1}"#, "counters/c"),
    ];
    cluster.us().pause("ap-south").await;
    for (method, written, body, deleted) in cases {
        let response = data_request(cluster.us(), method, &format!("shop/{written}"), &level, body).await;
        assert!(response.status < 300, "{}", response.text());
        data_request(cluster.ap(), "DELETE", &format!("shop/{deleted}"), &level, "")
            .await
            .expect(204);
    }
    cluster.us().resume("ap-south").await;
    cluster.converged().await;
    for (_, written, ..) in &cases[..4] {
        let response = data_request(cluster.eu(), "GET", &format!("shop/{written}"), &level, "").await;
        assert_eq!(response.status, 404, "{written}");
    }
    assert_eq!(cluster.eu().count("c").await, 0);
}
