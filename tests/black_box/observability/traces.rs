//! Trace propagation from the client's `traceparent` to the region that accepts a write, the
//! regions that apply it, and the logs.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::routing::post;
use bytes::Bytes;
use data_encoding::HEXLOWER;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use prost::Message as _;
use tokio::net::TcpListener;

use crate::harness::{Cluster, Region, check, wait_until};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

type Spans = Arc<Mutex<Vec<Span>>>;

/// Starts an OTLP collector and returns its URL and the spans it receives.
async fn collector() -> (String, Spans) {
    let spans = Spans::default();
    let collected = Arc::clone(&spans);
    let handler = move |body: Bytes| {
        let batch = ExportTraceServiceRequest::decode(body).unwrap();
        let scopes = batch
            .resource_spans
            .into_iter()
            .flat_map(|resource| resource.scope_spans);
        collected
            .lock()
            .unwrap()
            .extend(scopes.flat_map(|scope| scope.spans));
        async {}
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().route("/v1/traces", post(handler));
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    (url, spans)
}

fn region_of(span: &Span) -> String {
    let attribute = span.attributes.iter().find(|entry| entry.key == "atoll.region");
    match attribute.and_then(|entry| entry.value.clone()?.value) {
        Some(Value::StringValue(region)) => region,
        other => panic!("{other:?} in {span:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn write_is_traced_into_every_region() {
    let (url, spans) = collector().await;
    let cluster = Cluster::prepare("").await;
    for region in cluster.regions() {
        let telemetry = [
            "--otlp-endpoint",
            &url,
            "--trace-sample-percent",
            "0",
            "--log-format",
            "json",
        ];
        region.start_with(&telemetry).await;
    }
    cluster.linked().await;
    let us = cluster.us();
    let parent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    let traced = [("traceparent", parent.as_str())];
    us.put("untraced", "v").await;
    let put = us.try_call("PUT", "/v1/data/shop/registers/k", &traced, b"v".to_vec());
    assert_eq!(put.await.unwrap().status, 204);

    // Each node exports its spans independently.
    let request = "PUT /v1/data/{namespace}/registers/{key}";
    let found = wait_until("all spans of the write are exported", async || {
        let spans = spans.lock().unwrap().clone();
        let count = |name: &str| spans.iter().filter(|span| span.name == name).count();
        let is_complete = count(request) > 0 && count("commit") > 0 && count("apply in another region") == 2;
        let names: Vec<_> = spans.iter().map(|span| &span.name).collect();
        check(is_complete, format!("{names:?}")).map(|()| spans.clone())
    })
    .await;
    assert!(
        found.iter().all(|span| HEXLOWER.encode(&span.trace_id) == TRACE),
        "{found:?}"
    );
    let named = |name: &str| found.iter().filter(|span| span.name == name).collect::<Vec<_>>();
    let requests = named(request);
    assert!(
        requests
            .iter()
            .all(|span| HEXLOWER.encode(&span.parent_span_id) == "00f067aa0ba902b7")
    );
    let commits = named("commit");
    assert_eq!(commits.len(), 1);
    assert!(
        requests
            .iter()
            .any(|span| span.span_id == commits[0].parent_span_id)
    );
    let applied = named("apply in another region");
    assert!(
        applied
            .iter()
            .all(|span| span.parent_span_id == commits[0].span_id)
    );
    let mut regions: Vec<_> = applied.iter().map(|span| region_of(span)).collect();
    regions.sort();
    assert_eq!(regions, ["ap-south", "eu-west"]);

    us.pause_all().await;
    assert_failure_has_trace_id(us, &parent).await;
}

/// Asserts that a failed global quorum read includes its trace ID in both the response and the log.
async fn assert_failure_has_trace_id(us: &Region, parent: &str) {
    let majority = [
        ("traceparent", parent),
        ("Atoll-Consistency", "global_quorum"),
        ("Atoll-Timeout-Ms", "300"),
    ];
    let rejected = us.try_call("GET", "/v1/data/shop/registers/k", &majority, Vec::new());
    let rejected = rejected.await.unwrap();
    assert!(rejected.status >= 500, "{rejected:?}");
    assert_eq!(rejected.json()["trace_id"], TRACE);
    // A background thread writes the log, so the line may appear later.
    let line: serde_json::Value = wait_until("the failure is logged", async || {
        let log = us.log();
        let trace_line = log.lines().find(|line| line.contains(TRACE));
        serde_json::from_str(trace_line.unwrap_or_default()).map_err(|error| format!("{error}: {log}"))
    })
    .await;
    assert_eq!(
        (&line["span"]["trace_id"], &line["level"]),
        (&TRACE.into(), &"WARN".into())
    );
}
