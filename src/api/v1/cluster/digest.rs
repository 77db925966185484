//! Region digest endpoint. Two regions with the same root hash hold the same data.

use std::collections::BTreeMap;

use atoll_client::admin::digest::Digest;
use atoll_cluster::rpc::calls;
use atoll_core::model::causality::VersionVector;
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
    let partition_roots = view.partitions.iter().map(|digest| digest.root.to_string());
    Digest {
        root: HEXLOWER.encode(&view.root),
        partitions: partition_roots.collect(),
        vector: view.partitions.iter().map(vector_entries).collect(),
        regions: regions.iter().map(ToString::to_string).collect(),
    }
}

/// Returns the entries of the partition's pruned version vector, by replica name.
fn vector_entries(digest: &PartitionDigest) -> BTreeMap<String, u64> {
    let pruned = digest.lineage.prune(&digest.vector);
    let mut entries = BTreeMap::new();
    for dot in pruned.iter() {
        entries.insert(replica_name(dot.replica, &digest.vector), dot.seq);
    }
    entries
}

/// Omits the incarnation from the name if `vector` has only one incarnation of the region.
fn replica_name(replica: ReplicaId, vector: &VersionVector) -> String {
    let incarnations = vector.iter().filter(|dot| dot.replica.region == replica.region);
    if incarnations.count() == 1 {
        replica.region.to_string()
    } else {
        replica.to_string()
    }
}

/// Returns the digest of the local region, or of the region selected by `?region=`.
async fn get(api: &ClusterApi, http: &HttpRequest<'_>) -> HttpResult {
    let (region, digest) = match remote_region::forward(api, http, calls::GetDigest).await? {
        Some(remote) => remote,
        None => (api.identity.region, api.inspector.digest().await),
    };
    let body = describe(&digest?, api.regions.all());
    let response = responses::json(&body);
    Ok(responses::with_region(api.identity.region, region, response))
}
