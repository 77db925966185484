//! Size- and time-limited JSON requests to an identity provider. Redirects are not followed.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::http::request::Builder;
use hyper::{Request, StatusCode, header};
use serde::de::DeserializeOwned;

use crate::config::oidc::{OidcConfig, secure_url};
use crate::transport::https::{ClientTls, http_client};

/// Timeout for one request. Shorter than the CLI's timeout, so that users get a specific error.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum response size. Large key sets with certificate chains take about 30 KB.
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

pub(super) type BoxError = Box<dyn Error + Send + Sync>;

pub(super) async fn get<T: DeserializeOwned>(config: &OidcConfig, url: &str) -> Result<T, BoxError> {
    match send(config, url, Request::builder(), String::new()).await? {
        (StatusCode::OK, body) => Ok(serde_json::from_slice(&body)?),
        (status, _) => Err(format!("{url} returned {status}").into()),
    }
}

pub(super) async fn send(
    config: &OidcConfig,
    url: &str,
    request: Builder,
    body: String,
) -> Result<(StatusCode, Bytes), BoxError> {
    let url = secure_url(url).ok_or_else(|| format!("the endpoint {url:?} is not an https:// URL"))?;
    let mut tls = None;
    if url.scheme() == "https" {
        let host = url
            .host_str()
            .unwrap_or_default()
            .trim_matches(['[', ']'])
            .to_owned();
        let ca_file = config.ca_file.clone();
        tls = Some(tokio::task::spawn_blocking(move || ClientTls::new(&host, ca_file.as_deref())).await??);
    }
    let request = request
        .uri(url.as_str())
        .header(header::ACCEPT, "application/json, application/jwk-set+json")
        .header(header::USER_AGENT, concat!("atoll/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(Bytes::from(body)))?;
    let (client, deadline) = (http_client(tls, TIMEOUT), tokio::time::Instant::now() + TIMEOUT);
    let response = tokio::time::timeout_at(deadline, client.request(request)).await??;
    let status = response.status();
    let body = axum::body::to_bytes(axum::body::Body::new(response.into_body()), RESPONSE_BYTES_MAX);
    Ok((status, tokio::time::timeout_at(deadline, body).await??))
}
