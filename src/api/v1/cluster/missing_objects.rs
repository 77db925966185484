//! The endpoint that lists object versions whose data is missing on every node.

use atoll_client::admin::missing_objects::{MissingObjectPage, MissingState, MissingVersion};
use atoll_core::model::limits;
use atoll_objects::{MissingObject, ScanDepth, ScanPosition};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::endpoints::Parameter::{Choice, Number, Text};
use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::{HttpResult, Problem};
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/missing-objects",
    "Checks a page of this region's object versions, and lists the versions whose data is on \
         no reachable node of any region. A page can be empty even if more pages follow.",
    Handler::Operators("object.verify", |api, http| Box::pin(list(api, http))),
    Reveals::Names,
    EngineChoice::Header,
)
.query(&[
    Text(
        "after",
        "Pagination cursor: the `next` value of the previous page",
    ),
    Number(
        "limit",
        "Maximum number of versions to check. Defaults to 1000, which is also the cap",
    ),
    Choice(
        "read",
        "Whether to read and verify all data. Otherwise, corrupt data can count as present",
        &["true", "false"],
    ),
])
.responses(200, "The affected versions", json::<MissingObjectPage>())];

fn describe(object: &MissingObject) -> MissingVersion {
    let state = if object.is_located {
        MissingState::Unreadable
    } else if object.unreachable.is_empty() {
        MissingState::Lost
    } else {
        MissingState::Unknown
    };
    MissingVersion {
        bucket: object.bucket.to_string(),
        key: object.key.to_string(),
        version: object.version.to_string(),
        size: object.size,
        is_current: object.is_current,
        state,
        unreachable: object.unreachable.iter().map(ToString::to_string).collect(),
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

async fn list(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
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
        objects: page.missing.iter().map(describe).collect(),
        checked: page.checked as u64,
        next: page.next.as_ref().map(encode_cursor),
    });
    responses::counted(response, &admission).await
}
