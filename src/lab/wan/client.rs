//! Client methods for inspecting and changing links through the WAN relay's control API.

use hyper::Method;
use serde::Serialize;

use crate::cli::client::{Client, ClientError, Request, RequestPath};
use crate::lab::wan::document::LinkDocument;
use crate::model::ids::RegionId;

impl Client {
    /// Lists the relay's links, one per direction.
    pub(super) async fn wan_links(&self) -> Result<Vec<LinkDocument>, ClientError> {
        let request = Request::new(Method::GET, RequestPath::new("/links"));
        self.send_json(request, &|| "list the links of the relay".to_owned())
            .await
    }

    /// Updates the link from one region to another, optionally in both directions, and returns the
    /// updated links.
    pub(super) async fn change_wan_link(
        &self,
        from: RegionId,
        to: RegionId,
        both_directions: bool,
        change: &impl Serialize,
    ) -> Result<Vec<LinkDocument>, ClientError> {
        let path = RequestPath::new("/links")
            .segment(from.as_str())?
            .segment(to.as_str())?
            .query_optional("both", both_directions.then_some("true"));
        let request = Request::json(Method::PUT, path, change);
        self.send_json(request, &|| format!("change the link from {from} to {to}"))
            .await
    }
}
