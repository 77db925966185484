//! Region digest endpoint. Two regions with the same root hash hold the same data.

use std::collections::BTreeMap;

use atoll_client::admin::digest::Digest;
use atoll_cluster::rpc::calls;
use atoll_core::model::ids::{RegionId, ReplicaId};
use atoll_core::model::results::{DigestView, PartitionDigest};
use data_encoding::HEXLOWER;

use crate::endpoints::Verb::Get;
use crate::endpoints::{Endpoint, EngineChoice, Handler, json};
use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::reveals::Reveals;
use crate::state::ClusterApi;
use crate::v1::cluster::remote_region;

pub(crate) const ENDPOINTS: &[Endpoint] = &[Endpoint::new(
    Get,
    "/v1/cluster/digest",
    "Returns the digest and version vector of every partition in this region or another region.",
    Handler::Operators("cluster.digest", |api, http| Box::pin(get(api, http))),
    Reveals::Nothing,
    EngineChoice::Monitoring,
)
.query(remote_region::REGION)
.responses(200, "The digest", json::<Digest>())];

fn describe(view: &DigestView, mut regions: Vec<RegionId>) -> Digest {
    regions.sort_unstable();
    Digest {
        root: HEXLOWER.encode(&view.root),
        partitions: view
            .partitions
            .iter()
            .map(|digest| digest.root.to_string())
            .collect(),
        vector: view.partitions.iter().map(entries).collect(),
        regions: regions.iter().map(ToString::to_string).collect(),
    }
}

fn entries(PartitionDigest { vector, lineage, .. }: &PartitionDigest) -> BTreeMap<String, u64> {
    let name = |replica: ReplicaId| match vector
        .iter()
        .filter(|dot| dot.replica.region == replica.region)
        .count()
    {
        1 => replica.region.to_string(),
        _ => replica.to_string(),
    };
    let pruned = lineage.prune(vector);
    pruned.iter().map(|dot| (name(dot.replica), dot.seq)).collect()
}

/// Returns the digest of the local region, or of the region selected by `?region=`.
async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (region, digest) = match remote_region::forward(api, http, calls::GetDigest).await? {
        Some(remote) => remote,
        None => (api.identity.region, api.inspector.digest().await),
    };
    let response = responses::json(&describe(&digest?, api.regions.all()));
    Ok(responses::with_region(api.identity.region, region, response))
}
