//! Region digest endpoint. Two regions with the same root hash hold the same data.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::api::http_request::HttpRequest;
use crate::api::problem::HttpResult;
use crate::api::responses;
use crate::api::state::ClusterApi;
use crate::api::v1::cluster::remote_region;
use crate::model::ids::RegionId;
use crate::model::results::DigestView;
use crate::model::vector::VersionVector;
use crate::wire::requests::PeerRequest;

/// The digest of a region.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub(crate) struct Digest {
    /// Hex-encoded root hash over all partitions. Regions with the same root hold the same data.
    pub(crate) root: String,
    /// Hex-encoded digest of each partition.
    pub(crate) partitions: Vec<String>,
    /// Version vector of each partition: the number of changes applied from each replica. A
    /// region's latest incarnation is keyed by the region name, and earlier ones by the name
    /// followed by `@` and the incarnation number.
    #[schema(example = json!([{"us-east": 12}]))]
    pub(crate) vector: Vec<BTreeMap<String, u64>>,
    /// All regions in the cluster. The cluster has converged when their digests match.
    #[schema(example = json!(["ap-south", "eu-west", "us-east"]))]
    pub(crate) regions: Vec<String>,
}

impl Digest {
    fn new(view: &DigestView, mut regions: Vec<RegionId>) -> Self {
        regions.sort_unstable();
        Self {
            root: HEXLOWER.encode(&view.root),
            partitions: view.partitions.iter().map(|(sum, _)| sum.to_string()).collect(),
            vector: view
                .partitions
                .iter()
                .map(|(_, vector)| entries(vector))
                .collect(),
            regions: regions.iter().map(ToString::to_string).collect(),
        }
    }
}

fn entries(vector: &VersionVector) -> BTreeMap<String, u64> {
    let mut entries = BTreeMap::new();
    let mut dots = vector.iter().peekable();
    while let Some(dot) = dots.next() {
        // Replicas are sorted by region, then by incarnation.
        let is_latest = dots
            .peek()
            .is_none_or(|next| next.replica.region != dot.replica.region);
        let name = if is_latest {
            dot.replica.region.to_string()
        } else {
            dot.replica.to_string()
        };
        entries.insert(name, dot.seq);
    }
    entries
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
