//! Prevents browsers from loading stored values as scripts, style sheets or workers.
//!
//! Clients choose the content and type of registers and objects, which `/v1` serves from the
//! console's origin. The `'self'` source in the console's policy would otherwise allow them.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

use crate::problem::{Code, Problem};

static SEC_FETCH_DEST: HeaderName = HeaderName::from_static("sec-fetch-dest");

/// Request destinations that cannot run code in the requesting page. Documents are sandboxed.
const INERT_DESTINATIONS: [&str; 8] = [
    "empty", "document", "iframe", "image", "audio", "video", "track", "font",
];

/// The way in which a browser will use a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrowserUse {
    Inert,
    /// Browsers omit `Sec-Fetch-Dest` over plain HTTP, except to loopback addresses.
    Unknown,
}

impl BrowserUse {
    /// Classifies a request. Returns `None` if the client is not a browser.
    ///
    /// # Errors
    /// 403 if the browser would execute the response.
    pub(crate) fn of(request: &HeaderMap) -> Result<Option<Self>, Problem> {
        if let Some(destination) = request.get(&SEC_FETCH_DEST) {
            if INERT_DESTINATIONS.iter().any(|inert| destination == inert) {
                return Ok(Some(Self::Inert));
            }
            let detail = "a browser cannot load responses of this API as scripts, style sheets or \
                 workers: serve web assets from the S3 port";
            return Err(Problem::new(Code::Forbidden, detail));
        }
        let agent = request.get(header::USER_AGENT);
        if !agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/")) {
            return Ok(None);
        }
        // An HTML element cannot add these headers to its request.
        let bearer = request.get(header::AUTHORIZATION);
        let is_fetch = request.contains_key("atoll-csrf")
            || bearer.is_some_and(|value| value.as_bytes().starts_with(b"Bearer "));
        Ok(Some(if is_fetch { Self::Inert } else { Self::Unknown }))
    }

    /// Restricts a response whose content type is executable.
    pub(crate) fn restrict(self, response: &mut HeaderMap) {
        response.insert(
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        );
        let is_executable = response.get_all(header::CONTENT_TYPE).iter().any(|value| {
            let value = String::from_utf8_lossy(value.as_bytes()).to_ascii_lowercase();
            value.contains("script") || value.contains("css")
        });
        if !is_executable {
            return;
        }
        // A script element could otherwise reuse the cached response to a `fetch` call.
        response.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if self == Self::Unknown {
            response.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        }
    }
}
