//! Authentication: externally reachable nodes require access keys, and revocation takes effect in
//! all regions.

use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use serde_json::Value;

use crate::harness::tenants::Tenants;
use crate::harness::{
    Cluster, CommandOutput, Region, atoll, atoll_command, check, command_output, wait_until,
};
use crate::observability::metrics::value;

/// Runs a command authenticated with the cluster's `auth.key`.
fn as_admin(auth_key: &Path, node: &Region, arguments: &[&str]) -> CommandOutput {
    let auth_key = auth_key.to_str().unwrap();
    let url = node.url();
    atoll(&[arguments, &["--auth-key", auth_key, "--endpoint", &url]].concat())
}

/// Parses the key ID and the full access key from a command's output.
fn parse_key(output: CommandOutput) -> (String, String) {
    let output = output.expect(0);
    let value = |name: &str| {
        let mut lines = output.stdout.lines().filter_map(|line| line.split_once(' '));
        let found = lines.find(|(first, _)| *first == name);
        found.unwrap().1.trim().to_owned()
    };
    (value("id"), value("key"))
}

/// Returns the status code of a read authenticated with `key`.
async fn read(node: &Region, key: &str) -> u16 {
    let bearer = format!("Bearer {key}");
    let headers = [("authorization", bearer.as_str())];
    let response = node
        .try_call("GET", "/v1/data/shop/registers", &headers, Vec::new())
        .await;
    response.unwrap().status
}

async fn wait_for_status(node: &Region, key: &str, status: u16) {
    wait_until(&format!("{} responds with {status}", node.node()), async || {
        let found = read(node, key).await;
        check(found == status, found)
    })
    .await;
}

