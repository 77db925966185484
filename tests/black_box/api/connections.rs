//! Resource use caused by idle connections, bodies that never arrive and unread responses.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::harness::{Cluster, Region, wait_until};

const MIB: u64 = 1024 * 1024;

/// Number of idle connections.
const IDLE: usize = 2000;
/// Number of connections that send one byte per second.
const SLOW: usize = 200;
/// Number of connections that announce a body but never send it.
const STALLED: usize = 50;

async fn connect(node: &Region, initial_data: &str) -> TcpStream {
    let mut connection = TcpStream::connect(("127.0.0.1", node.port)).await.unwrap();
    connection.write_all(initial_data.as_bytes()).await.unwrap();
    connection
}

/// Writes `rounds` keys and reads each one back.
async fn write_and_read(node: &Region, rounds: usize) {
    for round in 0..rounds {
        let key = format!("key-{round}");
        node.put(&key, vec![b'x'; 1000]).await;
        assert!(node.get(&key).await.is_some(), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_clients_do_not_block_others_or_exhaust_memory() {
    // Raises the file descriptor limit for the client side of the connections.
    let files = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: files.maximum,
        ..files
    };
    setrlimit(Resource::Nofile, raised).unwrap();
    let cluster = Cluster::builder().regions(1).nodes(1).start().await;
    let node = cluster.us();
    write_and_read(node, 100).await;
    let before = node.memory_bytes();

    let mut idle = Vec::new();
    for _ in 0..IDLE {
        idle.push(connect(node, "").await);
    }
    let mut held = JoinSet::new();
    for _ in 0..SLOW {
        let mut connection = connect(node, "GET /v1/data/shop/registers/").await;
        // Keeps sending until the node closes the connection.
        held.spawn(async move {
            while connection.write_all(b"k").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
    for number in 0..STALLED {
        let line = ["POST /v1/data/shop/batch", "PUT /v1/data/shop/registers/a"][number % 2];
        let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n");
        idle.push(connect(node, &head).await);
    }
    write_and_read(node, 100).await;
    let growth = node.memory_bytes().saturating_sub(before);
    assert!(growth < 100 * MIB, "memory grew by {} MiB", growth / MIB);
    // The slow connections time out.
    while held.join_next().await.is_some() {}
    write_and_read(node, 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_limit_rejects_requests_and_evicts_idle_connections() {
    let cluster = Cluster::builder().regions(1).nodes(1);
    let cluster = cluster.tables("[http]\nmax_connections = 16").start().await;
    let node = cluster.us();
    let mut idle = Vec::new();
    for _ in 0..15 {
        idle.push(connect(node, "").await);
    }
    let rejected = wait_until("a request is rejected", async || {
        // Opens another connection on each attempt, because the node's count may have included one
        // that was already closed.
        idle.push(connect(node, "").await);
        let response = node.try_call("GET", "/v1/data", &[], Vec::new()).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 503 {
            Ok(response)
        } else {
            Err(response.text())
        }
    })
    .await;
    rejected.problem(503, "overloaded");
    node.call("GET", "/health/live", "").await.expect(200);
    wait_until("idle connections are evicted", async || {
        let response = node.try_call("GET", "/v1/data", &[], Vec::new()).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 200 {
            Ok(())
        } else {
            Err(response.text())
        }
    })
    .await;
    assert_eq!(node.log().matches("HTTP connection limit reached").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_use_bounded_memory() {
    let cluster = Cluster::builder().regions(1).nodes(1).start().await;
    let node = cluster.us();
    let value = format!("\"{}\"", "x".repeat(1_000_000));
    for field in 0..16 {
        let path = format!("/v1/data/shop/maps/large/field-{field}");
        node.call("PUT", &path, value.clone()).await.expect(204);
    }
    let before = node.memory_bytes();
    // The node builds only four responses at a time, so slow machines need a long timeout.
    let request =
        "GET /v1/data/shop/maps/large HTTP/1.1\r\nHost: localhost\r\nAtoll-Timeout-Ms: 60000\r\n\r\n";
    let mut unread = Vec::new();
    for _ in 0..60 {
        unread.push(connect(node, request).await);
    }
    // Every request either succeeds or is rejected.
    let mut rejected = 0;
    for connection in &mut unread {
        let mut status = [0; 12];
        connection.read_exact(&mut status).await.unwrap();
        rejected += usize::from(status.ends_with(b"503"));
    }
    assert!((1..60).contains(&rejected), "{rejected} of 60");
    let growth = node.memory_bytes().saturating_sub(before);
    assert!(growth < 600 * MIB, "memory grew by {} MiB", growth / MIB);
    // Writes and small reads still succeed.
    write_and_read(node, 10).await;
    drop(unread);
    wait_until("large reads succeed again", async || {
        let response = node
            .try_call("GET", "/v1/data/shop/maps/large", &[], Vec::new())
            .await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status == 200 {
            Ok(())
        } else {
            Err(response.text())
        }
    })
    .await;
}
