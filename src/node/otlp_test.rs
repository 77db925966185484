//! Tests OTLP export against a minimal collector that decodes the batches it receives.

use std::sync::{Arc, Mutex};

use atoll_core::model::{SpanId as OwnSpanId, TraceContext, TraceId as OwnTraceId};
use atoll_runtime::env::SpanValue;
use axum::Router;
use axum::routing::post;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue as SentAttribute;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use prost::Message as _;
use tokio::net::TcpListener;

use super::*;

type Batches = Arc<Mutex<Vec<(String, ExportTraceServiceRequest)>>>;

/// Starts a collector. Returns its URL and the batches it receives.
async fn collector() -> (String, Batches) {
    let batches = Batches::default();
    let received = Arc::clone(&batches);
    let handler = move |headers: axum::http::HeaderMap, body: Bytes| {
        let media_type = headers["content-type"].to_str().unwrap().to_owned();
        let batch = ExportTraceServiceRequest::decode(body).unwrap();
        received.lock().unwrap().push((media_type, batch));
        async {}
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new().route("/v1/traces", post(handler));
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    (url, batches)
}

fn value(attributes: &[SentAttribute], key: &str) -> Option<Value> {
    let found = attributes.iter().find(|attribute| attribute.key == key)?;
    found.value.as_ref()?.value.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn collector_receives_spans_unchanged() {
    let (url, batches) = collector().await;
    let sink = OtlpSink::start(&url, None).unwrap();
    sink.record(FinishedSpan {
        context: TraceContext {
            trace: OwnTraceId(7),
            span: OwnSpanId(8),
            is_sampled: true,
        },
        parent: Some(OwnSpanId(9)),
        kind: SpanKind::Server,
        name: "PUT /v1/data".to_owned(),
        started: WallTime::from_millis(1000),
        ended: WallTime::from_millis(1250),
        is_failed: true,
        attributes: vec![
            ("http.response.status_code", SpanValue::Number(503)),
            ("atoll.node", SpanValue::from("us-1".to_owned())),
        ],
    });
    tokio::task::spawn_blocking(move || sink.finish()).await.unwrap();
    let batches = batches.lock().unwrap();
    let [(media_type, batch)] = batches.as_slice() else {
        panic!("{batches:?}")
    };
    assert_eq!(media_type, "application/x-protobuf");
    let resource = batch.resource_spans[0].resource.as_ref().unwrap();
    let service = Value::StringValue("atoll".to_owned());
    assert_eq!(value(&resource.attributes, "service.name"), Some(service));
    let span = &batch.resource_spans[0].scope_spans[0].spans[0];
    assert_eq!(span.name, "PUT /v1/data");
    assert_eq!(span.trace_id, 7_u128.to_be_bytes());
    assert_eq!(span.span_id, 8_u64.to_be_bytes());
    assert_eq!(span.parent_span_id, 9_u64.to_be_bytes());
    assert_eq!(span.start_time_unix_nano, 1_000_000_000);
    assert_eq!(span.end_time_unix_nano, 1_250_000_000);
    // In OTLP, status code 2 is an error and span kind 2 is a server span.
    assert_eq!((span.status.as_ref().unwrap().code, span.kind), (2, 2));
    let status = value(&span.attributes, "http.response.status_code");
    assert_eq!(status, Some(Value::IntValue(503)));
    let node = Value::StringValue("us-1".to_owned());
    assert_eq!(value(&span.attributes, "atoll.node"), Some(node));
}
