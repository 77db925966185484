//! Sibling responses and causal contexts for registers.
//!
//! A context lists the versions a client has read, so that its next write replaces exactly those
//! versions. It is opaque to clients. It includes tombstones and expired versions, because the
//! client has observed their effect and its write must replace them too.

use atoll_client::admin::merge_handlers::HandlerFailure;
use atoll_core::model::limits;
use atoll_core::model::records::Version;
use atoll_core::model::records::change::Content;
use atoll_core::model::records::rows::{RegisterRow, RegisterVersion};
use atoll_runtime::env::format_wall_time;
use axum::http::HeaderValue;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use utoipa::ToSchema;

/// Placeholder for the causal context of a register with no versions. It is needed because not all
/// HTTP implementations support empty header values.
const EMPTY_CONTEXT: &str = "-";

/// The versions of a register that are in conflict.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Siblings {
    /// Opaque causal context. Send it as `Atoll-Context` with a write to replace exactly these
    /// versions.
    context: String,
    /// The conflicting versions, highest first.
    siblings: Vec<Sibling>,
    /// Present if the namespace's merge handler failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    merge_error: Option<HandlerFailure>,
}

/// One of several versions of a register.
#[derive(Debug, Serialize, ToSchema)]
struct Sibling {
    /// An opaque version that sorts lexicographically.
    version: String,
    /// The region that wrote this version.
    #[schema(example = "us-east")]
    region: String,
    /// The stored content type.
    content_type: String,
    /// The value, encoded in base64.
    value_base64: String,
    /// Expiration time (RFC 3339); omitted if the version has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<String>,
}

impl Siblings {
    /// Builds the response body for the `visible` versions of `row`.
    pub(crate) fn from_row(
        row: &RegisterRow,
        visible: &[(&RegisterVersion, &Content)],
        merge_error: Option<HandlerFailure>,
    ) -> Self {
        Self {
            merge_error,
            context: row_context(row),
            siblings: visible
                .iter()
                .map(|(version, content)| Sibling {
                    version: version.version().to_string(),
                    region: version.version().region.to_string(),
                    content_type: content.content_type.clone(),
                    value_base64: STANDARD.encode(&content.payload),
                    expires_at: content.expires_at.map(format_wall_time),
                })
                .collect(),
        }
    }
}

/// Returns an encoded causal context that lists every version of a register.
pub(crate) fn row_context(row: &RegisterRow) -> String {
    encode_context(row.versions().iter().map(RegisterVersion::version))
}

/// Encodes `versions` as a causal context string for clients.
pub fn encode_context(versions: impl IntoIterator<Item = Version>) -> String {
    let versions = versions.into_iter().map(|version| version.to_string());
    let text = versions.collect::<Vec<_>>().join("+");
    if text.is_empty() {
        EMPTY_CONTEXT.to_owned()
    } else {
        text
    }
}

/// Decodes a context. Returns `None` if it is malformed or has too many versions.
pub fn parse_context(text: &str) -> Option<Vec<Version>> {
    if text == EMPTY_CONTEXT {
        return Some(Vec::new());
    }
    let versions: Vec<Version> = text
        .split('+')
        .take(limits::CONTEXT_VERSIONS_MAX + 1)
        .map(str::parse)
        .collect::<Result<_, _>>()
        .ok()?;
    (versions.len() <= limits::CONTEXT_VERSIONS_MAX).then_some(versions)
}

/// Converts an encoded causal context to an `Atoll-Context` header value.
pub(crate) fn context_header(context: String) -> HeaderValue {
    HeaderValue::try_from(context).expect("versions are hexadecimal digits and region names")
}

#[cfg(test)]
mod tests {
    use atoll_core::model::time::Hlc;

    use super::*;

    fn versions(count: usize) -> Vec<Version> {
        let region = "us-east".parse().unwrap();
        let version = |hlc| Version {
            hlc: Hlc(hlc),
            region,
        };
        (1..=count as u64).map(version).collect()
    }

    #[test]
    fn context_round_trips() {
        for count in [0, 1, 2, limits::CONTEXT_VERSIONS_MAX] {
            assert_eq!(
                parse_context(&encode_context(versions(count))),
                Some(versions(count))
            );
        }
        assert_eq!(
            encode_context(versions(2)),
            "0000000000000001-us-east+0000000000000002-us-east"
        );
    }

    #[test]
    fn malformed_context_is_rejected() {
        let one = encode_context(versions(1));
        for bad in [
            String::new(),
            "*".to_owned(),
            "--".to_owned(),
            format!("{one}+"),
            format!("\"{one}\""),
            format!("{one}+-"),
            encode_context(versions(limits::CONTEXT_VERSIONS_MAX + 1)),
        ] {
            assert_eq!(parse_context(&bad), None, "{bad}");
        }
    }
}
