//! Region digest endpoint. Two regions with the same root hash hold the same data.

use std::collections::BTreeMap;

use atoll_core::format::requests::PeerRequest;
use atoll_core::model::ids::{RegionId, ReplicaId};
use atoll_core::model::results::{DigestView, PartitionDigest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http_request::HttpRequest;
use crate::problem::HttpResult;
use crate::responses;
use crate::state::ClusterApi;
use crate::v1::cluster::remote_region;

/// The digest of a region.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct Digest {
    /// Hex-encoded root hash over all partitions. Regions with the same root hold the same data.
    pub root: String,
    /// Hex-encoded digest of each partition.
    pub partitions: Vec<String>,
    /// Version vector of each partition: the number of changes applied from each replica. A
    /// region that has written under several incarnations is keyed by its name followed by `@` and
    /// the incarnation number. An incarnation is omitted if a later one started with all of its
    /// changes.
    #[schema(example = json!([{"us-east": 12}]))]
    pub vector: Vec<BTreeMap<String, u64>>,
    /// All regions in the cluster. The cluster has converged when their digests match.
    #[schema(example = json!(["ap-south", "eu-west", "us-east"]))]
    pub regions: Vec<String>,
}

impl Digest {
    fn new(view: &DigestView, mut regions: Vec<RegionId>) -> Self {
        regions.sort_unstable();
        Self {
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
pub(super) async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (region, digest) = match remote_region::forward(api, http, &PeerRequest::Digest).await? {
        Some(remote) => remote,
        None => (api.identity.region, api.inspector.digest().await),
    };
    let response = responses::json(&Digest::new(&digest?, api.regions.all()));
    Ok(responses::with_region(api.identity.region, region, response))
}
