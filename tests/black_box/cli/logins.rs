//! Saved logins, and the warning about credentials that are sent in plaintext.

use std::fs;

use crate::harness::{Cluster, atoll, atoll_command, check, command_output, free_port, wait_until};

#[tokio::test(flavor = "multi_thread")]
async fn a_login_remembers_its_certificate_authority() {
    let cluster = Cluster::builder().regions(1).nodes(1).tables("[https]\n");
    let cluster = cluster.prepare().await;
    let us = cluster.us();
    let root = cluster.dir();
    let s3 = format!("s3 = \"127.0.0.1:{}\"\nquic =", free_port());
    us.edit_config(|text| text.replace("quic =", &s3));
    let issuer = root.join("issuer");
    let directory = issuer.to_str().unwrap();
    atoll(&["certs", "init", "--cluster", "clients", "--dir", directory]).expect(0);
    atoll(&["certs", "https", "--host", "127.0.0.1", "--dir", directory]).expect(0);
    atoll(&["key", "init", "--dir", directory]).expect(0);
    for file in ["https.key", "https.pem", "auth.key"] {
        fs::copy(issuer.join(file), us.certificates().join(file)).unwrap();
    }
    us.spawn(&[]);
    let command = |line: &str| {
        let mut command = atoll_command();
        command.args(line.split(' ')).current_dir(root);
        command.env("XDG_CONFIG_HOME", root.join("config"));
        command.env("ATOLL_ENDPOINT", us.url().replace("http:", "https:"));
        command
    };
    let run = |line: &str| command_output(&command(line).output().unwrap());
    wait_until("the login succeeds", async || {
        let mut login = command("login --auth-key auth.key --ca ca.pem");
        let login = command_output(&login.current_dir(&issuer).output().unwrap());
        check(login.code == Some(0), login.stderr)
    })
    .await;
    fs::remove_file(issuer.join("ca.pem")).unwrap();
    let created = run("key create ada --role admin").expect(0).stdout;
    let key = created
        .lines()
        .find_map(|line| line.strip_prefix("key "))
        .unwrap();

    // Logging in again without --ca keeps the saved CA.
    fs::write(root.join("key"), key).unwrap();
    let key = fs::File::open(root.join("key")).unwrap();
    command_output(&command("login").stdin(key).output().unwrap()).expect(0);
    for line in [
        "put shop k v",
        "status",
        "bucket create photos",
        "object list photos",
        "bench put --requests 5 --warm-up 0s",
    ] {
        assert!(!run(line).expect(0).stderr.contains("plaintext"), "{line}");
    }
    let mut health = command("health live --node us-east-1 --config");
    command_output(
        &health
            .arg(us.config())
            .env_remove("ATOLL_ENDPOINT")
            .output()
            .unwrap(),
    )
    .expect(0);
    run("bench put --requests 5 --endpoint https://127.0.0.1:1,ENDPOINT"
        .replace("ENDPOINT", &us.url().replace("http:", "https:"))
        .as_str())
    .expect(1)
    .expect_stderr(&["different saved logins"]);
}

#[test]
fn commands_warn_once_before_sending_a_key_in_plaintext_to_another_host() {
    let directory = tempfile::tempdir().unwrap();
    // The kernel rejects TCP connections to a multicast address at once.
    let remote = "http://224.0.0.1:1";
    let warnings = |line: &str, endpoint: &str, key: &str| {
        let mut command = atoll_command();
        command.args(line.split(' ')).args(["--endpoint", endpoint]);
        command
            .env("XDG_CONFIG_HOME", directory.path())
            .env("ATOLL_KEY", key);
        command_output(&command.output().unwrap())
            .stderr
            .matches("plaintext")
            .count()
    };
    let key = "0123456789abcdef0123.secret";
    for line in [
        "login",
        "get shop k",
        "status",
        "digest",
        "load - --namespace shop",
        "bench put --requests 1",
        "object list photos",
    ] {
        assert_eq!(warnings(line, remote, key), 1, "{line}");
    }
    let local = "http://127.0.0.1:1";
    assert_eq!(
        warnings(&format!("bucket list --s3-endpoint {remote}"), local, key),
        1
    );
    for (line, endpoint, key) in [
        ("get shop k", remote, ""),
        ("health", remote, key),
        ("get shop k", "https://224.0.0.1:1", key),
        ("get shop k", local, key),
        ("get shop k", "http://localhost:1", key),
        ("get shop k", "http://[::1]:1", key),
    ] {
        assert_eq!(warnings(line, endpoint, key), 0, "{line} {endpoint}");
    }
}
