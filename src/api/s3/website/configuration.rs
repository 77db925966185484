//! `PutBucketWebsite`, `GetBucketWebsite` and `DeleteBucketWebsite`.

use atoll_core::model::limits;
use axum::http::HeaderMap;
use s3s::S3Response;
use s3s::dto::{GetBucketWebsiteOutput, Protocol, RoutingRule, WebsiteConfiguration};

use crate::s3::buckets::documents::Document;
use crate::s3::protocol::errors::{S3Result, invalid_argument, invalid_request};
use crate::s3::protocol::headers::add_header;
use crate::s3::protocol::xml::{from_xml, to_xml};
use crate::s3::request::call::{Call, key};

/// Maximum number of routing rules, as in Amazon S3.
const RULES_MAX: usize = 50;
/// Maximum size of a configuration, which is parsed for every request. Allows 1 KiB per rule.
const DOCUMENT_BYTES_MAX: usize = 64 * 1024;
const REDIRECT_CODES: [&str; 7] = ["301", "302", "303", "304", "305", "307", "308"];

pub(in crate::s3) async fn get(call: &Call) -> S3Result<S3Response<GetBucketWebsiteOutput>> {
    let stored: WebsiteConfiguration = from_xml(&call.document(Document::Website).await?)?;
    let output = GetBucketWebsiteOutput {
        error_document: stored.error_document,
        index_document: stored.index_document,
        redirect_all_requests_to: stored.redirect_all_requests_to,
        routing_rules: stored.routing_rules,
    };
    Ok(S3Response::with_headers(output, url_header(call)?))
}

pub(in crate::s3) async fn set<T: Default>(
    call: &Call,
    configuration: &WebsiteConfiguration,
) -> S3Result<S3Response<T>> {
    validate(configuration)?;
    let text = to_xml(configuration)?;
    if text.len() > DOCUMENT_BYTES_MAX {
        return Err(invalid_request(
            "the website configuration is larger than the limit of 64 KiB",
        ));
    }
    if !is_supported(call).await {
        return Err(invalid_request(
            "websites require feature level 3: upgrade all nodes, and run `atoll upgrade finalize`",
        ));
    }
    call.set_document(Document::Website, Some(text)).await?;
    Ok(S3Response::with_headers(T::default(), url_header(call)?))
}

pub(in crate::s3) async fn delete<T: Default>(call: &Call) -> S3Result<S3Response<T>> {
    if is_supported(call).await {
        return call.remove(Document::Website).await;
    }
    call.bucket().await?;
    Ok(S3Response::new(T::default()))
}

/// Returns whether all nodes serve websites and can decode the website permissions.
pub(super) async fn is_supported(call: &Call) -> bool {
    Box::pin(call.api.barriers.is_enabled(call.step_timeout())).await
}

/// Returns `Atoll-Website-Url`, from which the CLI and the console read the site's address.
fn url_header(call: &Call) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    if let Some(base) = &call.api.settings.website_url {
        let url = super::site_url(call, base, call.bucket_name()?);
        add_header(&mut headers, "atoll-website-url", &format!("{url}/"));
    }
    Ok(headers)
}

fn validate(configuration: &WebsiteConfiguration) -> S3Result {
    let WebsiteConfiguration {
        error_document,
        index_document,
        redirect_all_requests_to,
        routing_rules,
    } = configuration;
    if let Some(target) = redirect_all_requests_to {
        if error_document.is_some() || index_document.is_some() || routing_rules.is_some() {
            return Err(invalid_argument(
                "RedirectAllRequestsTo cannot be combined with other website settings",
            ));
        }
        return validate_target(Some(target.host_name.as_str()), target.protocol.as_ref());
    }
    let index = index_document.as_ref().map_or("", |index| index.suffix.as_str());
    if index.is_empty() || index.contains('/') || index.len() > limits::KEY_BYTES_MAX {
        return Err(invalid_argument(
            "the index document must be a file name without a slash, such as index.html",
        ));
    }
    if let Some(document) = error_document {
        key(&document.key)?;
    }
    let rules = routing_rules.as_deref().unwrap_or_default();
    if rules.len() > RULES_MAX {
        return Err(invalid_request(format!(
            "a website can have at most {RULES_MAX} routing rules"
        )));
    }
    rules.iter().try_for_each(validate_rule)
}

fn validate_rule(RoutingRule { condition, redirect }: &RoutingRule) -> S3Result {
    if redirect.replace_key_with.is_some() && redirect.replace_key_prefix_with.is_some() {
        return Err(invalid_request(
            "a routing rule cannot have both ReplaceKeyWith and ReplaceKeyPrefixWith",
        ));
    }
    let changes = [
        &redirect.host_name,
        &redirect.replace_key_with,
        &redirect.replace_key_prefix_with,
    ];
    if redirect.protocol.is_none() && changes.iter().all(|change| change.is_none()) {
        return Err(invalid_request(
            "a routing rule must change the protocol, host name or key",
        ));
    }
    if let Some(code) = &redirect.http_redirect_code
        && !REDIRECT_CODES.contains(&code.as_str())
    {
        return Err(invalid_request(format!(
            "HttpRedirectCode must be one of {}",
            REDIRECT_CODES.join(", ")
        )));
    }
    if let Some(condition) = condition
        && let Some(code) = &condition.http_error_code_returned_equals
        && !(code.len() == 3 && matches!(code.parse::<u16>(), Ok(400..=599)))
    {
        return Err(invalid_request(
            "HttpErrorCodeReturnedEquals must be between 400 and 599",
        ));
    }
    validate_target(redirect.host_name.as_deref(), redirect.protocol.as_ref())
}

/// Like Amazon S3, accepts a host name that is followed by a port or a path.
fn validate_target(host: Option<&str>, protocol: Option<&Protocol>) -> S3Result {
    if protocol.is_some_and(|protocol| !matches!(protocol.as_str(), "http" | "https")) {
        return Err(invalid_request(
            "the protocol of a redirect must be http or https",
        ));
    }
    if let Some(host) = host
        && (host.is_empty() || host.contains("://") || !host.bytes().all(|byte| byte.is_ascii_graphic()))
    {
        return Err(invalid_request(
            "the host of a redirect must be an ASCII name such as example.org",
        ));
    }
    Ok(())
}
