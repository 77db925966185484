//! Endpoints that pause and resume the link to another region.

use crate::endpoints::Verb::Post;
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::{path, responses};

pub(crate) const ENDPOINTS: &[Endpoint] = &[
    Endpoint::new(
        Post,
        "/v1/cluster/links/{region}/pause",
        "Pauses the link to a region. The pause persists across restarts. No data is \
         lost: changes travel through a third region, or wait until the link is resumed.",
        Handler::Operators("link.pause", |api, http| {
            Box::pin(change_link(api, http, PauseChange::Pause))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(204, "Paused, or was already paused", BodyContentType::Empty),
    Endpoint::new(
        Post,
        "/v1/cluster/links/{region}/resume",
        "Resumes replication to and from a region.",
        Handler::Operators("link.resume", |api, http| {
            Box::pin(change_link(api, http, PauseChange::Resume))
        }),
        Reveals::Nothing,
        EngineChoice::Monitoring,
    )
    .responses(204, "Resumed, or was not paused", BodyContentType::Empty),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum PauseChange {
    Pause,
    Resume,
}

/// Pauses or resumes replication with the region named in the request path.
async fn change_link(api: &ClusterApi, http: &HttpRequest<'_>, change: PauseChange) -> HttpResult {
    let is_paused = change == PauseChange::Pause;
    let peer = path::region(http.params[0])?;
    api.replication_admin.set_paused(&peer, is_paused).await?;
    Ok(responses::no_content())
}
