//! Pausing and capping the replication link to another region.

use hyper::Method;

use crate::error::ClientError;
use crate::node::{NodeClient, RequestPath};

impl NodeClient {
    /// Stops replication over the link to `region`.
    pub async fn pause_link(&self, region: &str) -> Result<(), ClientError> {
        let path = link_path(region, "pause")?;
        self.request_empty(Method::POST, path, &format!("pause the link to {region}"))
            .await
    }

    /// Resumes a paused link.
    pub async fn resume_link(&self, region: &str) -> Result<(), ClientError> {
        let path = link_path(region, "resume")?;
        self.request_empty(Method::POST, path, &format!("resume the link to {region}"))
            .await
    }

    /// Caps the bandwidth of each direction, in Mbit/s.
    pub async fn cap_link(&self, region: &str, mbit: u32) -> Result<(), ClientError> {
        let path = link_path(region, "cap")?.query("mbit", &mbit.to_string());
        self.request_empty(
            Method::POST,
            path,
            &format!("change the cap of the link to {region}"),
        )
        .await
    }

    /// Removes the bandwidth cap.
    pub async fn uncap_link(&self, region: &str) -> Result<(), ClientError> {
        let path = link_path(region, "cap")?;
        self.request_empty(
            Method::DELETE,
            path,
            &format!("change the cap of the link to {region}"),
        )
        .await
    }
}

fn link_path(region: &str, action: &str) -> Result<RequestPath, ClientError> {
    Ok(RequestPath::new("/v1/cluster/links")
        .segment(region)?
        .segment(action)?)
}
