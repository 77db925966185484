//! Exports spans to an OpenTelemetry collector in batches, using OTLP over HTTP on a dedicated
//! thread. If the collector is slow or unreachable, spans are dropped without blocking the node.

use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use atoll_core::model::time::WallTime;
use atoll_net::https::{self, ClientTls, TrustError, http_client};
use atoll_runtime::env::{FinishedSpan, SpanKind, SpanSink, SpanValue};
use http_body_util::{BodyExt as _, Full, Limited};
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind as OtelKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanData, SpanEvents, SpanLinks, SpanProcessor as _};
use tokio::runtime::Handle;

/// Timeout for exporting one batch.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Size limit for the collector's response, which reports the number of rejected spans.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Path of the OTLP traces API, relative to the collector's endpoint.
const TRACES_PATH: &str = "/v1/traces";

/// Error returned when the span exporter cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum OtlpError {
    #[error("failed to load the CA certificates for the trace collector")]
    Trust(#[from] TrustError),
    #[error("failed to create the trace exporter")]
    Exporter(#[from] opentelemetry_otlp::ExporterBuildError),
}

/// A span sink that exports over OTLP.
pub struct OtlpSink {
    processor: BatchSpanProcessor,
    scope: InstrumentationScope,
}

impl OtlpSink {
    /// Starts exporting to the collector at `endpoint`, such as `http://127.0.0.1:4318`. `tls` is
    /// used for `https://` endpoints. The standard `OTEL_*` environment variables add headers and
    /// attributes.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime, which the connections run on.
    pub fn start(endpoint: &str, tls: Option<ClientTls>) -> Result<Self, OtlpError> {
        let client = http_client(tls, EXPORT_TIMEOUT);
        let runtime = Handle::current();
        let exporter = SpanExporter::builder()
            .with_http()
            .with_http_client(RuntimeHttpClient { client, runtime })
            .with_endpoint(format!("{endpoint}{TRACES_PATH}"))
            .with_timeout(EXPORT_TIMEOUT)
            .build()?;
        let mut processor = BatchSpanProcessor::builder(exporter).build();
        let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
        let resource = Resource::builder().with_service_name("atoll");
        processor.set_resource(&resource.with_attribute(version).build());
        Ok(Self {
            processor,
            scope: InstrumentationScope::builder("atoll").build(),
        })
    }

    /// Flushes the remaining spans and stops exporting. May block for several seconds, so it must
    /// not run on a runtime worker thread.
    pub fn finish(&self) {
        if let Err(error) = self.processor.shutdown() {
            tracing::warn!(%error, "failed to export the remaining spans");
        }
    }
}

impl SpanSink for OtlpSink {
    fn record(&self, span: FinishedSpan) {
        let context = SpanContext::new(
            TraceId::from(span.context.trace.0),
            SpanId::from(span.context.span.0),
            TraceFlags::SAMPLED,
            false,
            TraceState::default(),
        );
        let attributes = span.attributes.into_iter();
        self.processor.on_end(SpanData {
            span_context: context,
            parent_span_id: span
                .parent
                .map_or(SpanId::INVALID, |parent| SpanId::from(parent.0)),
            parent_span_is_remote: matches!(span.kind, SpanKind::Server | SpanKind::Consumer),
            span_kind: match span.kind {
                SpanKind::Server => OtelKind::Server,
                SpanKind::Client => OtelKind::Client,
                SpanKind::Internal => OtelKind::Internal,
                SpanKind::Consumer => OtelKind::Consumer,
            },
            name: span.name.into(),
            start_time: system_time(span.started),
            end_time: system_time(span.ended),
            attributes: attributes
                .map(|(name, value)| match value {
                    SpanValue::Text(text) => KeyValue::new(name, text),
                    SpanValue::Number(number) => KeyValue::new(name, number),
                })
                .collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: if span.is_failed {
                Status::error("")
            } else {
                Status::Unset
            },
            instrumentation_scope: self.scope.clone(),
        });
    }
}

fn system_time(time: WallTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_micros(time.as_micros())
}

/// HTTP client that runs requests on the node's runtime, because the exporter thread has no
/// runtime.
#[derive(Debug)]
struct RuntimeHttpClient {
    client: https::HttpClient,
    runtime: Handle,
}

#[async_trait]
impl HttpClient for RuntimeHttpClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        let sending = async move {
            let (head, body) = client.request(request.map(Full::new)).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await?.to_bytes();
            Ok::<_, HttpError>(Response::from_parts(head, body))
        };
        self.runtime
            .spawn(async move { tokio::time::timeout(EXPORT_TIMEOUT, sending).await? })
            .await?
    }
}

#[cfg(test)]
#[path = "otlp_test.rs"]
mod tests;
