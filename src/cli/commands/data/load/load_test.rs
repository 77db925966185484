//! Loading into a fake node: order, retries, bad lines and limits.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::put;

use super::nodes::LoadNodes;
use super::shared::LoadState;
use super::stats::{LoadSummary, StopReason};
use super::{LoadArgs, engine};
use crate::client::Client;
use crate::client::options::RequestOptions;
use crate::endpoints::BaseUrl;
use crate::fake_node::{self, unreachable_url};

/// State and fault injection settings of the fake node.
#[derive(Default)]
struct Node {
    registers: Mutex<BTreeMap<String, (Vec<u8>, String)>>,
    requests: AtomicU64,
    /// Every n-th request gets 503.
    overloaded_every: u64,
    /// Number of requests that get 429 before each accepted request.
    limited_between: u64,
}

async fn put_register(
    State(node): State<Arc<Node>>,
    Path((namespace, key)): Path<(String, String)>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    assert_eq!(namespace, "packages");
    let request = node.requests.fetch_add(1, Ordering::Relaxed) + 1;
    if node.overloaded_every > 0 && request.is_multiple_of(node.overloaded_every) {
        let problem = r#"{"code":"overloaded","detail":"8192 requests are admitted already"}"#;
        return (StatusCode::SERVICE_UNAVAILABLE, [("retry-after", "0")], problem).into_response();
    }
    if !request.is_multiple_of(node.limited_between + 1) {
        let problem = r#"{"code":"too_many_requests","detail":"this key may make 5 requests a second"}"#;
        return (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "0")], problem).into_response();
    }
    let content_type = headers["content-type"].to_str().unwrap().to_owned();
    node.registers
        .lock()
        .unwrap()
        .insert(key, (body.to_vec(), content_type));
    StatusCode::NO_CONTENT.into_response()
}

async fn start(node: &Arc<Node>) -> BaseUrl {
    let router = Router::new()
        .route("/v1/data/{namespace}/registers/{key}", put(put_register))
        .with_state(Arc::clone(node));
    fake_node::start(router).await
}

fn args() -> LoadArgs {
    LoadArgs {
        file: "-".into(),
        namespace: "packages".parse().unwrap(),
        format: None,
        content_type: None,
        ttl_seconds: None,
        connections: 8,
        retries: 10,
        errors_max: 100,
        strict: false,
    }
}

async fn load(url: BaseUrl, args: LoadArgs, input: &str) -> LoadSummary {
    let client = Client::new(url, &RequestOptions::for_test()).unwrap();
    engine::load(
        input.as_bytes(),
        LoadNodes::new(vec![client]),
        &LoadState::new(args, None),
    )
    .await
}

#[tokio::test]
async fn every_record_arrives_although_the_node_is_overloaded_at_times() {
    let node = Arc::new(Node {
        overloaded_every: 3,
        ..Node::default()
    });
    let input: String = (0..500).map(|n| format!("key/{n}\tvalue {n}\n")).collect();
    let summary = load(start(&node).await, args(), &input).await;
    assert!(summary.is_complete(), "{summary:?}");
    assert_eq!(summary.counts.loaded, 500);
    assert!(summary.counts.retries >= 200, "{summary:?}");
    assert_eq!(
        summary.counts.loaded + summary.counts.retries,
        node.requests.load(Ordering::Relaxed)
    );
    let registers = node.registers.lock().unwrap();
    assert_eq!(registers.len(), 500);
    assert_eq!(
        registers["key/7"],
        (b"value 7".to_vec(), "text/plain; charset=utf-8".to_owned())
    );
}

#[tokio::test]
async fn retry_after_a_timeout_identifies_its_line_and_region() {
    type Requests = Arc<Mutex<Vec<HeaderMap>>>;
    let requests = Requests::default();
    let time_out_second = |State(requests): State<Requests>, headers: HeaderMap| async move {
        let mut requests = requests.lock().unwrap();
        requests.push(headers);
        let status = match requests.len() {
            2 => StatusCode::GATEWAY_TIMEOUT,
            _ => StatusCode::NO_CONTENT,
        };
        (status, [("atoll-region", "us-east")])
    };
    let router = Router::new()
        .route("/v1/data/{namespace}/registers/{key}", put(time_out_second))
        .with_state(Arc::clone(&requests));
    let summary = load(fake_node::start(router).await, args(), "k\tv\nk\tv\n").await;
    assert!(summary.is_complete(), "{summary:?}");
    let requests = requests.lock().unwrap();
    let id = |index: usize| requests[index]["atoll-invocation-id"].clone();
    assert_ne!(id(0), id(1));
    assert_eq!(id(1), id(2));
    assert!(!requests[1].contains_key("atoll-retry"));
    assert_eq!(requests[2]["atoll-retry"], "us-east");
}

