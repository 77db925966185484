//! Bucket CORS rules: handles preflight requests and adds CORS headers to responses.

use std::sync::Arc;

use atoll_core::model::ids::{Namespace, Tenant};
use atoll_core::model::limits;
use atoll_core::model::objects::bucket::Bucket;
use atoll_core::model::security::AccessKeyId;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use s3s::dto::{CORSConfiguration, CORSRule};

use crate::cors::matches_pattern;
use crate::s3::buckets::documents::Document;
use crate::s3::protocol::errors::{S3Error, custom_error, invalid_request};
use crate::s3::protocol::headers::{add_header, header_text};
use crate::s3::protocol::xml;
use crate::s3::request::call::Call;
use crate::s3::security::guard;

/// Size of a CORS configuration above which a request yields to other tasks before parsing and
/// matching the rules.
const THROTTLED_RULES_BYTES_MIN: usize = 4 * 1024;

/// Request headers that determine the CORS headers of a response.
const VARY: &str = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";

/// The parts of a cross-origin request that CORS rules match against.
struct CorsRequest<'a> {
    origin: &'a str,
    method: &'a str,
    /// Names of the headers that the actual request will send.
    headers: Vec<&'a str>,
}

fn find_rule<'a>(rules: &'a CORSConfiguration, request: &CorsRequest<'_>) -> Option<&'a CORSRule> {
    let headers: Vec<String> = request
        .headers
        .iter()
        .map(|name| name.to_ascii_lowercase())
        .collect();
    rules.cors_rules.iter().find(|rule| {
        let allowed: Vec<String> = rule
            .allowed_headers
            .iter()
            .flatten()
            .map(|name| name.to_ascii_lowercase())
            .collect();
        let is_allowed = |header: &String| allowed.iter().any(|allowed| matches_pattern(allowed, header));
        rule.allowed_origins
            .iter()
            .any(|origin| matches_pattern(origin, request.origin))
            && rule.allowed_methods.iter().any(|method| method == request.method)
            && headers.iter().all(is_allowed)
    })
}

