//! Logging and tracing options for servers.

use std::sync::Arc;

use atoll_node::{LogEncoding, LogGuard, OtlpError, OtlpSink, init_telemetry};
use atoll_runtime::env::{SpanSink, error_chain};
use atoll_runtime::telemetry::TraceOptions;
use clap::{Args, ValueEnum};

use crate::endpoints::BaseUrl;

/// Standard environment variable for the OpenTelemetry collector endpoint.
const COLLECTOR_VARIABLE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";

/// Logging and tracing options.
#[derive(Debug, Clone, Args)]
pub(crate) struct TelemetryArgs {
    /// Format of the logs, which are written to standard error
    #[arg(long, value_enum, value_name = "FORMAT", default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// The same as --log-format json
    #[arg(long, hide = true)]
    log_json: bool,
    /// Export traces to this OpenTelemetry collector: OTLP over HTTP, such as http://127.0.0.1:4318
    /// [env: OTEL_EXPORTER_OTLP_ENDPOINT]
    #[arg(long, value_name = "URL")]
    otlp_endpoint: Option<BaseUrl>,
    /// Percentage of requests without a `traceparent` header to trace when exporting; other
    /// requests follow the header's sampling flag
    #[arg(long = "trace-sample-percent", value_name = "PERCENT", default_value = "1", value_parser = parse_percent)]
    sampled_per_million: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Human-readable lines
    Text,
    /// One JSON object per line; events of a traced request include its `trace_id` in `span`
    Json,
}

impl From<LogFormat> for LogEncoding {
    fn from(format: LogFormat) -> Self {
        match format {
            LogFormat::Text => Self::Text,
            LogFormat::Json => Self::Json,
        }
    }
}

/// Parses a percentage into parts per million.
fn parse_percent(text: &str) -> Result<u64, String> {
    let percent = text.parse::<f64>().ok();
    // The range check also rejects NaN.
    let percent = percent
        .filter(|percent| (0.0..=100.0).contains(percent))
        .ok_or("use a number from 0 to 100")?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the value is between 0 and one million"
    )]
    Ok((percent * 10_000.0).round() as u64)
}

/// Trace exporter and sampling rate of a server.
#[derive(Default)]
pub(crate) struct Traces {
    sink: Option<Arc<OtlpSink>>,
    sampled_per_million: u64,
}

impl TelemetryArgs {
    /// Starts logging. Logging stops when the returned guard is dropped.
    pub(crate) fn start_logs(&self) -> LogGuard {
        let format = if self.log_json {
            LogFormat::Json
        } else {
            self.log_format
        };
        init_telemetry(format.into())
    }

    /// Starts exporting traces if a collector is configured. Must be called within the Tokio
    /// runtime.
    pub(crate) fn start_traces(&self) -> Result<Traces, OtlpError> {
        let Some(endpoint) = self.collector() else {
            return Ok(Traces::default());
        };
        let tls = match endpoint.tls(None) {
            Err(error) if self.otlp_endpoint.is_none() => {
                warn_invalid_collector(&error);
                return Ok(Traces::default());
            }
            tls => tls?,
        };
        tracing::info!(%endpoint, "exporting traces");
        Ok(Traces {
            sink: Some(Arc::new(OtlpSink::start(&endpoint.to_string(), tls)?)),
            sampled_per_million: self.sampled_per_million,
        })
    }

    /// Returns the OpenTelemetry collector endpoint from the command line or the environment.
    ///
    /// An invalid value in the environment variable causes only a warning, because the value may be
    /// meant for another program. An empty value counts as unset, as the OpenTelemetry
    /// specification requires.
    fn collector(&self) -> Option<BaseUrl> {
        if let Some(configured) = &self.otlp_endpoint {
            return Some(configured.clone());
        }
        let value = std::env::var(COLLECTOR_VARIABLE).ok()?;
        if value.trim().is_empty() {
            return None;
        }
        let parsed = value.parse::<BaseUrl>();
        parsed.inspect_err(|error| warn_invalid_collector(error)).ok()
    }
}

fn warn_invalid_collector(error: &dyn std::error::Error) {
    let error = error_chain(error);
    tracing::warn!(%error, "no traces are exported: {COLLECTOR_VARIABLE} cannot be used");
}

impl Traces {
    /// Returns the tracing options for a node.
    pub(crate) fn options(&self) -> TraceOptions {
        let sink = self.sink.clone();
        TraceOptions {
            sink: sink.map(|sink| -> Arc<dyn SpanSink> { sink }),
            sampled_per_million: self.sampled_per_million,
        }
    }

    /// Flushes the remaining spans.
    pub(crate) async fn finish(self) {
        if let Some(sink) = self.sink {
            // Flushing blocks on the collector. An error means that the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(move || sink.finish()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_exact_to_a_millionth() {
        for (text, expected) in [
            ("0", 0),
            ("100", 1_000_000),
            ("1", 10_000),
            ("0.001", 10),
            ("33.3333", 333_333),
        ] {
            assert_eq!(parse_percent(text), Ok(expected));
        }
        for bad in ["-1", "101", "NaN", "x", ""] {
            assert!(parse_percent(bad).is_err(), "{bad}");
        }
    }
}
