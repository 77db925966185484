//! Client methods that administer namespaces.

use hyper::{HeaderMap, Method};
use serde_json::{Map, Value};

use super::types::Namespaces;
use super::{Client, ClientError, Request, RequestPath};
use crate::error::note;

/// Reports the regions in which a namespace change may not be in effect yet.
fn note_unreachable(headers: &HeaderMap) {
    if let Some(regions) = headers
        .get("atoll-unreachable")
        .and_then(|value| value.to_str().ok())
    {
        note(&format!(
            "the change takes effect in these regions only once they are reachable: {regions}"
        ));
    }
}

impl Client {
    /// Returns a namespace's configuration, or the defaults if it was never configured.
    pub async fn namespace_get(&self, namespace: &str) -> Result<Map<String, Value>, ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        self.send_json(Request::get(path), &format!("get namespace {namespace}"))
            .await
    }

    /// Updates the given settings of a namespace and returns its full configuration.
    pub async fn namespace_put(
        &self,
        namespace: &str,
        change: &Map<String, Value>,
    ) -> Result<Map<String, Value>, ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        let request = Request::json(Method::PUT, path, change);
        let operation = || format!("configure namespace {namespace}");
        let response = self.send(request, &operation).await?;
        note_unreachable(&response.headers);
        self.parse(&response.body, &operation)
    }

    /// Drops a namespace or a whole tenant.
    pub async fn namespace_drop(
        &self,
        namespace: &str,
        is_forced: bool,
        idempotency_key: &str,
    ) -> Result<(), ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        let mut request = Request::new(
            Method::DELETE,
            path.query_optional("force", is_forced.then_some("true")),
        );
        request.set_header("idempotency-key", Some(idempotency_key))?;
        let operation = || format!("drop namespace {namespace}");
        note_unreachable(&self.send(request, &operation).await?.headers);
        Ok(())
    }

    /// Lists the namespaces and their usage.
    pub async fn namespaces(&self) -> Result<Namespaces, ClientError> {
        self.list_namespaces("list the namespaces").await
    }

    /// Returns the node's S3 endpoint, or `None` if it does not serve S3.
    pub async fn s3_url(&self) -> Result<Option<String>, ClientError> {
        // Every access key may list namespaces.
        Ok(self.list_namespaces("get the node's S3 endpoint").await?.s3)
    }

    async fn list_namespaces(&self, operation: &str) -> Result<Namespaces, ClientError> {
        let path = RequestPath::new("/v1/data");
        self.send_json(Request::get(path), operation).await
    }
}