/// Adds the CORS response headers for a matching rule.
fn add_cors_headers(rule: &CORSRule, request: &CorsRequest<'_>, headers: &mut HeaderMap) {
    let allows_any_origin = rule.allowed_origins.iter().any(|origin| origin == "*");
    let origin = if allows_any_origin { "*" } else { request.origin };
    add_header(headers, header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    if !allows_any_origin {
        add_header(headers, header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
    }
    add_header(
        headers,
        header::ACCESS_CONTROL_ALLOW_METHODS,
        &rule.allowed_methods.join(", "),
    );
    if let Some(exposed) = &rule.expose_headers {
        add_header(
            headers,
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            &exposed.join(", "),
        );
    }
    headers.insert(header::VARY, HeaderValue::from_static(VARY));
}

impl Call {
    fn header_value(&self, name: header::HeaderName) -> Option<&str> {
        header_text(&self.head.headers, name)
    }

    /// Returns the request's bucket without checking access, because preflight requests carry no
    /// credentials. For a presigned URL, the access key determines the tenant.
    fn target_bucket(&self) -> Option<Arc<Bucket>> {
        let namespaces = &self.api.namespaces;
        let read = |name: &Namespace| namespaces.read(name, |known| known.bucket.clone());
        if let Some(name) = self
            .authorized
            .get()
            .and_then(|authorized| authorized.bucket.as_ref())
        {
            return read(name);
        }
        let in_host = self.bucket_in_host();
        let name = in_host.or_else(|| self.head.uri.path().split('/').nth(1))?;
        let tenant_bucket = Namespace::new(self.claimed_tenant(), name).ok()?;
        read(&self.resolve_bucket(tenant_bucket, name))
    }

    /// Returns the tenant of the access key in a presigned URL, without verifying the signature.
    pub(in crate::s3) fn claimed_tenant(&self) -> Option<Tenant> {
        let key = guard::parameter(&self.head, "X-Amz-Credential")
            .or_else(|| guard::parameter(&self.head, "AWSAccessKeyId"))
            .and_then(|credential| AccessKeyId::resolve(credential.split('/').next()?));
        let (_, tenant) = self.api.access.name_of(key?)?;
        tenant
    }

    async fn cors_rules(&self) -> Option<CORSConfiguration> {
        let bucket = self.target_bucket()?;
        let document = bucket.documents.get(Document::Cors.name())?;
        if document.len() > THROTTLED_RULES_BYTES_MIN {
            match self.authorized.get() {
                Some(authorized) => authorized.admission.throttle().await,
                None => self.api.access.throttle_anonymous().await,
            }
        }
        xml::from_xml(document).ok()
    }
}

/// Handles a CORS preflight request.
///
/// # Errors
/// 400 if the request is malformed, or 403 if no rule allows it.
pub(in crate::s3) async fn preflight(call: &Call) -> Result<Response<Body>, S3Error> {
    let origin = call.header_value(header::ORIGIN);
    let method = call.header_value(header::ACCESS_CONTROL_REQUEST_METHOD);
    let (Some(origin), Some(method)) = (origin, method) else {
        let detail = "insufficient information: Origin and Access-Control-Request-Method are needed";
        return Err(invalid_request(detail));
    };
    let requested_headers = call
        .header_value(header::ACCESS_CONTROL_REQUEST_HEADERS)
        .unwrap_or_default();
    let headers = requested_headers
        .split(',')
        .map(str::trim)
        .filter(|header| !header.is_empty());
    let request = CorsRequest {
        origin,
        method,
        headers: headers.take(limits::HEADERS_MAX + 1).collect(),
    };
    if request.headers.len() > limits::HEADERS_MAX {
        let detail = format!(
            "Access-Control-Request-Headers lists more than {} headers",
            limits::HEADERS_MAX
        );
        return Err(invalid_request(detail));
    }
    let rules = call.cors_rules().await;
    let rule = rules
        .as_ref()
        .and_then(|rules| find_rule(rules, &request))
        .ok_or_else(|| {
            let detail = "CORSResponse: this CORS request is not allowed by the bucket's CORS rules";
            custom_error("AccessForbidden", StatusCode::FORBIDDEN, detail)
        })?;
    let mut response = Response::new(Body::empty());
    let headers = response.headers_mut();
    add_cors_headers(rule, &request, headers);
    add_header(headers, header::ACCESS_CONTROL_ALLOW_HEADERS, requested_headers);
    if let Some(seconds) = rule.max_age_seconds {
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, seconds.into());
    }
    Ok(response)
}

/// Adds CORS headers to a response if a bucket rule matches the request.
pub(in crate::s3) async fn allow(call: &Call, response: &mut Response<Body>) {
    // A cache must not serve a response without CORS headers to an origin that a rule allows.
    let has_rules = |bucket: Arc<Bucket>| bucket.documents.contains_key(Document::Cors.name());
    if call.head.method.is_safe()
        && call.authorized.get().is_some()
        && call.target_bucket().is_some_and(has_rules)
    {
        response
            .headers_mut()
            .insert(header::VARY, HeaderValue::from_static(VARY));
    }
    // Most requests have no `Origin`.
    let Some(origin) = call
        .header_value(header::ORIGIN)
        .filter(|_| call.head.method != Method::OPTIONS)
    else {
        return;
    };
    let requested_method = call.header_value(header::ACCESS_CONTROL_REQUEST_METHOD);
    let request = CorsRequest {
        origin,
        // As in S3, honor `Access-Control-Request-Method` here too. Browsers send it only in
        // preflight requests, but other clients send it with the actual request.
        method: requested_method.unwrap_or(call.head.method.as_str()),
        headers: Vec::new(),
    };
    let rules = call.cors_rules().await;
    if let Some(rule) = rules.as_ref().and_then(|rules| find_rule(rules, &request)) {
        add_cors_headers(rule, &request, response.headers_mut());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_must_match_origin_method_and_all_headers() {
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
            let request = CorsRequest {
                origin,
                method,
                headers,
            };
            assert_eq!(
                find_rule(&rules, &request).is_some(),
                expected,
                "{origin} {method}"
            );
        }
        assert!(matches_pattern("*", "") && matches_pattern("a*a", "aa") && !matches_pattern("a*a", "a"));
    }
}
