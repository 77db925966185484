//! Client methods for decommissioning, evicting and readmitting regions.

use atoll_api::v1::cluster::departures::RegionDetail;
use atoll_api::v1::cluster::unshipped::UnshippedPage;
use atoll_core::model::ids::RegionId;
use bytes::Bytes;
use hyper::Method;

use super::{Client, ClientError, Request, RequestPath, WithRawJson};

type DetailResult = Result<WithRawJson<RegionDetail>, ClientError>;

fn region_path(region: RegionId) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/cluster/regions").segment(region.as_str())?)
}

impl Client {
    pub async fn region(&self, region: RegionId) -> DetailResult {
        let operation = format!("get the state of region {region}");
        self.request_json(Method::GET, region_path(region)?, &operation)
            .await
    }

    /// Changes a region's membership. `action` is `decommission` or `evict`, and `flags`
    /// lists the Boolean query parameters to set.
    pub async fn change_region(
        &self,
        region: RegionId,
        action: &str,
        successor: Option<RegionId>,
        flags: &[&'static str],
    ) -> DetailResult {
        let path = region_path(region)?.segment(action)?;
        let path = path.query_optional("successor", successor.as_ref().map(RegionId::as_str));
        let path = flags.iter().fold(path, |path, flag| path.query(flag, "true"));
        self.request_json(Method::POST, path, &format!("{action} region {region}"))
            .await
    }

    /// Readmits a region. `nodes` replaces its previous nodes, unless it is empty.
    pub async fn readmit_region(&self, region: RegionId, nodes: &[String]) -> DetailResult {
        let nodes = (!nodes.is_empty()).then(|| nodes.join(","));
        let path = region_path(region)?.segment("readmit")?;
        let path = path.query_optional("nodes", nodes.as_deref());
        self.request_json(Method::POST, path, &format!("readmit region {region}"))
            .await
    }

    pub async fn cancel_decommission(&self, region: RegionId, force: bool) -> DetailResult {
        let path = region_path(region)?
            .segment("decommission")?
            .query_optional("force", force.then_some("true"));
        let operation = format!("cancel the decommission of region {region}");
        self.request_json(Method::DELETE, path, &operation).await
    }

    pub async fn unshipped(
        &self,
        region: RegionId,
        after: Option<&str>,
    ) -> Result<UnshippedPage, ClientError> {
        let path = region_path(region)?
            .segment("unshipped")?
            .query_optional("after", after);
        let operation = format!("export the unshipped writes of region {region}");
        self.send_json(Request::get(path), &operation).await
    }

    pub async fn unshipped_chunk(&self, region: RegionId, chunk: &str) -> Result<Bytes, ClientError> {
        let path = region_path(region)?.segment("unshipped")?.segment(chunk)?;
        let operation = || format!("export object data from region {region}");
        Ok(self.send(Request::get(path), &operation).await?.body)
    }
}
