//! CORS for the record API, for the origins in `[cors]`.
//!
//! Only the node that the client contacted applies these rules, so proxied and relayed requests do
//! not depend on the configuration of other nodes.
//!
//! Responses never allow credentials, and preflights never approve `Atoll-Csrf`. A page from
//! another origin therefore cannot use the console's cookies, and must send its own access key.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};

use crate::endpoints::Verb;
use crate::problem::{Code, Problem};

/// Request headers that a page may send, in addition to the `Atoll-*` headers.
const REQUEST_HEADERS: [&str; 13] = [
    "accept",
    "authorization",
    "baggage",
    "cache-control",
    "content-type",
    "idempotency-key",
    "if-match",
    "if-none-match",
    "last-event-id",
    "pragma",
    "traceparent",
    "tracestate",
    // Firefox and Safari send this header if a library sets it, whereas Chromium drops it.
    "user-agent",
];

/// Time for which a browser may reuse a preflight response. Chromium's maximum is two hours.
const PREFLIGHT_SECONDS: u32 = 7200;

/// Returns whether `text` matches `pattern`, in which one `*` matches any string.
pub(crate) fn matches_pattern(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == text,
        Some((prefix, suffix)) => {
            // The wildcard may be empty, but the prefix and suffix must not overlap.
            text.len() >= prefix.len() + suffix.len() && text.starts_with(prefix) && text.ends_with(suffix)
        }
    }
}

/// The CORS decision for one request.
pub(crate) struct Cors {
    /// The request's origin, if that origin is allowed.
    origin: Option<HeaderValue>,
}

impl Cors {
    /// Checks the request's origin. Returns `None` if CORS is disabled or does not cover the path.
    ///
    /// Removes an allowed `Origin` header, so that the cross-site check for anonymous clients
    /// accepts the request on every node.
    pub(crate) fn check(origins: &[String], request: &mut Request) -> Option<Self> {
        let path = request.uri().path();
        // Client libraries probe `/health/region` to select a region.
        let is_covered = path.starts_with("/v1/data/") || path == "/health/region";
        if origins.is_empty() || !is_covered {
            return None;
        }
        let headers = request.headers_mut();
        let is_allowed = headers
            .get(header::ORIGIN)
            .and_then(|origin| origin.to_str().ok())
            .is_some_and(|origin| origins.iter().any(|pattern| matches_pattern(pattern, origin)));
        let origin = if is_allowed {
            headers.remove(header::ORIGIN)
        } else {
            None
        };
        Some(Self { origin })
    }

    /// Responds to a preflight request, which has no credentials. Returns `None` for other
    /// requests.
    ///
    /// # Errors
    /// 403 if the origin is not allowed.
    pub(crate) fn preflight(&self, request: &Request) -> Result<Option<Response<Body>>, Problem> {
        let requested = request.headers();
        if request.method() != Method::OPTIONS
            || !requested.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
        {
            return Ok(None);
        }
        if self.origin.is_none() {
            let detail = "this origin may not use the record API: add it to cors.origins in regions.toml";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        let methods = Verb::ALL.map(Verb::name).join(", ");
        let methods = HeaderValue::try_from(methods).expect("method names are valid header values");
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, approved_headers(requested));
        headers.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS.into());
        headers.insert(
            header::VARY,
            HeaderValue::from_static("Access-Control-Request-Headers"),
        );
        Ok(Some(response))
    }

    /// Adds the CORS headers to any response, including errors.
    pub(crate) fn apply(self, response: &mut Response<Body>) {
        let is_redirect = response.status() == StatusCode::TEMPORARY_REDIRECT;
        let headers = response.headers_mut();
        // A cache must not serve a response without CORS headers to an allowed origin.
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
        let Some(origin) = self.origin else { return };
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_EXPOSE_HEADERS,
            HeaderValue::from_static("*"),
        );
        // A browser's cache keeps the headers that a 304 omits, such as the expiry of a removed
        // TTL. A page could bypass the cache itself, but Chromium would then repeat the preflight
        // for every request.
        headers.insert(
            header::CACHE_CONTROL,
            HeaderValue::from_static("no-store, no-transform"),
        );
        if is_redirect {
            // A browser would follow the redirect without the access key and with `Origin: null`.
            // Without `Location`, the page receives the body, which lists the placement's regions.
            headers.remove(header::LOCATION);
        }
    }
}

/// Returns the approved names among the request headers that a preflight lists.
fn approved_headers(preflight: &HeaderMap) -> HeaderValue {
    let lines = preflight.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS).iter();
    let names = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','))
        .map(|name| name.trim().to_ascii_lowercase());
    let mut approved = String::new();
    for name in names {
        let is_own = name.starts_with("atoll-") && name != "atoll-csrf";
        if is_own || REQUEST_HEADERS.contains(&name.as_str()) {
            approved.push_str(if approved.is_empty() { "" } else { ", " });
            approved.push_str(&name);
        }
    }
    HeaderValue::try_from(approved).expect("the names come from a valid header value")
}
