//! Client methods for `/v1/data`: records, listings and namespaces.

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::types::{
    KeysPage, NamespaceUse, Namespaces, PageQuery, PutOptions, Receipt, RecordKind, RecordName,
    RegisterResponse, RegisterValue, collection,
};
use super::{Client, ClientError, Request, RequestPath, absent_as_none};
use crate::model::ids::{Namespace, SubKey};

fn with_ttl(path: RequestPath, ttl_seconds: Option<u64>) -> RequestPath {
    let ttl = ttl_seconds.map(|seconds| seconds.to_string());
    path.query_optional("ttl_seconds", ttl.as_deref())
}

impl Client {
    /// Writes a register.
    pub(crate) async fn register_put(
        &self,
        record: RecordName<'_>,
        value: Bytes,
        options: &PutOptions<'_>,
    ) -> Result<Receipt, ClientError> {
        let operation = || record.describe("put", RecordKind::Registers);
        let path = with_ttl(record.path(RecordKind::Registers)?, options.ttl_seconds);
        let mut request = Request::new(Method::PUT, path);
        request.set_header(CONTENT_TYPE, options.content_type)?;
        request.set_header("atoll-context", options.context)?;
        request.body = value;
        Ok(Receipt::from(&self.send(request, &operation).await?))
    }

    /// Reads a register. Returns `None` if it does not exist.
    pub(crate) async fn register_get(
        &self,
        record: RecordName<'_>,
    ) -> Result<Option<RegisterResponse>, ClientError> {
        let operation = || record.describe("get", RecordKind::Registers);
        let request = Request::get(record.path(RecordKind::Registers)?);
        let Some(response) = absent_as_none(self.send(request, &operation).await)? else {
            return Ok(None);
        };
        if response.status == StatusCode::MULTIPLE_CHOICES {
            return Ok(Some(RegisterResponse::Siblings(
                self.parse(&response.body, &operation)?,
            )));
        }
        Ok(Some(RegisterResponse::Value(RegisterValue {
            content_type: response.header("content-type"),
            expires_at: response.header("atoll-expires-at"),
            receipt: Receipt::from(&response),
            bytes: response.body,
        })))
    }

    /// Fetches one page of the keys of a record type, in byte order.
    pub(crate) async fn keys_page(
        &self,
        namespace: &Namespace,
        kind: RecordKind,
        query: &PageQuery<'_>,
    ) -> Result<KeysPage, ClientError> {
        let path = query.apply(collection(namespace, kind)?);
        self.send_json(
            Request::get(path),
            &format!("list the {} of {namespace}", kind.plural()),
        )
        .await
    }

    /// Reads a record, or one of its members or fields. Returns `None` if it does not exist.
    pub(crate) async fn read_record<T: DeserializeOwned>(
        &self,
        action: &str,
        kind: RecordKind,
        record: RecordName<'_>,
        part: Option<&SubKey>,
    ) -> Result<Option<T>, ClientError> {
        let operation = record.describe(action, kind);
        let mut path = record.path(kind)?;
        if let Some(part) = part {
            path = path.segment(part.as_str())?;
        }
        absent_as_none(self.send_json(Request::get(path), &operation).await)
    }

    /// Reads a counter or a flag with its expiration time. Returns `None` if it does not exist.
    pub(crate) async fn read_expiring<T: DeserializeOwned>(
        &self,
        kind: RecordKind,
        record: RecordName<'_>,
    ) -> Result<Option<(T, Option<String>)>, ClientError> {
        let operation = || record.describe("get", kind);
        let request = Request::get(record.path(kind)?);
        let Some(response) = absent_as_none(self.send(request, &operation).await)? else {
            return Ok(None);
        };
        let expires_at = response.header("atoll-expires-at");
        Ok(Some((self.parse(&response.body, &operation)?, expires_at)))
    }

    /// Fetches one page of a set's members or a map's fields.
    pub(crate) async fn parts_page<T: DeserializeOwned>(
        &self,
        action: &str,
        kind: RecordKind,
        record: RecordName<'_>,
        query: &PageQuery<'_>,
    ) -> Result<T, ClientError> {
        let operation = record.describe(action, kind);
        let path = query.apply(record.path(kind)?);
        self.send_json(Request::get(path), &operation).await
    }

