//! HTTPS for clients: the CLI and curl, certificate renewal, stalled handshakes and misconfigured
//! clients.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll::transport::https::{ClientTls, http_client};
use http_body_util::Full;
use hyper::Request;
use hyper::body::Bytes;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Cluster, DEADLINE, Ran, Region, atoll, atoll_with_input, check, wait_until};

/// Issues a certificate for 127.0.0.1, first creating a CA if the directory has none.
fn issue(cluster: &Cluster, folder: &Path) {
    let dir = folder.to_str().unwrap();
    if !folder.join("ca.pem").exists() {
        atoll(&["certs", "init", "--cluster", &cluster.name, "--dir", dir]).expect(0);
    }
    atoll(&["certs", "https", "--host", "127.0.0.1", "--dir", dir]).expect(0);
}

/// Installs the HTTPS certificate from `folder` on the node.
fn copy(folder: &Path, node: &Region) {
    for file in ["https.key", "https.pem"] {
        std::fs::copy(folder.join(file), node.certificates().join(file)).unwrap();
    }
}

fn url(node: &Region) -> String {
    node.url().replace("http:", "https:")
}

/// Runs a command against the node, trusting the CAs in `authorities`.
fn at(node: &Region, authorities: &Path, arguments: &[&str]) -> Ran {
    let (url, authorities) = (url(node), authorities.to_str().unwrap());
    let arguments = [arguments, &["--endpoint", &url, "--ca", authorities]].concat();
    tokio::task::block_in_place(|| atoll(&arguments))
}

/// Starts only us-east, with HTTPS. Returns the cluster and the path of the CA certificate.
async fn start() -> (Cluster, PathBuf) {
    let cluster = Cluster::prepare("[https]\n").await;
    let certificates = cluster.folder().join("certs");
    issue(&cluster, &certificates);
    let (us, authority) = (cluster.us(), certificates.join("ca.pem"));
    copy(&certificates, us);
    us.spawn(&["--begin-empty"]);
    wait_until("the node accepts writes", async || {
        let ran = at(us, &authority, &["put", "shop", "k", "v"]);
        check(ran.code == Some(0), ran.err)
    })
    .await;
    (cluster, authority)
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_other_clients_are_served_and_others_told_why_not() {
    let (cluster, authority) = start().await;
    let us = cluster.us();
    let shown = at(us, &authority, &["get", "shop", "k"]).expect(0);
    assert_eq!(shown.out.trim_end(), "v");
    for mix in ["put", "get"] {
        let size = ["--requests", "500", "--keys", "10", "--value-bytes", "100000"];
        let bench = [&["bench", mix, "--warm-up-seconds", "0"][..], &size].concat();
        at(us, &authority, &bench).expect(0);
    }
    let (url, ca) = (url(us), authority.to_str().unwrap());
    let load = ["load", "-", "--namespace", "shop", "--endpoint", &url, "--ca", ca];
    atoll_with_input(&load, b"a\t1\nb\t2\n").expect(0);
    // These commands infer HTTPS from the configuration.
    let config = us.config();
    let config = ["--config", config.to_str().unwrap(), "--ca", ca];
    let health = ["health", "ready", "--node", "us-east-1"];
    atoll(&[&health[..], &config].concat()).expect(0);
    let status = atoll(&[&["status"][..], &config].concat());
    assert!(status.out.contains("us-east-1"), "{} {}", status.out, status.err);

    atoll(&["get", "shop", "k", "--endpoint", &url])
        .expect(1)
        .says(&["cannot trust", "--ca"]);
    atoll(&["get", "shop", "k", "--endpoint", &us.url()])
        .expect(1)
        .says(&["https://"]);
    let answer = us.call("GET", "/v1/data", "").await;
    let answer = answer.problem(400, "invalid_request");
    assert!(answer.text().contains("https://"), "{}", answer.text());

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
async fn write_without_retries(url: String, authorities: PathBuf, is_stopped: Arc<AtomicBool>) -> u64 {
    let tls = ClientTls::new("127.0.0.1", Some(&authorities)).unwrap();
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
async fn a_certificate_is_renewed_and_no_request_is_lost() {
    let (cluster, authority) = start().await;
    let us = cluster.us();
    // Uses a different CA so that clients can distinguish the two certificates.
    let other = cluster.folder().join("other");
    issue(&cluster, &other);
    let both = cluster.folder().join("both.pem");
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    std::fs::write(&both, read(&authority) + &read(&other.join("ca.pem"))).unwrap();
    let is_stopped = Arc::new(AtomicBool::new(false));
    let writing = write_without_retries(url(us), both.clone(), Arc::clone(&is_stopped));
    let writing = tokio::spawn(writing);

    // A truncated certificate file is logged and ignored.
    let path = us.certificates().join("https.pem");
    let good = read(&path);
    std::fs::write(&path, &good[..good.len() / 2]).unwrap();
    us.waits_for_log("cannot reload the HTTPS certificate").await;
    at(us, &authority, &["put", "shop", "k", "old"]).expect(0);

    copy(&other, us);
    wait_until("the node presents the new certificate", async || {
        // Clients that connect during the reload are also served.
        at(us, &both, &["put", "shop", "k", "new"]).expect(0);
        let ran = at(us, &other.join("ca.pem"), &["get", "shop", "k"]);
        check(ran.code == Some(0), ran.err)
    })
    .await;
    at(us, &authority, &["get", "shop", "k"]).expect(1);
    is_stopped.store(true, Ordering::Relaxed);
    assert!(writing.await.unwrap() > 0);
    us.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_stops_in_the_handshake_is_given_up_and_stops_nobody() {
    let (cluster, authority) = start().await;
    let us = cluster.us();
    let mut silent = Vec::new();
    for number in 0..200 {
        let mut connection = TcpStream::connect(("127.0.0.1", us.port)).await.unwrap();
        // Half of the clients send a partial handshake.
        let begun: &[u8] = if number % 2 == 0 { &[22, 3, 1, 2] } else { &[] };
        connection.write_all(begun).await.unwrap();
        silent.push(connection);
    }
    at(us, &authority, &["get", "shop", "k"]).expect(0);
    // The handshake timeout is much shorter than the idle timeout.
    for mut connection in silent {
        let mut last_words = Vec::new();
        let ended = tokio::time::timeout(DEADLINE, connection.read_to_end(&mut last_words));
        ended.await.expect("the node closes the connection").unwrap();
    }
    us.stop().await;
}
