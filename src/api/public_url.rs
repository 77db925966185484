//! Relates a request on the HTTP port to the URL that its client used (decision 0141).

use atoll_core::config::PublicUrl;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, Uri, header};

use crate::s3::request::hosts::domain_name;
use crate::server::Encrypted;

/// Request extension with the scheme and authority of the public URL that the client used.
#[derive(Clone)]
struct Origin(String);

/// Request extension with the path under which the client reaches this node.
#[derive(Clone)]
struct Prefix(String);

/// Selects the request's public URL among `urls`, and removes its prefix from the path.
///
/// A proxy can forward the path unchanged or remove the prefix itself. Direct requests to the node
/// are not affected, so the console remains usable while the proxy is down.
pub(crate) fn apply(urls: &[PublicUrl], request: &mut Request) {
    let Some(default) = urls.first() else { return };
    let headers = request.headers();
    let named = urls
        .iter()
        .find(|url| url.authority().eq_ignore_ascii_case(host(headers)));
    // By default, nginx replaces `Host` with the address or name of its upstream.
    let is_replaced = headers.contains_key("x-forwarded-for") && domain_name(headers).is_none();
    let is_public = named.is_some() || is_replaced;
    let url = named.unwrap_or(default);
    let stripped = strip_prefix(request.uri(), url.prefix());
    if is_public {
        request.extensions_mut().insert(Origin(url.origin().to_owned()));
    }
    if is_public || stripped.is_some() {
        request.extensions_mut().insert(Prefix(url.prefix().to_owned()));
    }
    if let Some(uri) = stripped {
        *request.uri_mut() = uri;
    }
}

fn strip_prefix(uri: &Uri, prefix: &str) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix(prefix)?;
    match rest.as_bytes().first() {
        _ if prefix.is_empty() => None,
        Some(b'/') => rest.parse().ok(),
        None | Some(b'?') => format!("/{rest}").parse().ok(),
        Some(_) => None,
    }
}

/// Returns the `Host` header, or an empty string.
pub(crate) fn host(headers: &HeaderMap) -> &str {
    let host = headers.get(header::HOST);
    host.and_then(|host| host.to_str().ok()).unwrap_or_default()
}

/// Returns the path that precedes `/v1` and `/console` in the client's URLs.
pub(crate) fn prefix(extensions: &Extensions) -> &str {
    extensions.get::<Prefix>().map_or("", |prefix| prefix.0.as_str())
}

/// Returns whether the client's URL is an HTTPS URL. Must not be used for authorization, because
/// clients can forge the result.
pub(crate) fn is_https(request: &Parts) -> bool {
    if let Some(Origin(origin)) = request.extensions.get::<Origin>() {
        return origin.starts_with("https:");
    }
    let forwarded = request.headers.get("x-forwarded-proto");
    request.extensions.get::<Encrypted>().is_some() || forwarded.is_some_and(|scheme| scheme == "https")
}

/// Returns the client's URL for the root of this port, without a trailing slash.
pub(crate) fn base(request: &Parts) -> String {
    let prefix = prefix(&request.extensions);
    if let Some(Origin(origin)) = request.extensions.get::<Origin>() {
        return format!("{origin}{prefix}");
    }
    let scheme = if is_https(request) { "https" } else { "http" };
    format!("{scheme}://{}{prefix}", host(&request.headers))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_segments_are_stripped() {
        for (target, expected) in [
            ("/atoll/v1/a%2F//b?c", Some("/v1/a%2F//b?c")),
            ("/atoll", Some("/")),
            ("/atoll?a", Some("/?a")),
            ("/atolls/v1", None),
            ("/v1/atoll", None),
        ] {
            let stripped = strip_prefix(&target.parse().unwrap(), "/atoll");
            assert_eq!(stripped.map(|uri| uri.to_string()).as_deref(), expected);
        }
    }
}