#[tokio::test]
async fn rate_limiting_does_not_fail_records() {
    let node = Arc::new(Node {
        limited_between: 3,
        ..Node::default()
    });
    let strict = LoadArgs {
        connections: 1,
        retries: 0,
        errors_max: 0,
        ..args()
    };
    let summary = load(start(&node).await, strict, "a\t1\nb\t2\n").await;
    assert!(summary.is_complete(), "{summary:?}");
    assert_eq!((summary.counts.loaded, summary.counts.retries), (2, 6));
}

#[tokio::test]
async fn last_line_for_a_key_wins() {
    let node = Arc::new(Node {
        overloaded_every: 2,
        ..Node::default()
    });
    let input: String = (0..200).map(|n| format!("key-{}\t{n}\n", n % 5)).collect();
    assert!(load(start(&node).await, args(), &input).await.is_complete());
    let registers = node.registers.lock().unwrap();
    let values: Vec<_> = registers
        .values()
        .map(|(value, _)| std::str::from_utf8(value).unwrap())
        .collect();
    assert_eq!(values, ["195", "196", "197", "198", "199"]);
}

#[tokio::test]
async fn too_many_errors_stop_the_load() {
    let node = Arc::new(Node::default());
    let input = "bad line\n".repeat(50) + "k\tv\n";
    let summary = load(
        start(&node).await,
        LoadArgs {
            errors_max: 0,
            ..args()
        },
        &input,
    )
    .await;
    assert_eq!(summary.stopped, Some(StopReason::TooManyErrors));
    assert_eq!((summary.counts.malformed, summary.counts.loaded), (1, 0));
}

#[tokio::test]
async fn a_load_ends_when_its_node_stays_unreachable_after_all_retries() {
    let summary = load(unreachable_url(), LoadArgs { retries: 2, ..args() }, "k\tv\n").await;
    let counts = summary.counts;
    assert_eq!((counts.loaded, counts.failed, counts.retries), (0, 1, 2));
    assert_eq!(summary.stopped, Some(StopReason::NodeUnreachable));
}

#[tokio::test]
async fn interrupted_load_counts_unconfirmed_records() {
    // Retry for longer than the test runs.
    let retry_forever = LoadArgs {
        retries: u32::MAX,
        ..args()
    };
    let shared = LoadState::new(retry_forever, None);
    let client = Client::new(unreachable_url(), &RequestOptions::for_test()).unwrap();
    let input = b"a\t1\nb\t2\n";
    let stopper = Arc::clone(&shared);
    tokio::spawn(async move {
        while stopper.stats.lock().input_bytes < input.len() as u64 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        stopper.stop.set(StopReason::Interrupted).unwrap();
    });
    // The input never ends, like a terminal's.
    let (mut writer, reader) = tokio::io::duplex(1024);
    tokio::io::AsyncWriteExt::write_all(&mut writer, input)
        .await
        .unwrap();
    let summary = engine::load(
        tokio::io::BufReader::new(reader),
        LoadNodes::new(vec![client]),
        &shared,
    )
    .await;
    assert_eq!(summary.stopped, Some(StopReason::Interrupted));
    let counts = summary.counts;
    assert_eq!((counts.loaded, counts.failed, counts.unconfirmed), (0, 0, 2));
}

/// Starts one of two fake nodes and counts its writes in `counter`. The second node leads all
/// partitions.
async fn start_one_of_two(name: &'static str, counter: &Arc<AtomicU64>) -> Client {
    let status = axum::Json(fake_node::status_json(serde_json::json!({
        "region": "us-east", "node": name, "version": "1", "state": "healthy", "partitions": 4
    })));
    let put_one = |State(counter): State<Arc<AtomicU64>>| async move {
        counter.fetch_add(1, Ordering::Relaxed);
        (StatusCode::NO_CONTENT, [("atoll-leader", "us-east-2")])
    };
    let router = Router::new()
        .route("/v1/cluster/status", axum::routing::get(async move || status))
        .route("/v1/data/{namespace}/registers/{key}", put(put_one))
        .with_state(Arc::clone(counter));
    let url = fake_node::start(router).await;
    Client::new(url, &RequestOptions::for_test()).unwrap()
}

#[tokio::test]
async fn records_go_to_the_node_that_leads_their_partition_once_it_is_known() {
    let first = Arc::default();
    let second = Arc::default();
    let clients = vec![
        start_one_of_two("us-east-1", &first).await,
        start_one_of_two("us-east-2", &second).await,
    ];
    let nodes = LoadNodes::connect(clients).await.unwrap();
    let input: String = (0..500).map(|n| format!("key/{n}\tvalue\n")).collect();
    let summary = engine::load(input.as_bytes(), nodes, &LoadState::new(args(), None)).await;
    assert_eq!(summary.counts.loaded, 500);
    let first = first.load(Ordering::Relaxed);
    let second = second.load(Ordering::Relaxed);
    assert_eq!(first + second, 500);
    // Each connection needs at most one request per partition to discover the leader.
    assert!(
        first <= 4 * u64::from(args().connections),
        "{first} requests needed forwarding"
    );
}
