//! Client methods for placements.

use atoll_api::v1::cluster::placements::{Placement, Placements};
use atoll_core::model::cluster::placement::PlacementName;
use hyper::Method;

use super::{Client, ClientError, Request, RequestPath, WithRawJson};

pub const PLACEMENTS: &str = "/v1/cluster/placements";
const ATOLL_PLACEMENT: &str = "atoll-placement";

impl Client {
    /// Returns a client whose cluster requests apply to a placement, or to the global data.
    pub fn in_placement(&self, placement: Option<PlacementName>) -> Self {
        let mut client = self.clone();
        client.headers.remove(ATOLL_PLACEMENT);
        if let Some(name) = placement.filter(|name| !name.is_global()) {
            let value = name.as_str().parse().expect("a label has only visible ASCII");
            client.headers.insert(ATOLL_PLACEMENT, value);
        }
        client
    }

    pub async fn placements(&self) -> Result<WithRawJson<Placements>, ClientError> {
        self.in_placement(None)
            .request_json(Method::GET, RequestPath::new(PLACEMENTS), "list the placements")
            .await
    }

    /// Sends a request whose response describes one placement.
    pub async fn send_placement(
        &self,
        request: Request,
        operation: &str,
    ) -> Result<WithRawJson<Placement>, ClientError> {
        let operation = || operation.to_owned();
        let response = self.send(request, &operation).await?;
        self.parse_with_raw(&response.body, &operation)
    }

    /// Returns whether a placement exists. Unlike [`Client::placements`], this works for tenants.
    pub async fn has_placement(&self, name: PlacementName) -> Result<bool, ClientError> {
        let request = Request::get(RequestPath::new("/v1/topology"));
        let topology: serde_json::Value = self.send_json(request, "list the placements").await?;
        let mut placements = topology["placements"].as_array().into_iter().flatten();
        Ok(placements.any(|entry| entry["name"] == name.as_str()))
    }
}
