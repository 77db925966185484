//! Invalid configurations and data directories: the node reports the problem and modifies nothing.

use crate::harness::{Cluster, Region, atoll};

/// Asserts that the node exits with code 1 at startup and logs all of `words`.
async fn assert_start_fails(region: &Region, words: &[&str]) {
    let before = region.log().len();
    region.spawn(&[]);
    let status = region.wait_for_exit().await;
    let log = region.log().split_off(before);
    assert_eq!(status.code(), Some(1), "{log}");
    for word in words {
        assert!(log.contains(word), "no {word:?} in: {log}");
    }
    assert!(!log.contains("panicked"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn config_errors_report_field_and_line() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let good = std::fs::read_to_string(us.config()).unwrap();
    let line_of = |text: &str, words: &str| 1 + text[..text.find(words).unwrap()].matches('\n').count();
    let ports: Vec<_> = cluster
        .regions()
        .iter()
        .map(|region| region.port.to_string())
        .collect();
    let unknown = format!("{good}\n[storage]\nmemtable_byte = 1\n");
    let duplicate_region = good.replace("id = \"eu-west\"\n", "id = \"us-east\"\n");
    let http = format!("http = \"127.0.0.1:{}\"", ports[1]);
    let same_port = good.replace(&http, &format!("http = \"127.0.0.1:{}\"", ports[0]));
    let zero = good.replace(&http, "http = \"127.0.0.1:0\"");
    let odd = good.replace("partitions = 16", "partitions = 17");
    let broken = good.replace("[[region.node]]", "[[region.node]");
    let at = |text: &str, words: &str| format!("us-east-1.toml:{}", line_of(text, words));
    let second_us = format!(
        "us-east-1.toml:{}",
        line_of(&duplicate_region, "id = \"us-east-1\"") + 5
    );
    let cases = [
        (
            unknown.clone(),
            vec![
                at(&unknown, "memtable_byte"),
                "memtable_byte".to_owned(),
                "unknown field".to_owned(),
            ],
        ),
        (
            duplicate_region.clone(),
            vec![second_us, "us-east".to_owned(), "already used on line".to_owned()],
        ),
        (
            same_port,
            vec![
                at(&good, &http),
                ports[0].clone(),
                "already used on line".to_owned(),
            ],
        ),
        (zero, vec![at(&good, &http), "1 to 65535".to_owned()]),
        (
            odd,
            vec![
                "us-east-1.toml:2".to_owned(),
                "partitions".to_owned(),
                "17".to_owned(),
            ],
        ),
        (broken, vec!["us-east-1.toml:".to_owned(), "TOML".to_owned()]),
        (
            String::new(),
            vec!["us-east-1.toml".to_owned(), "cluster".to_owned()],
        ),
    ];
    for (text, words) in cases {
        std::fs::write(us.config(), text).unwrap();
        assert_start_fails(us, &words.iter().map(String::as_str).collect::<Vec<_>>()).await;
        assert!(
            !us.data().exists(),
            "nothing may be created before the configuration is validated"
        );
    }
    std::fs::remove_file(us.config()).unwrap();
    assert_start_fails(us, &["us-east-1.toml", "--config"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn port_in_use_is_reported() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let tcp = std::net::TcpListener::bind(("127.0.0.1", us.port)).unwrap();
    let address = format!("127.0.0.1:{}", us.port);
    assert_start_fails(us, &[&format!("TCP {address} is in use"), "regions.toml"]).await;
    drop(tcp);
    let udp = std::net::UdpSocket::bind(("127.0.0.1", us.port)).unwrap();
    assert_start_fails(us, &[&format!("UDP {address} is in use"), "regions.toml"]).await;
    drop(udp);
    us.start().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mismatched_data_dir_is_rejected_and_unmodified() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.put("k", "v").await;
    cluster.converged().await;
    us.stop().await;
    eu.stop().await;
    let us_dir = us.data();
    let eu_dir = eu.data();
    us.set_data(&eu_dir);
    let dir = eu_dir.to_str().unwrap();
    assert_start_fails(us, &[dir, "belongs to region eu-west", "us-east"]).await;
    us.set_data(&us_dir);
    let good = std::fs::read_to_string(us.config()).unwrap();
    us.edit_config(|text| text.replace("partitions = 16", "partitions = 64"));
    assert_start_fails(us, &["has 16 partitions", "64"]).await;
    std::fs::write(us.config(), good).unwrap();
    // The failed starts changed nothing, so both nodes still work.
    us.start().await;
    eu.start().await;
    cluster.linked().await;
    assert_eq!(us.get("k").await.unwrap(), b"v");
    cluster.converged().await;
    cluster.stop_and_verify().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_dir_lock_rejects_second_process() {
    let cluster = Cluster::start_single_node_regions().await;
    let us = cluster.us();
    let eu = cluster.eu();
    us.put("k", "v").await;
    let output = atoll(&["verify", "--data", us.data().to_str().unwrap()]);
    output
        .expect(1)
        .expect_stderr(&["locked", us.data().to_str().unwrap()]);
    eu.stop().await;
    eu.set_data(&us.data());
    assert_start_fails(eu, &["locked", "another atoll process"]).await;
    us.put("k", "still").await;
    assert_eq!(us.get("k").await.unwrap(), b"still");
    cluster.converged_among(&[0, 2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_identity_or_certificates_prevent_startup() {
    let cluster = Cluster::prepare("").await;
    let us = cluster.us();
    let config = us.config();
    let arguments = |region: &'static str, node: &'static str| {
        let data = us.data();
        atoll(&[
            "serve",
            "--config",
            config.to_str().unwrap(),
            "--region",
            region,
            "--node",
            node,
            "--data",
            data.to_str().unwrap(),
            "--certs",
            us.certificates().to_str().unwrap(),
        ])
    };
    arguments("us-east", "eu-west-1")
        .expect(1)
        .expect_stderr(&["eu-west-1", "eu-west", "us-east"]);
    arguments("us-east", "mars-1")
        .expect(1)
        .expect_stderr(&["no node mars-1", "us-east-1"]);
    // The certificates belong to a different cluster.
    us.edit_config(|text| text.replace(&cluster.name, "elsewhere"));
    arguments("us-east", "us-east-1")
        .expect(1)
        .expect_stderr(&["elsewhere", &cluster.name]);
    us.edit_config(|text| text.replace("elsewhere", &cluster.name));
    // Installs another node's certificate under this node's file name.
    for extension in ["pem", "key"] {
        let eu_file = cluster.eu().certificates().join(format!("eu-west-1.{extension}"));
        std::fs::copy(eu_file, us.certificates().join(format!("us-east-1.{extension}"))).unwrap();
    }
    arguments("us-east", "us-east-1")
        .expect(1)
        .expect_stderr(&["certificate", "eu-west", "us-east"]);
    std::fs::remove_file(us.certificates().join("us-east-1.key")).unwrap();
    arguments("us-east", "us-east-1")
        .expect(1)
        .expect_stderr(&["us-east-1.key", "atoll certs issue"]);
    assert!(
        !us.data().exists(),
        "nothing may be created before validation completes"
    );
}
