//! CLI behavior that scripts rely on: data passes through unchanged, whichever program produces the
//! input or consumes the output.

use serde_json::{Value, json};

use crate::harness::{
    Cluster, Region, atoll, atoll_command, atoll_with_closed_stdout, atoll_with_input, check, command_output,
    wait_until,
};

#[tokio::test(flavor = "multi_thread")]
async fn single_endpoint_reports_all_regions() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let ap = cluster.ap();
    us.put("k", "v").await;
    // Sets the endpoint through the environment, as in a container.
    let at_us = |arguments: &[&str]| {
        let mut command = atoll_command();
        let output = command.env("ATOLL_ENDPOINT", us.url()).args(arguments).output();
        command_output(&output.unwrap())
    };
    let digest = at_us(&["digest", "--wait", "60"]).expect(0);
    let regions: Vec<_> = digest
        .stdout
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();
    assert_eq!(regions, ["ap-south", "eu-west", "us-east", "equal"]);
    let status = at_us(&["status", "--json"]).expect(0);
    let status: Value = serde_json::from_str(&status.stdout).unwrap();
    let regions: Vec<_> = status
        .as_array()
        .unwrap()
        .iter()
        .map(|node| &node["region"])
        .collect();
    assert_eq!(regions, ["us-east", "ap-south", "eu-west"]);
    // An unreachable region must not be reported as equal.
    us.pause("ap-south").await;
    us.wait_for_link("ap-south", "paused").await;
    ap.put("k", "other").await;
    let digest = at_us(&["digest", "--wait", "1"]).expect(1);
    assert!(
        digest.stdout.contains("ap-south  unreachable"),
        "{}",
        digest.stdout
    );
    us.resume("ap-south").await;
    at_us(&["digest", "--wait", "60"]).expect(0);
}

