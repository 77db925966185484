//! HTTPS for clients: the CLI and curl, certificate renewal, stalled handshakes and misconfigured
//! clients.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_net::https::{ClientTls, http_client};
use http_body_util::Full;
use hyper::Request;
use hyper::body::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Cluster, CommandOutput, DEADLINE, Region, atoll, atoll_with_input, check, wait_until};

/// Issues a certificate for 127.0.0.1, first creating a CA if the directory has none.
fn issue(cluster: &Cluster, certs_dir: &Path) {
    let dir = certs_dir.to_str().unwrap();
    if !certs_dir.join("ca.pem").exists() {
        atoll(&["certs", "init", "--cluster", &cluster.name, "--dir", dir]).expect(0);
    }
    atoll(&["certs", "https", "--host", "127.0.0.1", "--dir", dir]).expect(0);
}

/// Installs the HTTPS certificate from `certs_dir` on the node.
fn copy(certs_dir: &Path, node: &Region) {
    for file in ["https.key", "https.pem"] {
        std::fs::copy(certs_dir.join(file), node.certificates().join(file)).unwrap();
    }
}

fn url(node: &Region) -> String {
    node.url().replace("http:", "https:")
}

/// Runs a command against the node, trusting the CAs in `ca_bundle`.
fn run_with_ca(node: &Region, ca_bundle: &Path, arguments: &[&str]) -> CommandOutput {
    let url = url(node);
    let ca_bundle = ca_bundle.to_str().unwrap();
    let arguments = [arguments, &["--endpoint", &url, "--ca", ca_bundle]].concat();
    tokio::task::block_in_place(|| atoll(&arguments))
}

/// Starts only us-east, with HTTPS. Returns the cluster and the path of the CA certificate.
async fn start() -> (Cluster, PathBuf) {
    let cluster = Cluster::prepare("[https]\n").await;
    let certificates = cluster.dir().join("certs");
    issue(&cluster, &certificates);
    let us = cluster.us();
    let ca_path = certificates.join("ca.pem");
    copy(&certificates, us);
    us.spawn(&["--start-empty"]);
    wait_until("the node accepts writes", async || {
        let output = run_with_ca(us, &ca_path, &["put", "shop", "k", "v"]);
        check(output.code == Some(0), output.stderr)
    })
    .await;
    (cluster, ca_path)
}

#[tokio::test(flavor = "multi_thread")]
async fn https_clients_are_served_and_misconfigured_clients_get_errors() {
    let (cluster, ca_path) = start().await;
    let us = cluster.us();
    let output = run_with_ca(us, &ca_path, &["get", "shop", "k"]).expect(0);
    assert_eq!(output.stdout.trim_end(), "v");
    for mix in ["put", "get"] {
        let size = ["--requests", "500", "--keys", "10", "--value-bytes", "100000"];
        let bench = [&["bench", mix, "--warm-up-seconds", "0"][..], &size].concat();
        run_with_ca(us, &ca_path, &bench).expect(0);
    }
    let url = url(us);
    let ca = ca_path.to_str().unwrap();
    let load = ["load", "-", "--namespace", "shop", "--endpoint", &url, "--ca", ca];
    atoll_with_input(&load, b"a\t1\nb\t2\n").expect(0);
    // These commands infer HTTPS from the configuration.
    let config = us.config();
    let config = ["--config", config.to_str().unwrap(), "--ca", ca];
    let health = ["health", "ready", "--node", "us-east-1"];
    atoll(&[&health[..], &config].concat()).expect(0);
    let status = atoll(&[&["status"][..], &config].concat());
    assert!(
        status.stdout.contains("us-east-1"),
        "{} {}",
        status.stdout,
        status.stderr
    );

    atoll(&["get", "shop", "k", "--endpoint", &url])
        .expect(1)
        .expect_stderr(&["cannot establish a TLS connection", "--ca"]);
    atoll(&["get", "shop", "k", "--endpoint", &us.url()])
        .expect(1)
        .expect_stderr(&["https://"]);
    let response = us.call("GET", "/v1/data", "").await;
    let response = response.problem(400, "invalid_request");
    assert!(response.text().contains("https://"), "{}", response.text());

    let key = format!("{url}/v1/data/shop/registers/by-curl");
    let curl = |arguments: &[&str]| {
        let usual = ["--silent", "--fail", "--noproxy", "*", "--cacert", ca, &key];
        let all = [arguments, &usual].concat();
        Command::new("curl").args(all).output()
    };
    match curl(&["--upload-file", us.config().to_str().unwrap()]) {
        Err(error) => println!("SKIPPED: third-party client check, because curl cannot be run: {error}"),
        Ok(put) => {
            assert!(put.status.success(), "{put:?}");
            let read = curl(&["--tls-max", "1.2"]).unwrap();
            assert_eq!(read.stdout, std::fs::read(us.config()).unwrap(), "{read:?}");
        }
    }
    us.stop().await;
}

