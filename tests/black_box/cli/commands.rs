//! Output and exit codes of CLI commands against real nodes, including the package list demo.

use std::process::Command;

use serde_json::Value;

use crate::harness::{Cluster, atoll, atoll_with_input, check, wait_until};

/// Returns the installed packages from `dpkg-query`, or a synthetic list if that fails.
fn packages() -> Vec<u8> {
    let listed = Command::new("dpkg-query")
        .args(["-W", "-f=${Package}\\t${Version}\\n"])
        .output();
    match listed {
        Ok(output) if output.status.success() && !output.stdout.is_empty() => output.stdout,
        _ => (0..500)
            .map(|n| format!("lib{n}-dev+é\t1:{n}.0~rc1-{n}\n"))
            .collect::<String>()
            .into_bytes(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn loaded_package_list_replicates_byte_for_byte() {
    let cluster = Cluster::start().await;
    let us = cluster.us().url();
    let ap = cluster.ap().url();
    let input = packages();
    let load = ["load", "-", "--namespace", "packages", "--endpoint", &us];
    let output = atoll_with_input(&load, &input).expect(0);
    let mut lines: Vec<(&[u8], &[u8])> = input
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(|line| {
            let tab = line.iter().position(|byte| *byte == b'\t').unwrap();
            (&line[..tab], &line[tab + 1..])
        })
        .collect();
    // If a package is installed for two architectures, the last line wins.
    lines.reverse();
    lines.sort_by_key(|(key, _)| *key);
    lines.dedup_by_key(|(key, _)| *key);
    assert!(
        format!("{}{}", output.stdout, output.stderr).contains("p99"),
        "{} {}",
        output.stdout,
        output.stderr
    );

    let config = cluster.us().config();
    let config = config.to_str().unwrap();
    let output = atoll(&["digest", "--config", config, "--wait", "60"]).expect(0);
    assert!(output.stdout.contains("equal"), "{}", output.stdout);
    let output = atoll(&["keys", "packages", "--null", "--endpoint", &ap]).expect(0);
    let keys: Vec<u8> = lines
        .iter()
        .flat_map(|(key, _)| [key, &b"\0"[..]].concat())
        .collect();
    assert_eq!(output.stdout.as_bytes(), keys);
    let step = (lines.len() / 25).max(1);
    for (key, value) in lines.iter().step_by(step) {
        let key = std::str::from_utf8(key).unwrap();
        let output = atoll(&["get", "packages", key, "--endpoint", &ap]).expect(0);
        assert_eq!(output.stdout.as_bytes(), *value, "{key}");
    }
    // Loading the same input again is harmless.
    atoll_with_input(&load, &input).expect(0);
    cluster.converged().await;
    assert_eq!(cluster.ap().keys("packages").await.len(), lines.len());
    assert!(cluster.ap().conflicts().await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_return_expected_output_and_exit_codes() {
    let cluster = Cluster::start().await;
    let us = cluster.us().url();
    let ap = cluster.ap().url();
    let at_us = |arguments: &[&str]| atoll(&[arguments, &["--endpoint", &us]].concat());
    let at_ap = |arguments: &[&str]| atoll(&[arguments, &["--endpoint", &ap]].concat());
    at_us(&["put", "shop", "a/b c", "9.1"]).expect(0);
    let binary = [0, 159, 146, 150, b'\n'];
    atoll_with_input(&["put", "shop", "binary", "-", "--endpoint", &us], &binary).expect(0);
    let counted = at_us(&["counter", "add", "shop", "hits", "5"]).expect(0);
    assert_eq!(counted.stdout, "5\n");
    at_us(&["set", "add", "shop", "tags", "x", "y"]).expect(0);
    at_us(&["map", "set", "shop", "user", "name", "\"Ada\""]).expect(0);
    cluster.converged().await;

    assert_eq!(cluster.ap().get("binary").await.unwrap(), binary);
    for (arguments, code, expected) in [
        (&["get", "shop", "a/b c"][..], 0, "9.1"),
        (&["counter", "get", "shop", "hits"], 0, "5\n"),
        (&["set", "members", "shop", "tags"], 0, "x\ny\n"),
        (&["set", "contains", "shop", "tags", "x"], 0, "true\n"),
        (&["set", "contains", "shop", "tags", "z"], 1, "false\n"),
        (&["map", "get", "shop", "user", "name"], 0, "\"Ada\"\n"),
        (&["keys", "shop"], 0, "a/b c\nbinary\n"),
    ] {
        assert_eq!(at_ap(arguments).expect(code).stdout, expected, "{arguments:?}");
    }
    let namespaces = at_ap(&["namespace", "list"]).expect(0).stdout;
    // Two registers, a counter, a set and a map.
    let shop = namespaces.lines().last().unwrap().split_whitespace();
    assert_eq!(shop.take(2).collect::<Vec<_>>(), ["shop", "5"]);
    at_ap(&["delete", "shop", "a/b c"]).expect(0);
    at_ap(&["get", "shop", "a/b c"]).expect(1);
    at_ap(&["get", "Bad_Name", "k"]).expect(2);
    atoll(&["get", "shop", "k", "--endpoint", "http://127.0.0.1:1"])
        .expect(1)
        .expect_stderr(&["127.0.0.1:1"]);
    atoll(&["frobnicate"]).expect(2);

    at_us(&["link", "pause", "eu-west"]).expect(0);
    cluster.us().wait_for_link("eu-west", "paused").await;
    // `atoll status` times out after three seconds, which a busy machine can exceed.
    wait_until("status shows the pause", async || {
        let output = at_us(&["status"]);
        check(
            output.code == Some(0) && output.stdout.contains("paused") && output.stdout.contains("ap-south"),
            &output.stdout,
        )
    })
    .await;
    let output = at_us(&["status", "--json"]).expect(0);
    let _: Value = serde_json::from_str(&output.stdout).unwrap();
    at_us(&["link", "resume", "eu-west"]).expect(0);
    at_us(&["link", "pause", "mars"])
        .expect(1)
        .expect_stderr(&["mars"]);
    cluster.linked().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn digest_reports_differences_and_conflicts_lists_losing_versions() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let config = us.config();
    let config = config.to_str().unwrap();
    us.pause_all().await;
    us.put("k", "lost in us").await;
    eu.put("k", "kept from eu").await;
    cluster.converged_among(&[1, 2]).await;
    let output = atoll(&["digest", "--config", config]).expect(1);
    assert!(!output.stdout.is_empty());
    us.resume_all().await;
    atoll(&["digest", "--config", config, "--wait", "60"]).expect(0);
    let output = atoll(&["conflicts", "--json", "--endpoint", &us.url()]).expect(0);
    assert!(output.stdout.contains("bG9zdCBpbiB1cw=="), "{}", output.stdout);
    // An unresponsive node must not be silently skipped.
    eu.kill();
    atoll(&["digest", "--config", config]).expect(1);
    wait_until("status reports the node as down", async || {
        let output = atoll(&["status", "--config", config]).expect(0);
        check(output.stdout.contains("down"), &output.stdout)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn load_reports_and_skips_invalid_lines() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us().url();
    let long = "k".repeat(1025);
    let input = format!("good\t1\nno tab\n{long}\tv\n\tno key\nalso good\t2\twith a tab\n");
    let output = atoll_with_input(
        &["load", "-", "--namespace", "shop", "--endpoint", &us],
        input.as_bytes(),
    );
    let output = output.expect(1);
    for line in ["line 2", "line 3", "line 4"] {
        assert!(
            output.stderr.contains(line) || output.stdout.contains(line),
            "no {line} in: {} {}",
            output.stdout,
            output.stderr
        );
    }
    assert_eq!(cluster.us().keys("shop").await, ["also good", "good"]);
    assert_eq!(cluster.us().get("also good").await.unwrap(), b"2\twith a tab");
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_set_ttls_and_drop_records_and_namespaces() {
    let cluster = Cluster::start().await;
    let us = cluster.us().url();
    let run = |line: &str| {
        let arguments: Vec<&str> = line.split(' ').chain(["--endpoint", &us]).collect();
        atoll(&arguments)
    };
    for write in [
        "counter add shop brief --ttl 1s",
        "set add shop brief x --ttl 1s",
        "map set shop brief x 1 --ttl 1s",
        "flag enable shop brief --ttl 1s",
        "set add shop tags x y",
        "map set shop user x 1",
        "put shop k v",
        "set delete shop tags",
        "map delete shop user",
    ] {
        run(write).expect(0);
    }
    tokio::time::sleep(std::time::Duration::from_millis(1100)).await;
    assert_eq!(run("counter get shop brief").expect(0).stdout, "0\n");
    run("flag get shop brief").expect(1);
    for read in [
        "set members shop brief",
        "map fields shop brief",
        "set members shop tags",
        "map fields shop user",
    ] {
        assert_eq!(run(read).expect(0).stdout, "", "{read}");
    }

    let unconfirmed = run("namespace delete shop").expect(2);
    assert!(unconfirmed.stderr.contains("--yes"), "{}", unconfirmed.stderr);
    run("get shop k").expect(0);
    run("namespace delete shop --yes").expect(0);
    run("get shop k").expect(1);
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_are_explained_and_old_names_work() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us().url();
    let run = |line: &str| {
        let arguments: Vec<&str> = line.split(' ').chain(["--endpoint", &us]).collect();
        atoll(&arguments)
    };
    run("counter add shop visits --ttl-seconds 3600").expect(0);
    for (line, status, expected) in [
        ("get shop visits", 1, "`atoll counter get`"),
        ("get shpo visits", 1, "did you mean shop?"),
        ("counter get shpo visits", 0, "did you mean shop?"),
        ("list shop", 0, "--type counter"),
        ("namespace create blog", 2, "`atoll namespace put blog`"),
        ("object cp ./cat.jpg photos/", 2, "`atoll object put"),
        ("put shop k v --ttl 1500ms", 2, "multiple of 1s"),
    ] {
        let stderr = run(line).expect(status).stderr;
        assert!(stderr.contains(expected), "{line}: {stderr}");
        assert_eq!(stderr.starts_with("error: "), status != 0, "{line}: {stderr}");
    }
    for line in ["list shop --type counter", "keys shop --type counters"] {
        assert_eq!(run(line).expect(0).stdout, "visits\n");
    }
    for line in [
        "counter reset shop visits",
        "set drop shop s",
        "namespace drop shop --yes",
    ] {
        run(line).expect(0);
    }
}
