//! Bucket CORS rules: handles preflight requests and adds CORS headers to responses.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use s3s::dto::{CORSConfiguration, CORSRule};
use s3s::{S3Error, S3ErrorCode};

use crate::api::s3::call::Call;
use crate::api::s3::errors::{error, other};
use crate::api::s3::headers::header_text;
use crate::api::s3::{bucket_in_host, documents, guard};
use crate::model::access::AccessKeyId;
use crate::model::bucket::Bucket;
use crate::model::ids::Namespace;
use crate::model::limits;

/// Rules above this size are parsed and matched only after other tasks have run.
const THROTTLED_RULES_BYTES_MIN: usize = 4 * 1024;

/// Request headers that determine the CORS headers of a response.
const VARY: &str = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";

/// The parts of a cross-origin request that CORS rules match against.
struct Wanted<'a> {
    origin: &'a str,
    method: &'a str,
    /// Names of the headers that the actual request will send.
    headers: Vec<&'a str>,
}

/// Returns whether `text` matches `pattern`, in which one `*` matches any string.
fn fits(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == text,
        Some((begin, end)) => {
            // The wildcard may be empty, but the prefix and suffix must not overlap.
            text.len() >= begin.len() + end.len() && text.starts_with(begin) && text.ends_with(end)
        }
    }
}

fn rule<'a>(rules: &'a CORSConfiguration, wanted: &Wanted<'_>) -> Option<&'a CORSRule> {
    let headers: Vec<String> = wanted
        .headers
        .iter()
        .map(|name| name.to_ascii_lowercase())
        .collect();
    rules.cors_rules.iter().find(|rule| {
        let allowed = rule.allowed_headers.iter().flatten();
        let allowed: Vec<String> = allowed.map(|name| name.to_ascii_lowercase()).collect();
        let is_allowed = |header: &String| allowed.iter().any(|allowed| fits(allowed, header));
        rule.allowed_origins
            .iter()
            .any(|origin| fits(origin, wanted.origin))
            && rule.allowed_methods.iter().any(|method| method == wanted.method)
            && headers.iter().all(is_allowed)
    })
}

fn add(headers: &mut HeaderMap, name: header::HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        headers.insert(name, value);
    }
}

