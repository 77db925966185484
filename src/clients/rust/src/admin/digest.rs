//! Digests, which show whether regions hold the same data.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The digest of a region.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Digest {
    /// Hex-encoded root hash over all partitions. Regions with the same root hold the same data.
    pub root: String,
    /// Hex-encoded digest of each partition.
    pub partitions: Vec<String>,
    /// Version vector of each partition: the number of changes applied from each replica. A
    /// region that has written under several incarnations is keyed by its name followed by `@` and
    /// the incarnation number. An incarnation is omitted if a later one started with all of its
    /// changes.
    #[cfg_attr(feature = "openapi", schema(example = json!([{"us-east": 12}])))]
    pub vector: Vec<BTreeMap<String, u64>>,
    /// All regions in the cluster. The cluster has converged when their digests match.
    #[cfg_attr(feature = "openapi", schema(example = json!(["ap-south", "eu-west", "us-east"])))]
    pub regions: Vec<String>,
}

impl NodeClient {
    /// Fetches the digest of `region`, which defaults to the connected node's region. Also returns
    /// the name of the responding region, if the response includes it.
    pub async fn digest(&self, region: Option<&str>) -> Result<(Option<String>, Digest), ClientError> {
        let operation = || "get the digest".to_owned();
        let path = RequestPath::new("/v1/cluster/digest").query_optional("region", region);
        let response = self.send(Request::get(path), &operation).await?;
        Ok((
            response.header("atoll-region"),
            self.parse(&response.body, &operation)?,
        ))
    }
}