/// Writes over keep-alive connections until stopped and returns the number of writes. Every request
/// must succeed on the first attempt.
async fn write_without_retries(url: String, ca_bundle: PathBuf, is_stopped: Arc<AtomicBool>) -> u64 {
    let tls = ClientTls::new("127.0.0.1", Some(&ca_bundle)).unwrap();
    let client = http_client(Some(tls), DEADLINE);
    let mut writes = 0;
    while !is_stopped.load(Ordering::Relaxed) {
        let request = Request::put(format!("{url}/v1/data/shop/registers/kept"));
        let request = request.body(Full::new(Bytes::from("x"))).unwrap();
        assert_eq!(client.request(request).await.unwrap().status(), 204);
        writes += 1;
    }
    writes
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_renewal_loses_no_requests() {
    let (cluster, ca_path) = start().await;
    let us = cluster.us();
    // Uses a different CA so that clients can distinguish the two certificates.
    let other = cluster.dir().join("other");
    issue(&cluster, &other);
    let both = cluster.dir().join("both.pem");
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    std::fs::write(&both, read(&ca_path) + &read(&other.join("ca.pem"))).unwrap();
    let is_stopped = Arc::new(AtomicBool::new(false));
    let writing = write_without_retries(url(us), both.clone(), Arc::clone(&is_stopped));
    let writing = tokio::spawn(writing);

    // A truncated certificate file is logged and ignored.
    let path = us.certificates().join("https.pem");
    let good = read(&path);
    std::fs::write(&path, &good[..good.len() / 2]).unwrap();
    us.wait_for_log("cannot reload the HTTPS certificate").await;
    run_with_ca(us, &ca_path, &["put", "shop", "k", "old"]).expect(0);

    copy(&other, us);
    wait_until("the node presents the new certificate", async || {
        // Clients that connect during the reload are also served.
        run_with_ca(us, &both, &["put", "shop", "k", "new"]).expect(0);
        let output = run_with_ca(us, &other.join("ca.pem"), &["get", "shop", "k"]);
        check(output.code == Some(0), output.stderr)
    })
    .await;
    run_with_ca(us, &ca_path, &["get", "shop", "k"]).expect(1);
    is_stopped.store(true, Ordering::Relaxed);
    assert!(writing.await.unwrap() > 0);
    us.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_time_out_without_blocking_others() {
    let (cluster, ca_path) = start().await;
    let us = cluster.us();
    let mut stalled = Vec::new();
    for number in 0..200 {
        let mut connection = TcpStream::connect(("127.0.0.1", us.port)).await.unwrap();
        // Half of the clients send a partial handshake.
        let partial_hello: &[u8] = if number % 2 == 0 { &[22, 3, 1, 2] } else { &[] };
        connection.write_all(partial_hello).await.unwrap();
        stalled.push(connection);
    }
    run_with_ca(us, &ca_path, &["get", "shop", "k"]).expect(0);
    // The handshake timeout is much shorter than the idle timeout.
    for mut connection in stalled {
        let mut received = Vec::new();
        let closed = tokio::time::timeout(DEADLINE, connection.read_to_end(&mut received));
        closed.await.expect("the node closes the connection").unwrap();
    }
    us.stop().await;
}
