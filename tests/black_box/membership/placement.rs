//! Regions with more nodes than the replication factor. Each node holds a subset of the partitions
//! but serves any request, and replicas move when membership changes.

use std::sync::Arc;

use crate::harness::{Cluster, Region, atoll, check, wait_until};
use crate::membership::nodes::{add_node, wait_until_writable};

const PARTITIONS: usize = 16;
const REPLICATION_FACTOR: usize = 3;
const KEYS: usize = 64;

/// Returns the number of partition replicas on the node, according to its metrics.
pub(crate) async fn replica_count(node: &Region) -> usize {
    let metrics = node.call("GET", "/metrics", "").await.expect(200).text();
    let line = metrics
        .lines()
        .find(|line| line.starts_with("atoll_partitions_held{"));
    let count = line.and_then(|line| line.rsplit(' ').next());
    count.unwrap_or_else(|| panic!("{metrics}")).parse().unwrap()
}

/// Waits until every node holds the configuration partition and every other partition has three
/// replicas. Returns the replica count of each node.
async fn wait_for_placement(nodes: &[Arc<Region>]) -> Vec<usize> {
    let expected = (PARTITIONS - 1) * REPLICATION_FACTOR + nodes.len();
    wait_until("replicas are distributed across all nodes", async || {
        let mut shares = Vec::new();
        for node in nodes {
            shares.push(replica_count(node).await);
        }
        // Checking the total is not enough: it also matches while a new node holds only the
        // configuration partition.
        let is_distributed = shares.iter().all(|share| (2..PARTITIONS).contains(share));
        let is_complete = shares.iter().sum::<usize>() == expected;
        check(is_distributed && is_complete, format!("{shares:?}")).map(|()| shares)
    })
    .await
}

/// Asserts that every node serves every key, either locally or by forwarding.
async fn assert_all_nodes_serve_all_keys(nodes: &[Arc<Region>]) {
    for node in nodes {
        for key in 0..KEYS {
            for level in ["eventual", "local_quorum"] {
                let path = format!("/v1/data/shop/registers/key-{key}");
                let headers = [("atoll-consistency", level)];
                let read = node.try_call("GET", &path, &headers, Vec::new()).await;
                let read = read.unwrap().expect(200).text();
                assert_eq!(read, key.to_string(), "{level} at {}", node.node());
            }
        }
        let listed = node.keys("shop").await;
        let listed = listed.iter().filter(|key| key.contains("key-")).count();
        assert_eq!(listed, KEYS, "{}", node.node());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_subset_of_partitions_serve_all_keys() {
    let cluster = Cluster::builder()
        .regions(1)
        .nodes(5)
        .replication_factor(REPLICATION_FACTOR)
        .prepare()
        .await;
    let nodes = cluster.nodes_of("us-east");
    let first = &nodes[..4];
    let fifth = &nodes[4];
    let all = std::fs::read_to_string(fifth.config()).unwrap();
    let end = all.find("[[region.node]]\nid = \"us-east-5\"").unwrap();
    for node in first {
        node.edit_config(|all| all[..end].to_owned());
    }
    futures_util::future::join_all(first.iter().map(|node| node.start())).await;
    wait_until_writable(&nodes[0]).await;
    for key in 0..KEYS {
        nodes[key % 4].put(&format!("key-{key}"), key.to_string()).await;
    }
    let counts_before = wait_for_placement(first).await;
    assert_all_nodes_serve_all_keys(first).await;
    cluster.converged_among(&[0, 1, 2, 3]).await;

    // The fifth node takes over replicas from the other nodes.
    for node in first {
        node.edit_config(|_| all.clone());
        let url = node.url();
        tokio::task::block_in_place(|| atoll(&["config", "reload", "--endpoint", &url])).expect(0);
    }
    tokio::join!(fifth.start(), add_node(&nodes[0], fifth));
    let counts_after = wait_for_placement(nodes).await;
    println!("held by four nodes: {counts_before:?}, by five: {counts_after:?}");
    assert!(counts_after[..4].iter().sum::<usize>() < counts_before.iter().sum::<usize>());
    assert_all_nodes_serve_all_keys(nodes).await;

    // Losing a node loses no data.
    nodes[1].kill();
    let survivors = [0, 2, 3, 4].map(|index| Arc::clone(&nodes[index]));
    wait_until_writable(&survivors[3]).await;
    assert_all_nodes_serve_all_keys(&survivors).await;
    nodes[1].start().await;
    cluster.converged().await;
    wait_for_placement(nodes).await;
    cluster.stop_and_verify().await;
}
