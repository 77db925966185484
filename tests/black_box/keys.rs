//! Authentication: externally reachable nodes require access keys, and revocation takes effect in
//! all regions.

use std::path::{Path, PathBuf};

use futures_util::future::join_all;
use serde_json::Value;

use crate::harness::{Cluster, Ran, Region, atoll, atoll_command, check, ran, wait_until};
use crate::metrics::value;

/// Runs a command authenticated with the cluster's `auth.key`.
fn as_admin(auth_key: &Path, node: &Region, arguments: &[&str]) -> Ran {
    let (auth_key, url) = (auth_key.to_str().unwrap(), node.url());
    atoll(&[arguments, &["--auth-key", auth_key, "--endpoint", &url]].concat())
}

/// Parses the key ID and the full access key from a command's output.
fn made(ran: Ran) -> (String, String) {
    let ran = ran.expect(0);
    let value = |name: &str| {
        let mut lines = ran.out.lines().filter_map(|line| line.split_once(' '));
        let found = lines.find(|(first, _)| *first == name);
        found.unwrap().1.trim().to_owned()
    };
    (value("id"), value("key"))
}

/// Returns the status code of a read authenticated with `key`.
async fn read(node: &Region, key: &str) -> u16 {
    let shown = format!("Bearer {key}");
    let headers = [("authorization", shown.as_str())];
    let answer = node
        .try_call("GET", "/v1/data/shop/registers", &headers, Vec::new())
        .await;
    answer.unwrap().status
}

async fn waits_for(node: &Region, key: &str, status: u16) {
    wait_until(&format!("{} responds with {status}", node.node()), async || {
        let found = read(node, key).await;
        check(found == status, found)
    })
    .await;
}

