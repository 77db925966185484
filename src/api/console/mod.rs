//! Serves the web console's embedded files under `/console/` (decision 0076).
//!
//! The files are public and contain no cluster data. The console reads all data through `/v1`, with
//! the user's credentials.

pub(super) mod stored_content;

use std::sync::LazyLock;

use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, Response, StatusCode, header};

use crate::problem::{Code, HttpResult, Problem};
use crate::{headers, public_url, responses};

const ETAG_HEX_DIGITS: usize = 32;

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
     img-src 'self' data:; media-src 'self'; frame-src blob:; connect-src 'self'; base-uri 'none'; \
     form-action 'self'; frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! assets {
    ($($name:literal,)*) => {
        vec![$(Asset::new($name, include_bytes!(concat!("assets/", $name))),)*]
    };
}

pub static ASSETS: LazyLock<Vec<Asset>> = LazyLock::new(|| {
    assets![
        "access.js",
        "api.js",
        "app.js",
        "browser.js",
        "buckets.js",
        "bulk.js",
        "conflicts.js",
        "console.css",
        "diff.js",
        "format.js",
        "handlers.js",
        "icon.svg",
        "index.html",
        "jobs.js",
        "imports.js",
        "kms.js",
        "lock.js",
        "object.js",
        "overview.js",
        "placements.js",
        "preview.js",
        "record.js",
        "records.js",
        "regions.js",
        "invites.js",
        "s3.js",
        "sharing.js",
        "storage.js",
        "ui.js",
        "uploads.js",
        "website.js",
        "zip.js",
    ]
});

pub struct Asset {
    pub name: &'static str,
    bytes: &'static [u8],
    /// Quoted hash of the content, so that browsers reload the file after an upgrade.
    pub etag: String,
}

impl Asset {
    pub fn new(name: &'static str, bytes: &'static [u8]) -> Self {
        let etag = headers::quoted(&blake3::hash(bytes).to_hex()[..ETAG_HEX_DIGITS]);
        Self { name, bytes, etag }
    }

    pub fn content_type(&self) -> &'static str {
        match self.name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "application/octet-stream",
        }
    }

    fn respond(&self, request: &Request) -> Response<Body> {
        let content_type = HeaderValue::from_static(self.content_type());
        let mut response = responses::raw(StatusCode::OK, content_type, self.bytes);
        // A substring match also accepts lists, and the weak tags that compressing proxies create.
        let mut cached = request.headers().get_all(header::IF_NONE_MATCH).iter();
        if cached.any(|tags| tags.to_str().is_ok_and(|tags| tags.contains(&self.etag))) {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            *response.body_mut() = Body::empty();
        }
        let etag = HeaderValue::from_str(&self.etag).expect("the tag is quoted hexadecimal");
        response.headers_mut().insert(header::ETAG, etag);
        for (name, value) in [
            (header::CACHE_CONTROL, "no-cache"),
            (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "same-origin"),
        ] {
            response
                .headers_mut()
                .insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

/// Handles a request for a console file. Returns `None` for any other request.
pub(super) fn serve(request: &Request) -> Option<HttpResult> {
    let is_visit = matches!(*request.method(), Method::GET | Method::HEAD) && request.body().is_end_stream();
    // An S3 client that lists buckets on the wrong port needs an error instead.
    if is_visit && request.uri().path() == "/" && !request.headers().contains_key("x-amz-date") {
        return Some(Ok(redirect(request)));
    }
    let name = match request.uri().path().strip_prefix("/console")? {
        "" => None,
        "/" => Some("index.html"),
        rest => Some(rest.strip_prefix('/')?),
    };
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let problem = Problem::new(Code::MethodNotAllowed, "console files are read-only: use GET");
        return Some(Err(
            problem.with_header(header::ALLOW, HeaderValue::from_static("GET, HEAD"))
        ));
    }
    if !request.body().is_end_stream() {
        return Some(Err(Problem::invalid(
            "a request for a console file cannot have a body",
        )));
    }
    let Some(name) = name else {
        return Some(Ok(redirect(request)));
    };
    Some(match ASSETS.iter().find(|asset| asset.name == name) {
        Some(asset) => Ok(asset.respond(request)),
        None => Err(Problem::not_found("the console has no such file: open /console/")),
    })
}

/// Redirects to the console. The location has no scheme or host, so it is valid behind a proxy.
fn redirect(request: &Request) -> Response<Body> {
    let path = format!("{}/console/", public_url::prefix(request.extensions()));
    let location = HeaderValue::try_from(path).expect("the configuration validates the prefix");
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::FOUND;
    response.headers_mut().insert(header::LOCATION, location);
    response
}
