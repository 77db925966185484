//! The Prometheus metrics endpoint. Supports both the classic text format and OpenMetrics, because
//! strict parsers of one format reject the other.

use std::fmt::Write as _;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::problem::HttpResult;
use crate::responses;
use crate::state::HealthApi;

/// Media type of the classic text format, which all scrapers support.
const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Media type of the OpenMetrics format, which scrapers select with the `Accept` header.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

pub(super) async fn get(api: &HealthApi, headers: &HeaderMap) -> HttpResult {
    api.access.throttle_anonymous().await;
    let text = (api.render_metrics)();
    let (media_type, text) = if prefers_open_metrics(headers) {
        (OPEN_METRICS, text)
    } else {
        (TEXT, to_classic_format(&text))
    };
    let media_type = HeaderValue::from_static(media_type);
    Ok(responses::raw(StatusCode::OK, media_type, text))
}

/// Returns whether `Accept` ranks OpenMetrics at least as high as the classic format (RFC 9110,
/// 12.5.1).
fn prefers_open_metrics(headers: &HeaderMap) -> bool {
    let mut open_metrics = 0.0_f64;
    let mut text = 0.0_f64;
    let accepted = headers.get_all(header::ACCEPT).iter();
    for range in accepted
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
    {
        let mut parts = range.split(';').map(str::trim);
        let name = parts.next().unwrap_or_default();
        let quality = parts
            .find_map(|part| part.strip_prefix("q=")?.parse().ok())
            .unwrap_or(1.0);
        if name.eq_ignore_ascii_case("application/openmetrics-text") {
            open_metrics = open_metrics.max(quality);
        } else if name.eq_ignore_ascii_case("text/plain") {
            text = text.max(quality);
        }
    }
    open_metrics > 0.0 && open_metrics >= text
}

/// Converts OpenMetrics to the classic Prometheus text format.
///
/// Adds the `_total` or `_info` suffix to metric family names and drops the EOF marker. Info
/// metrics become gauges, because classic parsers reject the whole scrape if it contains an unknown
/// type.
fn to_classic_format(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;
    for line in open_metrics.lines() {
        if let Some(described) = line.strip_prefix("# HELP ") {
            // The family name depends on the type, which is on the next line.
            help = described.split_once(' ').map(|(_, description)| description);
        } else if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|typed| typed.split_once(' '))
        {
            let (suffix, kind) = match kind {
                "counter" => ("_total", kind),
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                _ => ("", kind),
            };
            // Writing to a `String` cannot fail.
            if let Some(description) = help.take() {
                let _ = writeln!(text, "# HELP {name}{suffix} {description}");
            }
            let _ = writeln!(text, "# TYPE {name}{suffix} {kind}");
        } else if !line.starts_with('#') {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classic_format_converts_info_and_suffixes_families() {
        let open_metrics = "# HELP a_requests Requests.\n# TYPE a_requests counter\n# UNIT a_requests x\n\
                            a_requests_total{b=\"# c\"} 1\n# HELP a_build What runs.\n# TYPE a_build info\n\
                            a_build_info{version=\"1\"} 1\n# HELP a_g G.\n# TYPE a_g gauge\na_g NaN\n# EOF\n";
        let expected = "# HELP a_requests_total Requests.\n# TYPE a_requests_total counter\na_requests_total{b=\"# c\"} 1\n\
                        # HELP a_build_info What runs.\n# TYPE a_build_info gauge\na_build_info{version=\"1\"} 1\n\
                        # HELP a_g G.\n# TYPE a_g gauge\na_g NaN\n";
        assert_eq!(to_classic_format(open_metrics), expected);
    }

    #[test]
    fn accept_header_selects_format() {
        let prefers = |accept: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in accept {
                headers.append(header::ACCEPT, value.parse().unwrap());
            }
            prefers_open_metrics(&headers)
        };
        for open_metrics in [
            // Prometheus 3 and 2.
            "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6,application/openmetrics-text;version=0.0.1;q=0.5,text/plain;version=0.0.4;q=0.3,*/*;q=0.2",
            "application/openmetrics-text; version=0.0.1,text/plain;version=0.0.4;q=0.5,*/*;q=0.1",
            "Application/OpenMetrics-Text",
        ] {
            assert!(prefers(&[open_metrics]), "{open_metrics}");
        }
        for text in [
            "",
            "*/*",
            "text/plain",
            "text/plain;version=0.0.4;q=0.6,application/openmetrics-text;q=0.5",
            "application/openmetrics-text;q=0",
        ] {
            assert!(!prefers(&[text]), "{text}");
        }
        assert!(!prefers(&[]));
        assert!(prefers(&["text/plain;q=0.1", "application/openmetrics-text"]));
    }
}
