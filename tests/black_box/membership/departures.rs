//! Evicts, readmits and decommissions a region with `atoll region`.

use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::Value;

use crate::harness::{Cluster, Region, atoll, atoll_with_input, check, free_port, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn region_is_evicted_readmitted_and_decommissioned() {
    let cluster = Cluster::builder().regions(2).nodes(1).prepare().await;
    for node in cluster.nodes() {
        let quic = format!("quic = \"127.0.0.1:{}\"\n", node.port);
        let s3 = format!("{quic}s3 = \"127.0.0.1:{}\"\n", free_port());
        node.edit_config(|text| text.replace(&quic, &s3));
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    cluster.linked().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let run = |node: &Region, arguments: &[&str]| {
        tokio::task::block_in_place(|| atoll(&[arguments, &["--endpoint", &node.url()]].concat()))
    };
    let path = |name: &str| cluster.dir().join(name).to_str().unwrap().to_owned();
    run(eu, &["bucket", "create", "photos"]).expect(0);
    cluster.converged().await;
    us.pause("eu-west").await;
    eu.put("unshipped", "value").await;
    let object: Vec<u8> = (0..400_000_u32).flat_map(u32::to_le_bytes).collect();
    std::fs::write(path("object"), &object).unwrap();
    run(eu, &["object", "put", &path("object"), "photos/object"]).expect(0);
    eu.kill();
    us.resume("eu-west").await;

    run(us, &["region", "evict", "eu-west", "--yes"])
        .expect(1)
        .expect_stderr(&["--force"]);
    let unconfirmed = ["region", "evict", "eu-west", "--force", "--endpoint", &us.url()];
    let unconfirmed = tokio::task::block_in_place(|| atoll_with_input(&unconfirmed, b""));
    unconfirmed
        .expect(2)
        .expect_stderr(&["photos (moving to us-east)", "pass --yes"]);
    let evicted = run(us, &["region", "evict", "eu-west", "--force", "--yes"]).expect(0);
    assert!(evicted.stdout.contains("was removed"), "{}", evicted.stdout);

    eu.spawn(&[]);
    eu.wait_for_log("atoll region readmit eu-west").await;
    let readmit = ["region", "readmit", "eu-west", "--output", &path("lost.jsonl")];
    wait_until("the region is readmitted", async || {
        let output = run(eu, &readmit);
        check(
            output.stdout.contains("was readmitted:"),
            output.stderr + &output.stdout,
        )
    })
    .await;
    let lines = std::fs::read_to_string(path("lost.jsonl")).unwrap();
    let writes: Vec<Value> = lines
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let find = |key: &str| writes.iter().find(|write| write["key"] == key).unwrap();
    assert_eq!(find("unshipped")["value"], "value");
    assert!(std::fs::read(find("object")["file"].as_str().unwrap()).unwrap() == object);

    eu.stop().await;
    std::fs::remove_dir_all(eu.data()).unwrap();
    // A paused link would not be enough, because the new node can still receive the region list.
    us.signal(Signal::STOP);
    eu.start().await;
    let unconfirmed = run(eu, &["region", "list"]).stdout;
    assert!(!unconfirmed.contains("active"), "{unconfirmed}");
    let listed = run(eu, &["region", "list", "--json"]).stdout;
    let listed: Value = serde_json::from_str(&listed).unwrap();
    for region in listed["regions"].as_array().unwrap() {
        assert_eq!(region["state"], "unconfirmed");
        assert_eq!(region["voter"], false);
    }
    // The role in regions.toml is no evidence that the region is already a primary.
    let promoted = run(eu, &["region", "promote", "us-east", "--timeout", "500ms"]);
    assert!(
        promoted.stderr.contains("has not yet reached"),
        "{}",
        promoted.stderr
    );
    us.signal(Signal::CONT);
    wait_until("the region is active", async || {
        let listed = run(eu, &["region", "list"]).stdout;
        check(listed.contains("2 of 2 regions"), listed)
    })
    .await;
    assert_eq!(eu.get("unshipped").await, None);
    eu.put("shipped", "value").await;
    cluster.linked().await;

    // With two regions, the removal needs the vote of the leaving region.
    run(eu, &["region", "decommission", "eu-west"]).expect(0);
    assert_eq!(us.get("shipped").await.as_deref(), Some(&b"value"[..]));
    run(us, &["region", "decommission", "us-east"])
        .expect(1)
        .expect_stderr(&["last active region"]);
}
