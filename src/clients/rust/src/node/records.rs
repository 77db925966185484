//! Single requests for records and listings. Callers choose the types that responses are parsed as,
//! so that tools can preserve the node's JSON.

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;

use super::types::{
    KeysPage, PageQuery, PutOptions, Receipt, RecordKind, RecordName, RegisterResponse, RegisterValue,
    collection,
};
use super::{ClientError, NodeClient, Request, RequestPath, absent_as_none};
use crate::{CollectionSize, Target};

fn with_ttl(path: RequestPath, ttl_seconds: Option<u64>) -> RequestPath {
    let ttl = ttl_seconds.map(|seconds| seconds.to_string());
    path.query_optional("ttl_seconds", ttl.as_deref())
}

impl NodeClient {
    /// Writes a register.
    pub async fn register_put(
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

    /// Reads a register. Returns `None` if it does not exist. `wants_siblings` bypasses the
    /// namespace's merge handler.
    pub async fn register_get(
        &self,
        record: RecordName<'_>,
        wants_siblings: bool,
    ) -> Result<Option<RegisterResponse>, ClientError> {
        let operation = || record.describe("get", RecordKind::Registers);
        let path = record.path(RecordKind::Registers)?;
        let request = Request::get(path.query_optional("siblings", wants_siblings.then_some("true")));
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
            merged_by: response.header("atoll-merged-by"),
            receipt: Receipt::from(&response),
            bytes: response.body,
        })))
    }

    /// Fetches one page of the keys of a record type, in byte order.
    pub async fn keys_page(
        &self,
        namespace: &str,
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
    pub async fn read_record<T: DeserializeOwned>(
        &self,
        action: &str,
        kind: RecordKind,
        record: RecordName<'_>,
        part: Option<&str>,
    ) -> Result<Option<T>, ClientError> {
        let operation = record.describe(action, kind);
        let mut path = record.path(kind)?;
        if let Some(part) = part {
            path = path.segment(part)?;
        }
        absent_as_none(self.send_json(Request::get(path), &operation).await)
    }

    /// Reads a counter or a flag with its expiration time. Returns `None` if it does not exist.
    pub async fn read_expiring<T: DeserializeOwned>(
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

    /// Fetches one page of the members or fields of a collection.
    pub async fn parts_page<T: DeserializeOwned>(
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

    /// Reads up to 1,000 records, members or fields. The response has one of `results` for each.
    pub async fn read_many<T: DeserializeOwned>(
        &self,
        namespace: &str,
        targets: &[Target<'_>],
    ) -> Result<T, ClientError> {
        let path = RequestPath::new("/v1/data").segment(namespace)?.segment("read")?;
        let request = Request::json(Method::POST, path, &serde_json::json!({ "records": targets }));
        self.send_json(request, &format!("read records of {namespace}"))
            .await
    }

    /// Counts the members or fields of a collection.
    pub async fn collection_size(
        &self,
        kind: RecordKind,
        record: RecordName<'_>,
    ) -> Result<CollectionSize, ClientError> {
        let request = Request::get(record.path(kind)?.query("size", "true"));
        self.send_json(request, &record.describe("get the size of", kind))
            .await
    }

    /// Sets the TTL of a record, member or field, or removes it if `ttl_seconds` is `None`. Returns
    /// `None` if the target does not exist.
    pub async fn change_ttl(
        &self,
        namespace: &str,
        target: Target<'_>,
        ttl_seconds: Option<u64>,
    ) -> Result<Option<Receipt>, ClientError> {
        let record = RecordName {
            namespace,
            key: target.key,
        };
        let operation = || record.describe("change the TTL of", target.kind);
        let mut path = record.path(target.kind)?;
        if let Some(part) = target.part {
            path = path.segment(part)?;
        }
        let request = Request::json(
            Method::PATCH,
            path,
            &serde_json::json!({ "ttl_seconds": ttl_seconds }),
        );
        let response = absent_as_none(self.send(request, &operation).await)?;
        Ok(response.as_ref().map(Receipt::from))
    }

    /// Posts a JSON update to a record and returns the parsed response. The written values expire
    /// after `ttl_seconds`, if given.
    pub async fn change_record<T: DeserializeOwned>(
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
    pub async fn write_record(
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

    /// Releases the frozen rights of `region` in a bounded counter, except for `sold` of them.
    pub async fn reclaim_rights<T: DeserializeOwned>(
        &self,
        record: RecordName<'_>,
        region: &str,
        sold: u64,
    ) -> Result<T, ClientError> {
        let operation = record.describe("reclaim rights of", RecordKind::BoundedCounters);
        let path = record.path(RecordKind::BoundedCounters)?.segment("reclaim")?;
        let body = serde_json::json!({"region": region, "sold": sold});
        self.send_json(Request::json(Method::POST, path, &body), &operation)
            .await
    }

    /// Sends a JSON batch and returns the raw response.
    pub async fn batch(
        &self,
        namespace: &str,
        operations: Bytes,
        idempotency_key: &str,
    ) -> Result<Box<RawValue>, ClientError> {
        let path = RequestPath::new("/v1/data")
            .segment(namespace)?
            .segment("batch")?;
        let mut request = Request::new(Method::POST, path);
        request.set_header(CONTENT_TYPE, Some("application/json"))?;
        request.set_header("idempotency-key", Some(idempotency_key))?;
        request.body = operations;
        self.send_json(request, &format!("write a batch to {namespace}"))
            .await
    }

    /// Sends a JSON batch that is safe to repeat without an idempotency key.
    pub async fn idempotent_batch(
        &self,
        record: RecordName<'_>,
        operations: Bytes,
    ) -> Result<Receipt, ClientError> {
        let path = RequestPath::new("/v1/data").segment(record.namespace)?;
        let mut request = Request::new(Method::POST, path.segment("batch")?);
        request.set_header(CONTENT_TYPE, Some("application/json"))?;
        request.body = operations;
        let operation = || format!("write {:?} to {}", record.key, record.namespace);
        Ok(Receipt::from(&self.send(request, &operation).await?))
    }
}
