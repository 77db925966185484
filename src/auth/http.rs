//! Size- and time-limited JSON requests to an identity provider or to Vault. Redirects are not followed.

use std::error::Error;
use std::path::Path;
use std::time::Duration;

use atoll_core::config::secure_url;
use atoll_net::https::{ClientTls, http_client};
use bytes::Bytes;
use http_body_util::Full;
use hyper::http::request::Builder;
use hyper::http::response::Parts;
use hyper::{Request, StatusCode, header};
use serde::de::DeserializeOwned;

/// Timeout for one request. Shorter than the CLI's timeout, so that users get a specific error.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum response size. Large key sets with certificate chains take about 30 KB.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

pub type BoxError = Box<dyn Error + Send + Sync>;

pub(crate) async fn get<T: DeserializeOwned>(ca_file: Option<&Path>, url: &str) -> Result<T, BoxError> {
    match send(ca_file, url, Request::builder(), String::new()).await? {
        (head, body) if head.status == StatusCode::OK => Ok(serde_json::from_slice(&body)?),
        (head, _) => Err(format!("{url} returned {}", head.status).into()),
    }
}

pub async fn send(
    ca_file: Option<&Path>,
    url: &str,
    request: Builder,
    body: String,
) -> Result<(Parts, Bytes), BoxError> {
    let url = secure_url(url).ok_or_else(|| format!("the endpoint {url:?} is not an https:// URL"))?;
    let mut tls = None;
    if url.scheme() == "https" {
        let host = url
            .host_str()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned();
        let ca_file = ca_file.map(Path::to_owned);
        tls = Some(tokio::task::spawn_blocking(move || ClientTls::new(&host, ca_file.as_deref())).await??);
    }
    let request = request
        .uri(url.as_str())
        .header(header::ACCEPT, "application/json, application/jwk-set+json")
        .header(header::USER_AGENT, concat!("atoll/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(Bytes::from(body)))?;
    let client = http_client(tls, TIMEOUT);
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    let response = tokio::time::timeout_at(deadline, client.request(request)).await??;
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(axum::body::Body::new(body), RESPONSE_BYTES_MAX);
    Ok((head, tokio::time::timeout_at(deadline, body).await??))
}