/// Returns the namespace configuration without its usage fields.
async fn configuration(region: &Region) -> Value {
    let mut found = region.call("GET", "/v1/data/shop", "").await.expect(200).json();
    let fields = found.as_object_mut().unwrap();
    fields.retain(|name, _| !name.starts_with("used_"));
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_to_different_settings_are_merged() {
    let cluster = Cluster::start().await;
    let us = cluster.us();
    let eu = cluster.eu();
    let ap = cluster.ap();
    let put = |region: &Region, arguments: &[&str]| {
        let url = region.url();
        atoll(&[&["namespace", "put", "shop", "--endpoint", &url], arguments].concat()).expect(0)
    };
    // While the links are paused, each region changes a different setting.
    for (region, peer) in [(us, "eu-west"), (us, "ap-south"), (eu, "ap-south")] {
        region.pause(peer).await;
        region.wait_for_link(peer, "paused").await;
    }
    put(ap, &["--home-region", "us-east", "--home-writes", "--force"]);
    put(us, &["--conflict-policy", "siblings", "--force"]);
    put(eu, &["--default-consistency", "eventual"]);
    for (region, peer) in [(us, "eu-west"), (us, "ap-south"), (eu, "ap-south")] {
        region.resume(peer).await;
    }
    cluster.linked().await;
    let mut expected = json!({
        "conflict_policy": "siblings", "home_region": "us-east", "mode": "home_writes", "default_consistency": "eventual",
    });
    for region in cluster.regions() {
        wait_until("the region has all settings", async || {
            let found = configuration(region).await;
            check(found == expected, found)
        })
        .await;
    }
    assert_eq!(us.conflicts().await, [] as [Value; 0]);
    let output = put(eu, &["--default-consistency", "strong"]);
    assert!(
        output.stdout.contains("home_writes") && output.stdout.contains("siblings"),
        "{}",
        output.stdout
    );
    expected["default_consistency"] = "strong".into();
    assert_eq!(configuration(eu).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_numbers_keep_full_precision() {
    let cluster = Cluster::start_one_region().await;
    let url = cluster.us().url();
    let max = i64::MAX.to_string();
    let add = || atoll(&["counter", "add", "shop", "n", &max, "--endpoint", &url]);
    add().expect(0);
    assert_eq!(add().expect(0).stdout, "18446744073709551614\n");
    let read = atoll(&["counter", "get", "shop", "n", "--json", "--endpoint", &url]).expect(0);
    assert_eq!(
        read.stdout,
        "{\"value\":18446744073709551614,\"value_text\":\"18446744073709551614\"}\n"
    );
    let overflow = add().expect(1).expect_stderr(&["2^64"]);
    // An overflow is permanent, so the client must not suggest a retry.
    assert!(!overflow.stderr.contains("hint:"), "{}", overflow.stderr);
    let number = "123456789012345678901234567890.10";
    atoll(&["map", "set", "shop", "m", "n", number, "--endpoint", &url]).expect(0);
    for arguments in [
        ["map", "get", "shop", "m", "n"].as_slice(),
        &["map", "fields", "shop", "m", "--json"],
    ] {
        let output = atoll(&[arguments, &["--endpoint", &url]].concat()).expect(0);
        assert!(output.stdout.contains(number), "{}", output.stdout);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn input_files_accept_bom_and_crlf() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us();
    let url = cluster.us().url();
    let load = |input: &[u8], extra_args: &[&str]| {
        let arguments = ["load", "-", "--namespace", "shop", "--endpoint", &url];
        atoll_with_input(&[&arguments, extra_args].concat(), input)
    };
    for (input, format) in [
        (b"a\t1\nb\t2,5\n".as_slice(), [].as_slice()),
        (b"\xef\xbb\xbfa\t1\r\nb\t2,5", &[]),
        (
            b"\xef\xbb\xbf{\"key\":\"a\",\"value\":\"1\"}\r\n{\"key\":\"b\",\"value\":\"2,5\"}\r\n\r\n",
            &[],
        ),
        (
            b"\xef\xbb\xbfKey;Value\r\na;1\r\n\"b\";\"2,5\"\r\n",
            &["--format", "csv"],
        ),
    ] {
        load(input, format).expect(0);
        assert_eq!(us.keys("shop").await, ["a", "b"]);
        assert_eq!(
            (us.get("a").await.unwrap(), us.get("b").await.unwrap()),
            (b"1".to_vec(), b"2,5".to_vec())
        );
        us.delete("a").await;
        us.delete("b").await;
    }
    load(b"\xff\xfea\0\t\x001\0\n\0", &[])
        .expect(1)
        .expect_stderr(&["UTF-16"]);
    assert_eq!(us.keys("shop").await, [] as [&str; 0]);
    let members = ["set", "add", "shop", "s", "-", "--endpoint", &url];
    atoll_with_input(&members, b"\xef\xbb\xbfx\r\ny\r\n\r\n").expect(0);
    assert_eq!(us.members("s").await, ["x", "y"]);
    let batch =
        b"\xef\xbb\xbf{\"operations\":[{\"op\":\"add\",\"type\":\"counter\",\"key\":\"n\",\"add\":1}]}";
    atoll_with_input(&["batch", "shop", "-", "--endpoint", &url], batch).expect(0);
    assert_eq!(us.count("n").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_stdout_is_not_an_error() {
    let cluster = Cluster::start_one_region().await;
    let us = cluster.us();
    us.put("k", vec![b'x'; 1 << 20]).await;
    us.change_set("s", &["x", "y"], &[]).await;
    let url = us.url();
    let certificates = cluster.dir().join("other").display().to_string();
    for arguments in [
        ["get", "shop", "k"].as_slice(),
        &["keys", "shop"],
        &["set", "members", "shop", "s"],
        &["status"],
        &["status", "--json"],
        &["namespace", "get", "shop"],
        &["node", "list"],
        &["config", "show"],
        &["conflicts"],
        &["certs", "init", "--cluster", "other", "--dir", &certificates],
        &["--help"],
    ] {
        let output = atoll_with_closed_stdout(&[arguments, &["--endpoint", &url]].concat()).expect(0);
        assert_eq!(output.stderr, "", "{arguments:?}");
    }
    us.stop().await;
    let data = us.data().display().to_string();
    assert_eq!(
        atoll_with_closed_stdout(&["verify", "--data", &data])
            .expect(0)
            .stderr,
        ""
    );
}
