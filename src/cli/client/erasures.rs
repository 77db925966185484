//! Client methods for `/v1/cluster/erasures`.

use atoll_api::v1::cluster::erasures::{Erasure, Erasures};
use hyper::Method;

use super::types::PageQuery;
use super::{Client, ClientError, Request, RequestPath};

const PATH: &str = "/v1/cluster/erasures";

impl Client {
    /// Starts to erase `key`, the keys with `prefix`, or all keys if both are `None`.
    pub async fn start_erasure(
        &self,
        namespace: &str,
        key: Option<&str>,
        prefix: Option<&str>,
    ) -> Result<Erasure, ClientError> {
        let path = RequestPath::new(PATH)
            .query("namespace", namespace)
            .query_optional("key", key)
            .query_optional("prefix", prefix)
            .query_optional("all", key.or(prefix).is_none().then_some("true"));
        self.send_json(Request::new(Method::POST, path), "start the erasure")
            .await
    }

    pub async fn erasure(&self, id: &str) -> Result<Erasure, ClientError> {
        let request = Request::get(RequestPath::new(PATH).segment(id)?);
        self.send_json(request, &format!("get erasure {id}")).await
    }

    /// Fetches one page of erasures, oldest first.
    pub async fn erasures_page(&self, query: &PageQuery<'_>) -> Result<Erasures, ClientError> {
        let request = Request::get(query.apply(RequestPath::new(PATH)));
        self.send_json(request, "list the erasures").await
    }
}
