//! The endpoints that rebuild the pack catalog and purge quarantined data.

use atoll_client::admin::quarantine::{Quarantine, QuarantinedData, QuarantinedKind};
use atoll_core::model::RequestError;
use atoll_core::model::objects::{QuarantineAction, QuarantineReport};
use axum::http::StatusCode;

use crate::endpoints::Parameter::Text;
use crate::endpoints::Verb::Post;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        "/v1/cluster/storage/rebuild",
        "Scans this region's disks and cold store, and adds the packs that objects need to the pack \
         catalog. The scan is complete when `quarantine.is_scanning` of the storage is false again.",
        Handler::Operators("storage.rebuild", |api, _| Box::pin(rebuild(api))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .responses(202, "The scan has started", json::<Quarantine>()),
    Endpoint::new(
        Post,
        "/v1/cluster/storage/purge",
        "Ends the quarantine of this region's unknown data. Data that no object needs is then deleted.",
        Handler::Operators("storage.purge", |api, http| Box::pin(purge(api, http))),
        Reveals::Nothing,
        EngineChoice::Header,
    )
    .query(&[Text(
        "force",
        "Must be `true`, because the data cannot be recovered",
    )])
    .responses(202, "The deletion has started", json::<Quarantine>()),
];

pub(super) fn describe(report: QuarantineReport) -> Quarantine {
    let held = report
        .held
        .into_iter()
        .filter(|(_, amount)| amount.count > 0)
        .map(|(kind, amount)| QuarantinedData {
            kind: QuarantinedKind::from(kind.to_string().as_str()),
            count: amount.count,
            bytes: amount.bytes,
        });
    Quarantine {
        held: held.collect(),
        adopted: report.adopted,
        is_scanning: report.is_scanning,
        error: report.error,
    }
}

async fn rebuild(api: &ClusterApi) -> HttpResult {
    start(api, QuarantineAction::Scan).await
}

async fn purge(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    if !http.query.flag("force")? {
        let reason = "quarantined data may be the only copy of objects whose records are missing: \
                      pass --force (force=true) if no node, region or snapshot will bring records back";
        return Err(RequestError::Conflict(reason.to_owned()).into());
    }
    start(api, QuarantineAction::Expire).await
}

async fn start(api: &ClusterApi, action: QuarantineAction) -> HttpResult {
    let quarantine = describe(api.pack_region.quarantine(action).await);
    Ok(responses::json_with_status(StatusCode::ACCEPTED, &quarantine))
}