    /// Posts a JSON update to a record and returns the parsed response. The written values expire
    /// after `ttl_seconds`, if given.
    pub(crate) async fn change_record<T: DeserializeOwned>(
        &self,
        action: &str,
        kind: RecordKind,
        record: RecordName<'_>,
        (change, ttl_seconds): (&impl Serialize, Option<u64>),
        idempotency_key: Option<&str>,
    ) -> Result<T, ClientError> {
        let operation = record.describe(action, kind);
        let mut request = Request::json(Method::POST, with_ttl(record.path(kind)?, ttl_seconds), change);
        request.set_header("idempotency-key", idempotency_key)?;
        self.send_json(request, &operation).await
    }

    /// Replaces a record with a JSON value and an optional TTL in seconds, or deletes it if `json`
    /// is `None`.
    pub(crate) async fn write_record(
        &self,
        action: &str,
        kind: RecordKind,
        record: RecordName<'_>,
        json: Option<(&Value, Option<u64>)>,
    ) -> Result<Receipt, ClientError> {
        let operation = || record.describe(action, kind);
        let path = record.path(kind)?;
        let request = match json {
            Some((json, ttl_seconds)) => Request::json(Method::PUT, with_ttl(path, ttl_seconds), json),
            None => Request::new(Method::DELETE, path),
        };
        Ok(Receipt::from(&self.send(request, &operation).await?))
    }

    /// Sends a JSON batch and returns the raw response.
    pub(crate) async fn batch(
        &self,
        namespace: &Namespace,
        operations: Bytes,
        idempotency_key: &str,
    ) -> Result<Box<RawValue>, ClientError> {
        let path = RequestPath::new("/v1/data")
            .segment(namespace.as_str())?
            .segment("batch")?;
        let mut request = Request::new(Method::POST, path);
        request.set_header(CONTENT_TYPE, Some("application/json"))?;
        request.set_header("idempotency-key", Some(idempotency_key))?;
        request.body = operations;
        self.send_json(request, &format!("write a batch to {namespace}"))
            .await
    }

    /// Sends a JSON batch that is safe to repeat without an idempotency key.
    pub(crate) async fn idempotent_batch(
        &self,
        record: RecordName<'_>,
        operations: Bytes,
    ) -> Result<Receipt, ClientError> {
        let path = RequestPath::new("/v1/data").segment(record.namespace.as_str())?;
        let mut request = Request::new(Method::POST, path.segment("batch")?);
        request.set_header(CONTENT_TYPE, Some("application/json"))?;
        request.body = operations;
        let operation = || format!("write {:?} to {}", record.key.as_str(), record.namespace);
        Ok(Receipt::from(&self.send(request, &operation).await?))
    }

    /// Returns a namespace's configuration, or the defaults if it was never configured.
    pub(crate) async fn namespace_get(&self, namespace: &str) -> Result<Map<String, Value>, ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        self.send_json(Request::get(path), &format!("get namespace {namespace}"))
            .await
    }

    /// Updates the given settings of a namespace and returns its full configuration.
    pub(crate) async fn namespace_put(
        &self,
        namespace: &str,
        change: &Map<String, Value>,
    ) -> Result<Map<String, Value>, ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?;
        let request = Request::json(Method::PUT, path, change);
        self.send_json(request, &format!("configure namespace {namespace}"))
            .await
    }

    /// Drops a namespace or a whole tenant.
    pub(crate) async fn namespace_drop(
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
        self.send(request, &operation).await.map(drop)
    }

    /// Lists the namespaces and their usage.
    pub(crate) async fn namespaces(&self) -> Result<Vec<NamespaceUse>, ClientError> {
        Ok(self.list_namespaces("list the namespaces").await?.usage)
    }

    /// Returns the node's S3 endpoint, or `None` if it does not serve S3.
    pub(crate) async fn s3_url(&self) -> Result<Option<String>, ClientError> {
        // Every access key may list namespaces.
        Ok(self.list_namespaces("get the node's S3 endpoint").await?.s3)
    }

    async fn list_namespaces(&self, operation: &str) -> Result<Namespaces, ClientError> {
        let path = RequestPath::new("/v1/data");
        self.send_json(Request::get(path), operation).await
    }
}
