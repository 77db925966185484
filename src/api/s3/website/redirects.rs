//! Computes the redirects of a website.

use axum::body::Body;
use axum::http::{Response, StatusCode, header};
use percent_encoding::{AsciiSet, CONTROLS, percent_encode, utf8_percent_encode};
use s3s::dto::{Protocol, RoutingRule, WebsiteConfiguration};

use crate::s3::protocol::headers::{NAME_ENCODE_SET, add_header};

/// Characters to encode in a finished URL, in addition to all non-ASCII bytes.
const URL_ENCODE_SET: &AsciiSet = &CONTROLS.add(b' ');

/// The URL that a visitor requested.
pub(super) struct PageUrl<'a> {
    pub(super) scheme: &'a str,
    pub(super) host: &'a str,
    /// The decoded path, without its first slash.
    pub(super) key: &'a str,
    pub(super) query: &'a str,
}

impl PageUrl<'_> {
    /// Returns the configured redirect, if any. `error` is `None` before the object is read.
    pub(super) fn redirect(
        &self,
        site: &WebsiteConfiguration,
        error: Option<StatusCode>,
    ) -> Option<Response<Body>> {
        if let Some(target) = &site.redirect_all_requests_to {
            let scheme = target.protocol.as_ref().map_or(self.scheme, Protocol::as_str);
            let url = format!("{scheme}://{}/{}", target.host_name, encode(self.key));
            return Some(self.redirect_with_query(StatusCode::MOVED_PERMANENTLY, url));
        }
        site.routing_rules
            .iter()
            .flatten()
            .find_map(|rule| self.apply(rule, error))
    }

    fn apply(&self, rule: &RoutingRule, error: Option<StatusCode>) -> Option<Response<Body>> {
        let condition = rule.condition.as_ref();
        let code = condition.and_then(|condition| condition.http_error_code_returned_equals.as_deref());
        if code != error.as_ref().map(StatusCode::as_str) {
            return None;
        }
        let prefix = condition.and_then(|condition| condition.key_prefix_equals.as_deref());
        let rest = self.key.strip_prefix(prefix.unwrap_or_default())?;
        let target = &rule.redirect;
        // Replacements are not encoded, because single-page applications use prefixes such as `#!/`.
        let path = match (&target.replace_key_with, &target.replace_key_prefix_with) {
            (Some(key), _) => key.clone(),
            (None, Some(prefix)) => format!("{prefix}{}", encode(rest)),
            (None, None) => encode(self.key),
        };
        let scheme = target.protocol.as_ref().map_or(self.scheme, Protocol::as_str);
        let host = target.host_name.as_deref().unwrap_or(self.host);
        let status: StatusCode = target
            .http_redirect_code
            .as_deref()
            .unwrap_or("301")
            .parse()
            .ok()?;
        Some(self.redirect_with_query(status, format!("{scheme}://{host}/{path}")))
    }

    /// Redirects to the same path with a trailing slash.
    pub(super) fn redirect_to_directory(&self) -> Response<Body> {
        // A location that starts with two slashes would name another host.
        let path = match self.key.strip_prefix('/') {
            Some(rest) => format!("/%2F{}/", encode(rest)),
            None => format!("/{}/", encode(self.key)),
        };
        self.redirect_with_query(StatusCode::FOUND, path)
    }

    fn redirect_with_query(&self, status: StatusCode, mut url: String) -> Response<Body> {
        if !self.query.is_empty() {
            let separator = if url.contains('?') { '&' } else { '?' };
            url.push(separator);
            url.push_str(self.query);
        }
        redirect(status, url.as_bytes())
    }
}

fn encode(key: &str) -> String {
    utf8_percent_encode(key, NAME_ENCODE_SET).to_string()
}

pub(super) fn redirect(status: StatusCode, url: &[u8]) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    let location = percent_encode(url, URL_ENCODE_SET).to_string();
    add_header(response.headers_mut(), header::LOCATION, &location);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_redirects_stay_on_the_site() {
        for (key, expected) in [
            ("a b/é?", "/a%20b/%C3%A9%3F/?q=1"),
            ("/evil.test", "/%2Fevil.test/?q=1"),
            ("\\evil.test", "/%5Cevil.test/?q=1"),
        ] {
            let url = PageUrl {
                scheme: "http",
                host: "site.test",
                key,
                query: "q=1",
            };
            assert_eq!(url.redirect_to_directory().headers()[header::LOCATION], expected);
        }
    }
}
