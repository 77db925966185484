//! Tests of the benchmark driver against fake nodes: every request arrives once regardless of size,
//! and open-loop latency includes server pauses.

use std::net::TcpListener;
use std::sync::Arc;

use atoll_net::https::test_certificate::TestCertificate;
use axum::Router;
use axum::body::Bytes;
use axum::extract::DefaultBodyLimit;
use axum::http::{Method, StatusCode};

use super::super::keys::Distribution;
use super::super::stats::{BenchParams, BenchSummary};
use super::super::workload::{Mix, WorkloadConfig};
use super::*;
use crate::fake_node;

/// Runs a workload against a node that pauses on its 10th request. Returns the summary and the
/// number of body bytes that the node received.
async fn load(mix: Mix, value_bytes: usize, pause: Duration, plan: Plan) -> (BenchSummary, u64) {
    load_over(None, mix, value_bytes, pause, plan).await
}

/// Like `load`, but uses HTTPS if a certificate is given.
async fn load_over(
    certificate: Option<&TestCertificate>,
    mix: Mix,
    value_bytes: usize,
    pause: Duration,
    plan: Plan,
) -> (BenchSummary, u64) {
    let received_bytes = Arc::new(AtomicU64::new(0));
    let requests = Arc::new(AtomicU64::new(0));
    let byte_counter = Arc::clone(&received_bytes);
    let request_counter = Arc::clone(&requests);
    let router = Router::new().fallback(move |method: Method, body: Bytes| {
        let byte_counter = Arc::clone(&byte_counter);
        let request_counter = Arc::clone(&request_counter);
        async move {
            byte_counter.fetch_add(body.len() as u64, Ordering::Relaxed);
            if request_counter.fetch_add(1, Ordering::Relaxed) == 9 {
                tokio::time::sleep(pause).await;
            }
            let is_read = method == Method::GET;
            let body = if is_read { vec![7; 100_000] } else { Vec::new() };
            let status = if is_read {
                StatusCode::OK
            } else {
                StatusCode::NO_CONTENT
            };
            (status, body)
        }
    });
    let router = router.layer(DefaultBodyLimit::disable());
    let url = match certificate {
        Some(certificate) => fake_node::start_https(router, certificate).await,
        None => fake_node::start(router).await,
    };
    let target = BenchTarget {
        address: url.address().to_string().parse().unwrap(),
        tls: certificate.map(TestCertificate::client_tls),
    };
    let description = BenchParams {
        mix: mix.into(),
        connections: plan.connections,
        value_bytes,
        rate_wanted: plan.rate,
    };
    let driving = tokio::task::spawn_blocking(move || {
        let tally = drive(target, mix, value_bytes, &plan).unwrap();
        tally.summarize(description, None)
    });
    (driving.await.unwrap(), received_bytes.load(Ordering::Relaxed))
}

fn drive(target: BenchTarget, mix: Mix, value_bytes: usize, plan: &Plan) -> Result<BenchStats, CliError> {
    let workload = Workload::new(WorkloadConfig {
        mix,
        namespace: "bench".parse().unwrap(),
        value_bytes,
        keys: 10,
        distribution: Distribution::Uniform,
        consistency: None,
        key: None,
        seed: 1,
    });
    let endpoints = vec![target];
    let completed = AtomicU64::new(0);
    Driver::connect(Plan { endpoints, ..*plan }, workload, &completed)?.run()
}

fn plan(rate: Option<f64>, requests_max: u64) -> Plan {
    Plan {
        endpoints: Vec::new(),
        connections: 4,
        rate,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(30),
        requests_max,
    }
}

#[tokio::test]
async fn requests_of_any_size_arrive_exactly_once() {
    for value_bytes in [0, 256, 1024 * 1024, 2_500_000] {
        let (summary, received_bytes) =
            load(Mix::PutObject, value_bytes, Duration::ZERO, plan(None, 50)).await;
        let summary = serde_json::to_value(&summary).unwrap();
        assert_eq!(
            (&summary["requests"], &summary["failed"]),
            (&50.into(), &0.into())
        );
        assert_eq!(received_bytes, 50 * value_bytes as u64);
    }
}

#[tokio::test]
async fn large_responses_are_read_completely() {
    let (summary, _) = load(Mix::Get, 0, Duration::ZERO, plan(None, 50)).await;
    let summary = serde_json::to_value(&summary).unwrap();
    assert_eq!(
        (&summary["requests"], &summary["failed"]),
        (&50.into(), &0.into())
    );
}

#[test]
fn early_response_is_reported() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let node = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let response = b"HTTP/1.1 507 Full\r\nContent-Length: 8\r\n\r\nno space";
        client.write_all(response).unwrap();
        client
    });
    let one = Plan {
        connections: 1,
        ..plan(None, 1)
    };
    // The request is larger than the socket buffers.
    let target = BenchTarget { address, tls: None };
    let error = drive(target, Mix::PutObject, 256 * 1024 * 1024, &one).unwrap_err();
    assert!(error.to_string().ends_with("507: no space"), "{error}");
    drop(node.join().unwrap());
}

#[tokio::test]
async fn https_handles_small_and_large_messages() {
    let certificate = TestCertificate::new();
    for (mix, value_bytes) in [(Mix::Put, 256), (Mix::Put, 300_000), (Mix::Get, 0)] {
        let plan = plan(None, 50);
        let (summary, received_bytes) =
            load_over(Some(&certificate), mix, value_bytes, Duration::ZERO, plan).await;
        let summary = serde_json::to_value(&summary).unwrap();
        assert_eq!(
            (&summary["requests"], &summary["failed"]),
            (&50.into(), &0.into())
        );
        assert_eq!(received_bytes, 50 * value_bytes as u64);
    }
}

#[tokio::test]
async fn open_loop_avoids_coordinated_omission() {
    let one = Plan {
        connections: 1,
        ..plan(Some(200.0), 100)
    };
    // 100 requests are scheduled over 500 ms. Those due during the 300 ms pause are delayed.
    let (summary, _) = load(Mix::Put, 10, Duration::from_millis(300), one).await;
    let summary = serde_json::to_value(&summary).unwrap();
    assert_eq!(summary["requests"], 100);
    let p90 = summary["p90_ms"].as_f64().unwrap();
    assert!(p90 > 150.0, "{summary}");
}