/// Starts linked regions that require authentication and gives the test client an admin key.
/// Returns the cluster and the path of `auth.key`.
async fn guarded(regions: usize) -> (Cluster, PathBuf) {
    let cluster = Cluster::builder().regions(regions).nodes(1);
    let cluster = cluster.prepare().await;
    let folder = cluster.folder().join("certs");
    atoll(&["key", "init", "--dir", folder.to_str().unwrap()]).expect(0);
    let auth_key = folder.join("auth.key");
    for node in cluster.nodes() {
        std::fs::copy(&auth_key, node.certificates().join("auth.key")).unwrap();
    }
    join_all(cluster.nodes().iter().map(|node| node.start())).await;
    let make = ["key", "create", "tests", "--role", "admin"];
    let (_, admin) = made(as_admin(&auth_key, cluster.us(), &make));
    for node in cluster.nodes() {
        waits_for(node, &admin, 200).await;
        node.show_key(&admin);
    }
    cluster.linked().await;
    (cluster, auth_key)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_others_reach_says_which_command_lets_it_start() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let listen = format!("quic = \"127.0.0.1:{}\"", us.port);
    us.edit_config(|text| {
        let everywhere = format!("http_listen = \"0.0.0.0:{}\"\n{listen}", us.port);
        text.replace(&listen, &everywhere)
    });
    let refused = us.try_start(&[]).await.unwrap_err();
    let mut quoted = refused.log.split('`');
    let command = quoted.find(|part| part.starts_with("atoll key init"));
    let command: Vec<&str> = command.expect(&refused.log).split(' ').skip(1).collect();
    atoll(&command).expect(0);
    // The node is still waiting for data from other regions.
    us.start().await;
    us.call("GET", "/v1/data", "")
        .await
        .problem(401, "unauthenticated");
    us.call("GET", "/health/live", "").await.expect(200);
    let auth_key = us.certificates().join("auth.key");

    // A saved login applies to later commands, but only for this endpoint.
    let kept = cluster.folder().join("kept");
    let (auth_key, url) = (auth_key.to_str().unwrap(), us.url());
    let run = |arguments: &[&str]| {
        let mut command = atoll_command();
        command.env("XDG_CONFIG_HOME", &kept).args(arguments);
        ran(&command.args(["--endpoint", &url]).output().unwrap())
    };
    run(&["config", "show"])
        .expect(1)
        .says(&["unauthenticated", "atoll login"]);
    run(&["login", "--auth-key", auth_key]).expect(0);
    run(&["config", "show"]).expect(0);
    us.stop().await;
    us.start_with(&["--begin-empty"]).await;
    run(&["key", "list"]).expect(0);

    // A new version of the secret takes effect without a restart. Anyone with the file can trigger
    // the reload.
    let (auth_key, certificates) = (Path::new(auth_key), us.certificates());
    atoll(&["key", "init", "--add", "--dir", certificates.to_str().unwrap()]).expect(0);
    let text = std::fs::read_to_string(auth_key).unwrap();
    let (_, second) = text.split_once("\n2 ").unwrap();
    let newest = cluster.folder().join("newest.key");
    std::fs::write(&newest, format!("2 {second}")).unwrap();
    as_admin(&newest, us, &["key", "list"]).expect(1);
    as_admin(auth_key, us, &["config", "reload"]).expect(0);
    wait_until("the new version is accepted", async || {
        let ran = as_admin(&newest, us, &["key", "list"]);
        check(ran.code == Some(0), ran.err)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_known_in_all_regions_and_a_revocation_wins_over_a_rotation_elsewhere() {
    let (cluster, auth_key) = guarded(3).await;
    let (us, eu, ap) = (cluster.us(), cluster.eu(), cluster.ap());
    us.put("hidden-name", "x").await;

    let writer = ["key", "create", "web", "--role", "writer", "--namespace", "shop"];
    let (id, first) = made(as_admin(&auth_key, us, &writer));
    for node in cluster.nodes() {
        waits_for(node, &first, 200).await;
    }
    us.pause_all().await;
    as_admin(&auth_key, us, &["key", "revoke", &id]).expect(0);
    let (_, second) = made(as_admin(&auth_key, eu, &["key", "rotate", &id]));
    assert_eq!((read(us, &first).await, read(us, &second).await), (401, 401));
    assert_eq!((read(eu, &first).await, read(eu, &second).await), (200, 200));
    us.resume_all().await;
    for node in cluster.nodes() {
        waits_for(node, &first, 401).await;
        waits_for(node, &second, 401).await;
    }

    // With `--wait`, the command reports the regions that may still accept the key.
    cluster.linked().await;
    let (id, key) = made(as_admin(&auth_key, us, &writer));
    waits_for(ap, &key, 200).await;
    us.pause("ap-south").await;
    eu.pause("ap-south").await;
    as_admin(&auth_key, us, &["key", "revoke", &id, "--wait"])
        .expect(0)
        .says(&["ap-south cannot be reached"]);
    assert_eq!((read(us, &key).await, read(eu, &key).await), (401, 401));
    assert_eq!(read(ap, &key).await, 200);
    us.resume("ap-south").await;
    eu.resume("ap-south").await;
    waits_for(ap, &key, 401).await;

    // A region with a different secret is also reported.
    let own_auth_key = ap.certificates().join("auth.key");
    std::fs::remove_file(&own_auth_key).unwrap();
    atoll(&["key", "init", "--dir", ap.certificates().to_str().unwrap()]).expect(0);
    // The reload invalidates this command's credentials, so it cannot observe its own success.
    as_admin(&auth_key, ap, &["config", "reload"]);
    wait_until("status reports the auth.key mismatch", async || {
        let status = as_admin(&auth_key, us, &["status"]);
        check(status.out.contains("auth.key differs"), status.out)
    })
    .await;
    as_admin(&auth_key, us, &[&writer[..], &["--wait"]].concat())
        .expect(0)
        .says(&["ap-south has a different auth.key"]);

    for path in ["/metrics", "/health/region", "/health/ready"] {
        let told = us.call("GET", path, "").await.text();
        for name in [&id, "hidden-name", "shop"] {
            assert!(!told.contains(name), "{path} leaks {name}: {told}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_load_goes_as_fast_as_its_key_may() {
    let (cluster, auth_key) = guarded(1).await;
    let us = cluster.us();
    let loader = ["key", "create", "loader", "--role", "writer"];
    let loader = [&loader[..], &["--rate", "50", "--burst", "5"]].concat();
    let (id, key) = made(as_admin(&auth_key, us, &loader));
    let listed = as_admin(&auth_key, us, &["key", "list"]).expect(0).out;
    assert!(listed.contains("50/s, 5 at once"), "{listed}");
    let (url, records) = (us.url(), cluster.folder().join("records.tsv"));
    let lines: String = (0..30).map(|number| format!("k{number}\tvalue\n")).collect();
    std::fs::write(&records, lines).unwrap();
    // Returns the number of times that the load was throttled.
    let load = || {
        let mut command = atoll_command();
        command.env("ATOLL_KEY", &key).arg("load").arg(&records);
        command.args(["--namespace", "shop", "--retries", "0"]);
        command.args(["--json", "--endpoint", &url]);
        let summary = ran(&command.output().unwrap()).expect(0).out;
        let summary: Value = serde_json::from_str(&summary).unwrap();
        assert_eq!(summary["loaded"], 30, "{summary}");
        summary["retries"].as_f64().unwrap()
    };
    let waits = load();
    let text = us.call("GET", "/metrics", "").await.expect(200).text();
    let refused = value(&text, "atoll_admission_refusals_total", &["reason=\"rate\""]);
    assert!(waits > 0.0 && refused >= waits, "{waits} {refused}");
    us.waits_for_log("(loader)").await;
    as_admin(&auth_key, us, &["key", "limit", &id, "--none"]).expect(0);
    assert!(load() < 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_have_the_same_names_for_different_things_in_all_regions() {
    let (cluster, auth_key) = guarded(2).await;
    let (us, eu) = (cluster.us(), cluster.eu());
    let (tenants, url) = (["acme", "other"], eu.url());
    for tenant in tenants {
        let make = ["key", "create", "ada", "--role", "admin", "--tenant", tenant];
        let (_, key) = made(as_admin(&auth_key, us, &make));
        waits_for(eu, &key, 200).await;
        let run = |arguments: &[&str]| {
            let mut command = atoll_command();
            command.env("ATOLL_KEY", &key).args(arguments);
            ran(&command.args(["--endpoint", &url]).output().unwrap()).expect(0)
        };
        run(&["namespace", "put", "shop", "--home-region", "us-east"]);
        // The write is executed in us-east, which resolves the key's tenant.
        run(&["put", "shop", "owner", tenant, "--consistency", "strong"]);
        assert_eq!(
            run(&["get", "shop", "owner", "--consistency", "strong"]).out,
            tenant
        );
        let listed = run(&["namespace", "list"]).out;
        assert!(listed.contains("shop") && !listed.contains(tenant), "{listed}");
    }
    for tenant in tenants {
        let read = as_admin(&auth_key, us, &["get", &format!("{tenant}/shop"), "owner"]);
        assert_eq!(read.expect(0).out, tenant);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_limits_a_key_in_all_regions() {
    let (cluster, auth_key) = guarded(2).await;
    let (us, eu) = (cluster.us(), cluster.eu());
    let file = cluster.folder().join("policy.json");
    let policy =
        r#"{"Statement": {"Effect": "Allow", "Action": "atoll:*", "Resource": "arn:atoll:::shop/public/*"}}"#;
    std::fs::write(&file, policy).unwrap();
    let make = ["key", "create", "web", "--role", "writer", "--policy"];
    let make = [&make[..], &[file.to_str().unwrap()]].concat();
    let (id, key) = made(as_admin(&auth_key, us, &make));
    // The policy does not allow listing the whole namespace.
    waits_for(eu, &key, 403).await;
    let put = |name: &str| {
        let mut command = atoll_command();
        command.env("ATOLL_KEY", &key).args(["put", "shop", name, "x"]);
        ran(&command.args(["--endpoint", &eu.url()]).output().unwrap())
    };
    put("public/a").expect(0);
    put("secret").expect(1).says(&["atoll:PutRecord"]);
    as_admin(&auth_key, us, &["key", "policy", &id, "--none", "--wait"]).expect(0);
    put("secret").expect(0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_tells_who_has_made_and_ended_which_key_and_no_secret() {
    let (cluster, auth_key) = guarded(1).await;
    let us = cluster.us();
    let make = ["key", "create", "ada", "--role", "admin", "--tenant", "acme"];
    let (_, ada) = made(as_admin(&auth_key, us, &make));
    let as_ada = |arguments: &[&str]| {
        let mut command = atoll_command();
        command.env("ATOLL_KEY", &ada).args(arguments);
        ran(&command.args(["--endpoint", &us.url()]).output().unwrap())
    };
    let (id, web) = made(as_ada(&["key", "create", "web", "--role", "reader"]));
    // Passes the full key where only its ID is expected.
    as_ada(&["key", "revoke", &web]).expect(1);
    as_ada(&["key", "revoke", &id]).expect(0);

    let data = us.data();
    let audit = |arguments: &[&str]| {
        let (data, auth_key, url) = (data.to_str().unwrap(), auth_key.to_str().unwrap(), us.url());
        let about = ["--data", data, "--auth-key", auth_key, "--endpoint", &url];
        atoll(&[&["audit"][..], arguments, &about].concat())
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
        let shown = audit(&["show", "--who", "ada"]).expect(0).out;
        let told = shown.lines().filter_map(|line| line.split_once("  127.0.0.1  "));
        let told: Vec<&str> = told.map(|(_, told)| told).collect();
        check(told == expected && shown.contains("  ada of acme ("), &shown)
    })
    .await;

    let file = data.join("audit").join("audit-1.jsonl");
    let text = std::fs::read_to_string(&file).unwrap();
    let secret_of_cluster = std::fs::read_to_string(&auth_key).unwrap();
    let secret_of_cluster = secret_of_cluster.lines().last().unwrap().trim_start_matches("1 ");
    let secrets = [&ada, &web].map(|key| key.split_once('.').unwrap().1);
    for secret in [secret_of_cluster, secrets[0], secrets[1], "Bearer", "admin-"] {
        assert!(!text.contains(secret), "{secret:?} in {text}");
    }
    audit(&["verify"]).expect(0);
    std::fs::write(&file, text.replacen("\"ada\"", "\"eve\"", 1)).unwrap();
    let ran = audit(&["verify"]).expect(1);
    assert!(ran.out.contains("was changed: its proof"), "{}", ran.out);
}