/// Starts linked regions that require authentication and gives the test client an admin key.
/// Returns the cluster and the path of `auth.key`.
async fn start_with_auth(regions: usize) -> (Cluster, PathBuf) {
    let cluster = Cluster::builder().regions(regions).nodes(1);
    let cluster = cluster.prepare().await;
    let dir = cluster.dir().join("certs");
    atoll(&["key", "init", "--dir", dir.to_str().unwrap()]).expect(0);
    let auth_key = dir.join("auth.key");
    for node in cluster.nodes() {
        std::fs::copy(&auth_key, node.certificates().join("auth.key")).unwrap();
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    let create = ["key", "create", "tests", "--role", "admin"];
    let (_, admin) = parse_key(as_admin(&auth_key, cluster.us(), &create));
    for node in cluster.nodes() {
        wait_for_status(node, &admin, 200).await;
        node.set_access_key(&admin);
    }
    cluster.linked().await;
    (cluster, auth_key)
}

#[tokio::test(flavor = "multi_thread")]
async fn exposed_node_requires_auth_key_and_suggests_command() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let listen = format!("quic = \"127.0.0.1:{}\"", us.port);
    us.edit_config(|text| {
        let wildcard_listen = format!("http_listen = \"0.0.0.0:{}\"\n{listen}", us.port);
        text.replace(&listen, &wildcard_listen)
    });
    let rejected = us.try_start(&[]).await.unwrap_err();
    let mut quoted = rejected.log.split('`');
    let command = quoted.find(|part| part.starts_with("atoll key init"));
    let command: Vec<&str> = command.expect(&rejected.log).split(' ').skip(1).collect();
    atoll(&command).expect(0);
    // The node is still waiting for data from other regions.
    us.start().await;
    us.call("GET", "/v1/data", "")
        .await
        .problem(401, "unauthenticated");
    us.call("GET", "/health/live", "").await.expect(200);
    let auth_key = us.certificates().join("auth.key");

    // A saved login applies to later commands, but only for this endpoint.
    let config_home = cluster.dir().join("kept");
    let auth_key = auth_key.to_str().unwrap();
    let url = us.url();
    let run = |arguments: &[&str]| {
        let mut command = atoll_command();
        command.env("XDG_CONFIG_HOME", &config_home).args(arguments);
        command_output(&command.args(["--endpoint", &url]).output().unwrap())
    };
    run(&["config", "show"])
        .expect(1)
        .expect_stderr(&["unauthenticated", "atoll login"]);
    run(&["login", "--auth-key", auth_key]).expect(0);
    run(&["config", "show"]).expect(0);
    us.stop().await;
    us.start_with(&["--start-empty"]).await;
    run(&["key", "list"]).expect(0);

    // A new version of the secret takes effect without a restart. Anyone with the file can trigger
    // the reload.
    let auth_key = Path::new(auth_key);
    let certificates = us.certificates();
    atoll(&["key", "init", "--add", "--dir", certificates.to_str().unwrap()]).expect(0);
    let text = std::fs::read_to_string(auth_key).unwrap();
    let (_, second) = text.split_once("\n2 ").unwrap();
    let newest = cluster.dir().join("newest.key");
    std::fs::write(&newest, format!("2 {second}")).unwrap();
    as_admin(&newest, us, &["key", "list"]).expect(1);
    as_admin(auth_key, us, &["config", "reload"]).expect(0);
    wait_until("the new version is accepted", async || {
        let output = as_admin(&newest, us, &["key", "list"]);
        check(output.code == Some(0), output.stderr)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_replicate_and_revocation_wins_over_concurrent_rotation() {
    let (cluster, auth_key) = start_with_auth(3).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    us.put("hidden-name", "x").await;

    let writer = ["key", "create", "web", "--role", "writer", "--namespace", "shop"];
    let (id, first) = parse_key(as_admin(&auth_key, us, &writer));
    for node in cluster.nodes() {
        wait_for_status(node, &first, 200).await;
    }
    us.pause_all().await;
    as_admin(&auth_key, us, &["key", "revoke", &id]).expect(0);
    let (_, second) = parse_key(as_admin(&auth_key, eu, &["key", "rotate", &id]));
    assert_eq!((read(us, &first).await, read(us, &second).await), (401, 401));
    assert_eq!((read(eu, &first).await, read(eu, &second).await), (200, 200));
    us.resume_all().await;
    for node in cluster.nodes() {
        wait_for_status(node, &first, 401).await;
        wait_for_status(node, &second, 401).await;
    }

    // With `--wait`, the command fails and names the regions that may still accept the key.
    cluster.linked().await;
    let (id, key) = parse_key(as_admin(&auth_key, us, &writer));
    wait_for_status(ap, &key, 200).await;
    us.pause("ap-south").await;
    eu.pause("ap-south").await;
    as_admin(&auth_key, us, &["key", "revoke", &id, "--wait"])
        .expect(1)
        .expect_stderr(&["ap-south cannot be reached"]);
    assert_eq!((read(us, &key).await, read(eu, &key).await), (401, 401));
    assert_eq!(read(ap, &key).await, 200);
    us.resume("ap-south").await;
    eu.resume("ap-south").await;
    wait_for_status(ap, &key, 401).await;

    // A region with a different secret is also reported.
    let ap_auth_key = ap.certificates().join("auth.key");
    std::fs::remove_file(&ap_auth_key).unwrap();
    atoll(&["key", "init", "--dir", ap.certificates().to_str().unwrap()]).expect(0);
    // The reload invalidates this command's credentials, so it cannot observe its own success.
    as_admin(&auth_key, ap, &["config", "reload"]);
    wait_until("status reports the auth.key mismatch", async || {
        let status = as_admin(&auth_key, us, &["status"]);
        check(status.stdout.contains("auth.key differs"), status.stdout)
    })
    .await;
    as_admin(&auth_key, us, &[&writer[..], &["--wait"]].concat())
        .expect(1)
        .expect_stderr(&["ap-south has a different auth.key"]);

    for path in ["/metrics", "/health/region", "/health/ready"] {
        let body = us.call("GET", path, "").await.text();
        for name in [&id, "hidden-name", "shop"] {
            assert!(!body.contains(name), "{path} leaks {name}: {body}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn load_respects_key_rate_limit() {
    let (cluster, auth_key) = start_with_auth(1).await;
    let us = cluster.us();
    let loader = ["key", "create", "loader", "--role", "writer"];
    let loader = [&loader[..], &["--rate", "50", "--burst", "5"]].concat();
    let (id, key) = parse_key(as_admin(&auth_key, us, &loader));
    let listed = as_admin(&auth_key, us, &["key", "list"]).expect(0).stdout;
    assert!(listed.contains("50/s, 5 at once"), "{listed}");
    let url = us.url();
    let records = cluster.dir().join("records.tsv");
    let lines: String = (0..30).map(|number| format!("k{number}\tvalue\n")).collect();
    std::fs::write(&records, lines).unwrap();
    // Returns the number of times that the load was throttled.
    let load = || {
        let mut command = atoll_command();
        command.env("ATOLL_KEY", &key).arg("load").arg(&records);
        command.args(["--namespace", "shop", "--retries", "0"]);
        command.args(["--json", "--endpoint", &url]);
        let summary = command_output(&command.output().unwrap()).expect(0).stdout;
        let summary: Value = serde_json::from_str(&summary).unwrap();
        assert_eq!(summary["loaded"], 30, "{summary}");
        summary["retries"].as_f64().unwrap()
    };
    let waits = load();
    let text = us.call("GET", "/metrics", "").await.expect(200).text();
    let rejected = value(&text, "atoll_admission_rejections_total", &["reason=\"rate\""]);
    assert!(waits > 0.0 && rejected >= waits, "{waits} {rejected}");
    us.wait_for_log("(loader)").await;
    as_admin(&auth_key, us, &["key", "limit", &id, "--none"]).expect(0);
    assert!(load() < 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenant_namespaces_are_isolated_in_all_regions() {
    let (cluster, auth_key) = start_with_auth(2).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let tenants = ["acme", "other"];
    let url = eu.url();
    for tenant in tenants {
        let create = ["key", "create", "ada", "--role", "admin", "--tenant", tenant];
        let (_, key) = parse_key(as_admin(&auth_key, us, &create));
        wait_for_status(eu, &key, 200).await;
        let run = |arguments: &[&str]| {
            let mut command = atoll_command();
            command.env("ATOLL_KEY", &key).args(arguments);
            command_output(&command.args(["--endpoint", &url]).output().unwrap()).expect(0)
        };
        run(&["namespace", "put", "shop", "--home-region", "us-east"]);
        // The write is executed in us-east, which resolves the key's tenant.
        run(&["put", "shop", "owner", tenant, "--consistency", "strong"]);
        assert_eq!(
            run(&["get", "shop", "owner", "--consistency", "strong"]).stdout,
            tenant
        );
        let listed = run(&["namespace", "list"]).stdout;
        assert!(listed.contains("shop") && !listed.contains(tenant), "{listed}");
    }
    for tenant in tenants {
        let read = as_admin(&auth_key, us, &["get", &format!("{tenant}/shop"), "owner"]);
        assert_eq!(read.expect(0).stdout, tenant);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_limits_a_key_in_all_regions() {
    let (cluster, auth_key) = start_with_auth(2).await;
    let us = cluster.us();
    let eu = cluster.eu();
    let file = cluster.dir().join("policy.json");
    let policy =
        r#"{"Statement": {"Effect": "Allow", "Action": "atoll:*", "Resource": "arn:atoll:::shop/public/*"}}"#;
    std::fs::write(&file, policy).unwrap();
    let create = ["key", "create", "web", "--role", "writer", "--policy"];
    let create = [&create[..], &[file.to_str().unwrap()]].concat();
    let (id, key) = parse_key(as_admin(&auth_key, us, &create));
    // The policy does not allow listing the whole namespace.
    wait_for_status(eu, &key, 403).await;
    let put = |name: &str| {
        let mut command = atoll_command();
        command.env("ATOLL_KEY", &key).args(["put", "shop", name, "x"]);
        command_output(&command.args(["--endpoint", &eu.url()]).output().unwrap())
    };
    put("public/a").expect(0);
    put("secret").expect(1).expect_stderr(&["atoll:PutRecord"]);
    as_admin(&auth_key, us, &["key", "policy", &id, "--none", "--wait"]).expect(0);
    put("secret").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_records_key_changes_without_secrets() {
    let (cluster, auth_key) = start_with_auth(1).await;
    let us = cluster.us();
    let create = ["key", "create", "ada", "--role", "admin", "--tenant", "acme"];
    let (_, ada) = parse_key(as_admin(&auth_key, us, &create));
    let as_ada = |arguments: &[&str]| {
        let mut command = atoll_command();
        command.env("ATOLL_KEY", &ada).args(arguments);
        command_output(&command.args(["--endpoint", &us.url()]).output().unwrap())
    };
    let (id, web) = parse_key(as_ada(&["key", "create", "web", "--role", "reader"]));
    // Passes the full key where only its ID is expected.
    as_ada(&["key", "revoke", &web]).expect(1);
    as_ada(&["key", "revoke", &id]).expect(0);

    let data = us.data();
    let audit = |arguments: &[&str]| {
        let data = data.to_str().unwrap();
        let auth_key = auth_key.to_str().unwrap();
        let url = us.url();
        let common_args = ["--data", data, "--auth-key", auth_key, "--endpoint", &url];
        atoll(&[&["audit"][..], arguments, &common_args].concat())
    };
    let expected = [
        "key.create name=web role=reader  requested".to_owned(),
        format!("key.create {id} name=web role=reader  201"),
        "key.revoke ?  requested".to_owned(),
        "key.revoke ?  400".to_owned(),
        format!("key.revoke {id}  requested"),
        format!("key.revoke {id}  200"),
    ];
    // Outcomes are logged after the response is sent.
    wait_until("the audit log contains ada's requests", async || {
        let log = audit(&["show", "--who", "ada"]).expect(0).stdout;
        let events = log.lines().filter_map(|line| line.split_once("  127.0.0.1  "));
        let events: Vec<&str> = events.map(|(_, events)| events).collect();
        check(events == expected && log.contains("  ada of acme ("), &log)
    })
    .await;

    let file = data.join("audit").join("audit-1.jsonl");
    let text = std::fs::read_to_string(&file).unwrap();
    let cluster_secret = std::fs::read_to_string(&auth_key).unwrap();
    let cluster_secret = cluster_secret.lines().last().unwrap().trim_start_matches("1 ");
    let secrets = [&ada, &web].map(|key| key.split_once('.').unwrap().1);
    for secret in [cluster_secret, secrets[0], secrets[1], "Bearer", "admin-"] {
        assert!(!text.contains(secret), "{secret:?} in {text}");
    }
    audit(&["verify"]).expect(0);
    std::fs::write(&file, text.replacen("\"ada\"", "\"eve\"", 1)).unwrap();
    let output = audit(&["verify"]).expect(1);
    assert!(
        output.stdout.contains("was changed: its proof"),
        "{}",
        output.stdout
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "repeats an in-process test, which also simulates a day-long outage"]
async fn keys_of_a_surviving_region_have_no_deadline_by_default() {
    let cluster = Tenants::start(2, 1, "").await.cluster;
    cluster.eu().kill();
    let metrics = cluster.us().call("GET", "/metrics", "").await.text();
    let is_deadline = |line: &&str| line.starts_with("atoll_iam_validity_remaining_seconds");
    let deadline = metrics.lines().find(is_deadline).unwrap();
    assert!(deadline.ends_with(" NaN"), "{deadline}");
}
