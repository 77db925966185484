//! Adds a region to a running cluster with `atoll region`.

use futures_util::future::join_all;

use crate::harness::{Cluster, atoll};

#[tokio::test(flavor = "multi_thread")]
async fn region_is_added_without_a_restart() {
    let cluster = Cluster::builder().regions(3).nodes(1).prepare().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let all = std::fs::read_to_string(ap.config()).unwrap();
    let founders = &all[..all.find("[[region]]\nid = \"ap-south\"").unwrap()];
    for node in [us, eu] {
        node.edit_config(|_| founders.to_owned());
    }
    join_all([us.start(), eu.start()]).await;
    us.put("before", "v").await;
    ap.spawn(&[]);
    ap.wait_for_log("run `atoll region add ap-south`").await;

    let url = us.url();
    let file = ap.config();
    let region = |arguments: &[&str]| {
        tokio::task::block_in_place(|| atoll(&[&["region"], arguments, &["--endpoint", &url]].concat()))
    };
    region(&["add", "ap-south"])
        .expect(1)
        .expect_stderr(&["is not in the regions.toml of us-east-1"]);
    let add = ["add", "ap-south", "--from", file.to_str().unwrap()];
    let table = region(&add).expect(0).stdout;
    assert!(
        table.contains("epoch 3; a global quorum is 2 of 3 regions"),
        "{table}"
    );
    region(&add).expect(1).expect_stderr(&["is already a member"]);
    let listed: serde_json::Value =
        serde_json::from_str(&region(&["list", "--json"]).expect(0).stdout).unwrap();
    assert_eq!(listed["regions"][2]["state"], "active");
    ap.put("after", "v").await;
    cluster.converged().await;

    // A reload with the complete file keeps the list.
    us.edit_config(|_| all.clone());
    tokio::task::block_in_place(|| atoll(&["config", "reload", "--endpoint", &url])).expect(0);
    us.put("reloaded", "v").await;
    cluster.converged().await;
}
