//! The endpoint that resumes strong requests after a restart.

use crate::endpoints::Verb::Post;
use crate::endpoints::{BodyContentType, Endpoint, EngineChoice, Handler};
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Post,
    "/v1/cluster/homes/resume",
    "Serves strong requests after a restart without waiting for unreachable nodes and regions. \
         If a disk has lost writes, a lock can be granted twice.",
    Handler::Operators("homes.resume", |api, _| Box::pin(resume_homes(api))),
    Reveals::Nothing,
    EngineChoice::Header,
)
.responses(204, "Resumed, or was not waiting", BodyContentType::Empty)];

async fn resume_homes(api: &ClusterApi) -> HttpResult {
    api.node_admin.resume_homes();
    Ok(responses::no_content())
}
