//! The endpoint that lists object versions whose data is missing on every node.

use atoll_core::model::limits;
use atoll_objects::{MissingObject, ScanDepth, ScanPosition};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::state::ClusterApi;

/// The result of checking a page of object versions.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingObjectPage {
    /// The affected versions, sorted by bucket and key.
    pub objects: Vec<MissingVersion>,
    /// Number of versions that were checked for this page.
    pub checked: u64,
    /// Opaque cursor to pass as `after` for the next page. Null on the last page.
    pub next: Option<String>,
}

/// An object version whose data is incomplete on all reachable nodes combined.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct MissingVersion {
    /// The bucket, prefixed with its tenant if it has one.
    pub bucket: String,
    /// The object's key.
    pub key: String,
    /// The S3 version ID, which is `null` in an unversioned bucket.
    pub version: String,
    /// Size of the version in bytes.
    pub size: u64,
    /// Whether this is the object's current version.
    pub is_current: bool,
    /// `lost` if every node has responded, and otherwise `unknown`. With `read`, a version whose
    /// data exists but could not be read is `unreadable`.
    pub state: String,
    /// The nodes that did not respond and may have the data.
    pub unreachable: Vec<String>,
}

impl From<MissingObject> for MissingVersion {
    fn from(object: MissingObject) -> Self {
        let state = if object.is_located {
            "unreadable"
        } else if object.unreachable.is_empty() {
            "lost"
        } else {
            "unknown"
        };
        Self {
            bucket: object.bucket.to_string(),
            key: object.key.to_string(),
            version: object.version.to_string(),
            size: object.size,
            is_current: object.is_current,
            state: state.to_owned(),
            unreachable: object.unreachable.iter().map(ToString::to_string).collect(),
        }
    }
}

fn encode_cursor(position: &ScanPosition) -> String {
    URL_SAFE_NO_PAD.encode(serde_json::to_vec(position).expect("a position consists of strings"))
}

fn decode_cursor(cursor: &str) -> Result<ScanPosition, Problem> {
    let bytes = URL_SAFE_NO_PAD.decode(cursor).ok();
    let position = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
    position.ok_or_else(|| {
        Problem::invalid(
            "the query parameter \"after\" is not a valid cursor: use the `next` value of the previous page",
        )
    })
}

pub(super) async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let after = http
        .query
        .text("after")
        .filter(|text| !text.is_empty())
        .map(decode_cursor)
        .transpose()?;
    let limit = http
        .query
        .limit(limits::OBJECT_LISTING_MAX, limits::OBJECT_LISTING_MAX)?;
    let depth = if http.query.flag("read")? {
        ScanDepth::Read
    } else {
        ScanDepth::Locate
    };
    let admission = api.admitter.admit(0, http.caller.usage.as_ref())?;
    let page = Box::pin(api.missing_objects.scan(after, limit, depth, &admission)).await?;
    let response = responses::json(&MissingObjectPage {
        objects: page.missing.into_iter().map(MissingVersion::from).collect(),
        checked: page.checked as u64,
        next: page.next.as_ref().map(encode_cursor),
    });
    responses::counted(response, &admission).await
}