/// Adds the CORS response headers for a matching rule.
fn tell(rule: &CORSRule, wanted: &Wanted<'_>, headers: &mut HeaderMap) {
    let is_for_all = rule.allowed_origins.iter().any(|origin| origin == "*");
    let origin = if is_for_all { "*" } else { wanted.origin };
    add(headers, header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    if !is_for_all {
        add(headers, header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
    }
    add(
        headers,
        header::ACCESS_CONTROL_ALLOW_METHODS,
        &rule.allowed_methods.join(", "),
    );
    if let Some(exposed) = &rule.expose_headers {
        add(
            headers,
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            &exposed.join(", "),
        );
    }
    headers.insert(header::VARY, HeaderValue::from_static(VARY));
}

impl Call {
    fn said(&self, name: header::HeaderName) -> Option<&str> {
        header_text(&self.head.headers, name)
    }

    /// Returns the request's bucket without checking access, because preflight requests carry no
    /// credentials. For a presigned URL, the access key determines the tenant.
    fn named_bucket(&self) -> Option<Arc<Bucket>> {
        let namespaces = &self.api.region.context().namespaces;
        let read = |name: &Namespace| namespaces.read(name, |known| known.bucket.clone());
        if let Some(name) = self.asked.get().and_then(|asked| asked.bucket.as_ref()) {
            return read(name);
        }
        let domain = self.api.settings.s3_domain.as_deref();
        let in_host = domain.and_then(|domain| bucket_in_host(self.said(header::HOST)?, domain));
        let name = in_host.or_else(|| self.head.uri.path().split('/').nth(1))?;
        let key = guard::parameter(&self.head, "X-Amz-Credential");
        let key = key.and_then(|shown| AccessKeyId::parse(shown.split('/').next()?));
        let known = key.and_then(|key| self.api.region.context().access.name_of(key));
        let own = Namespace::of(known.and_then(|(_, tenant)| tenant), name).ok()?;
        read(&self.meant(own, name))
    }

    async fn cors_rules(&self) -> Option<CORSConfiguration> {
        let bucket = self.named_bucket()?;
        let document = bucket.documents.get("cors")?;
        if document.len() > THROTTLED_RULES_BYTES_MIN {
            match self.asked.get() {
                Some(asked) => asked.admission.throttle().await,
                None => self.api.region.context().access.throttle_anonymous().await,
            }
        }
        documents::parsed(document).ok()
    }
}

/// Handles a CORS preflight request.
///
/// # Errors
/// 400 if the request is malformed, or 403 if no rule allows it.
pub(super) async fn preflight(call: &Call) -> Result<Response<Body>, S3Error> {
    let origin = call.said(header::ORIGIN);
    let method = call.said(header::ACCESS_CONTROL_REQUEST_METHOD);
    let (Some(origin), Some(method)) = (origin, method) else {
        let detail = "insufficient information: Origin and Access-Control-Request-Method are needed";
        return Err(error(S3ErrorCode::InvalidRequest, detail));
    };
    let asked = call
        .said(header::ACCESS_CONTROL_REQUEST_HEADERS)
        .unwrap_or_default();
    let headers = asked
        .split(',')
        .map(str::trim)
        .filter(|header| !header.is_empty());
    let wanted = Wanted {
        origin,
        method,
        headers: headers.take(limits::HEADERS_MAX + 1).collect(),
    };
    if wanted.headers.len() > limits::HEADERS_MAX {
        let detail = format!(
            "Access-Control-Request-Headers lists more than {} headers",
            limits::HEADERS_MAX
        );
        return Err(error(S3ErrorCode::InvalidRequest, detail));
    }
    let rules = call.cors_rules().await;
    let rule = rules.as_ref().and_then(|rules| rule(rules, &wanted));
    let rule = rule.ok_or_else(|| {
        let detail = "CORSResponse: this CORS request is not allowed by the bucket's CORS rules";
        other("AccessForbidden", StatusCode::FORBIDDEN, detail)
    })?;
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    tell(rule, &wanted, headers);
    add(headers, header::ACCESS_CONTROL_ALLOW_HEADERS, asked);
    if let Some(seconds) = rule.max_age_seconds {
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, seconds.into());
    }
    Ok(response)
}

/// Adds CORS headers to a response if a bucket rule matches the request.
pub(super) async fn allow(call: &Call, response: &mut Response<Body>) {
    // A cache must not serve a response without CORS headers to an origin that a rule allows.
    let has_rules = |bucket: Arc<Bucket>| bucket.documents.contains_key("cors");
    if call.head.method.is_safe() && call.asked.get().is_some() && call.named_bucket().is_some_and(has_rules)
    {
        response
            .headers_mut()
            .insert(header::VARY, HeaderValue::from_static(VARY));
    }
    // Most requests have no `Origin`.
    let Some(origin) = call
        .said(header::ORIGIN)
        .filter(|_| call.head.method != Method::OPTIONS)
    else {
        return;
    };
    let named = call.said(header::ACCESS_CONTROL_REQUEST_METHOD);
    let wanted = Wanted {
        origin,
        // As in S3, honor `Access-Control-Request-Method` here too. Browsers send it only in
        // preflight requests, but other clients send it with the actual request.
        method: named.unwrap_or(call.head.method.as_str()),
        headers: Vec::new(),
    };
    let rules = call.cors_rules().await;
    if let Some(rule) = rules.as_ref().and_then(|rules| rule(rules, &wanted)) {
        tell(rule, &wanted, response.headers_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_fits_origin_method_and_all_headers() {
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let rules = CORSConfiguration {
            cors_rules: vec![CORSRule {
                allowed_origins: texts(&["https://*.example.org"]),
                allowed_methods: texts(&["GET"]),
                allowed_headers: Some(texts(&["X-Amz-*", "range"])),
                ..CORSRule::default()
            }],
        };
        for (origin, method, headers, expected) in [
            ("https://a.example.org", "GET", vec![], true),
            ("https://a.example.org", "GET", vec!["x-amz-date", "Range"], true),
            (
                "https://a.example.org",
                "GET",
                vec!["x-amz-date", "cookie"],
                false,
            ),
            ("https://a.example.org", "PUT", vec![], false),
            ("http://a.example.org", "GET", vec![], false),
            ("https://example.org", "GET", vec![], false),
        ] {
            let wanted = Wanted {
                origin,
                method,
                headers,
            };
            assert_eq!(rule(&rules, &wanted).is_some(), expected, "{origin} {method}");
        }
        assert!(fits("*", "") && fits("a*a", "aa") && !fits("a*a", "a"));
    }
}
