//! `atoll node recover` restores a region whose nodes were destroyed (decision 0067).

use crate::harness::{Cluster, atoll, check, wait_until};
use crate::membership::nodes::wait_until_writable;

#[tokio::test(flavor = "multi_thread")]
async fn region_recovers_from_the_loss_of_two_of_three_nodes() {
    let cluster = Cluster::builder().regions(2).nodes(3).start().await;
    let nodes = cluster.nodes_of("us-east");
    let run = |arguments: &[&str]| atoll(&[arguments, &["--endpoint", &nodes[0].url()]].concat());
    wait_until_writable(&nodes[0]).await;
    nodes[0].put("kept", "value").await;
    let counter = "/v1/data/shop/bounded_counters/stock";
    nodes[0].call("PUT", counter, r#"{"value": 1}"#).await.expect(204);
    cluster.converged().await;
    let recover = ["node", "recover", "us-east-2", "us-east-3"];
    run(&recover).expect(1).expect_stderr(&["us-east-2 is reachable"]);

    // As on Kubernetes, one node is restarted automatically with an empty disk.
    for node in &nodes[1..] {
        node.kill();
        std::fs::remove_dir_all(node.data()).unwrap();
    }
    nodes[1].spawn(&[]);
    let plan = wait_until("the dry run succeeds", async || {
        let output = run(&[&recover[..], &["--dry-run"]].concat());
        check(output.code == Some(0), &output.stderr).map(|()| output.stdout)
    })
    .await;
    assert!(
        plan.contains("only replica") && plan.contains("eu-west"),
        "{plan}"
    );
    run(&recover).expect(2).expect_stderr(&["nothing was changed"]);
    let rejected = nodes[0].call("PUT", "/v1/data/shop/registers/rejected", "value");
    rejected.await.expect(503);

    let output = run(&[&recover[..], &["--yes"]].concat()).expect(0);
    assert!(output.stdout.contains("rebuilt 4 Raft groups"), "{output:?}");
    wait_until_writable(&nodes[0]).await;
    assert_eq!(nodes[0].get("kept").await.unwrap(), b"value");
    run(&["verify"]).expect(0).expect_stderr(&["0 lost, 0 unknown"]);
    // The lost nodes may have sold the last unit.
    wait_until("the rights are frozen", async || {
        let response = nodes[0].call("POST", counter, r#"{"add": -1}"#).await;
        let body = String::from_utf8_lossy(&response.body).into_owned();
        check(body.contains("bounded-counter reclaim"), body)
    })
    .await;

    nodes[2].spawn(&[]);
    for node in &nodes[1..] {
        wait_until("the replacement is added", async || {
            let output = run(&["node", "add", &node.node()]);
            check(output.code == Some(0), output.stderr)
        })
        .await;
    }
    cluster.converged().await;
    cluster.stop_and_verify().await;
}
