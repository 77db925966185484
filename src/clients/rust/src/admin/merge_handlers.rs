//! Merge handlers, which resolve conflicts in namespaces with a `custom:` conflict policy.

use bytes::Bytes;
use hyper::Method;
use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The merge handlers that are available to a tenant.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HandlerList {
    /// Names of the built-in handlers.
    pub built_in: Vec<String>,
    /// Uploaded modules, sorted by name.
    pub modules: Vec<HandlerModule>,
}

/// An uploaded WebAssembly module.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HandlerModule {
    /// The name that follows `custom:` in a conflict policy.
    pub name: String,
    /// SHA-256 digest of the module, in hexadecimal.
    pub sha256: String,
    /// Size of the module.
    pub size_bytes: u64,
    /// The tenant's namespaces that use the handler.
    pub namespaces: Vec<String>,
}

/// Sample input for a handler.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct HandlerSamples {
    /// Between 2 and 64 sibling values in base64, oldest first.
    pub values_base64: Vec<String>,
}

/// The behavior of a handler on sample values.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HandlerReport {
    /// The merged value, or null if the handler failed.
    pub value_base64: Option<String>,
    /// The failure, or null if the handler succeeded.
    pub error: Option<HandlerFailure>,
    /// Whether a second run returned the same value.
    pub deterministic: bool,
    /// Whether the samples in reverse order produced the same value.
    pub order_independent: bool,
    /// Whether merging the result with the samples produced the same value.
    pub idempotent: bool,
}

/// The failure of a merge handler.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HandlerFailure {
    /// `missing_handler`, `invalid_module`, `invalid_input`, `invalid_output`, `out_of_fuel`,
    /// `out_of_memory` or `trap`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub reason: HandlerFailureReason,
    /// A human-readable explanation.
    pub detail: String,
}

open_enum! {
    /// The reason why a merge handler failed.
    pub enum HandlerFailureReason {
        MissingHandler = "missing_handler",
        InvalidModule = "invalid_module",
        InvalidInput = "invalid_input",
        InvalidOutput = "invalid_output",
        OutOfFuel = "out_of_fuel",
        OutOfMemory = "out_of_memory",
        Trap = "trap",
    }
}

impl NodeClient {
    pub async fn merge_handlers(&self, tenant: Option<&str>) -> Result<HandlerList, ClientError> {
        let request = Request::get(path(tenant, &[])?);
        self.send_json(request, "list the handlers").await
    }

    /// Uploads a binary WebAssembly module, replacing any module with the same name.
    pub async fn add_merge_handler(
        &self,
        tenant: Option<&str>,
        name: &str,
        module: Bytes,
    ) -> Result<HandlerModule, ClientError> {
        let mut request = Request::new(Method::PUT, path(tenant, &[name])?);
        request.set_header("content-type", Some("application/wasm"))?;
        request.body = module;
        self.send_json(request, &format!("add handler {name}")).await
    }

    pub async fn remove_merge_handler(&self, tenant: Option<&str>, name: &str) -> Result<(), ClientError> {
        let path = path(tenant, &[name])?;
        self.request_empty(Method::DELETE, path, &format!("remove handler {name}"))
            .await
    }

    /// Runs a handler on sample values without storing anything.
    pub async fn test_merge_handler(
        &self,
        tenant: Option<&str>,
        name: &str,
        samples: &HandlerSamples,
    ) -> Result<HandlerReport, ClientError> {
        let request = Request::json(Method::POST, path(tenant, &[name, "test"])?, samples);
        self.send_json(request, &format!("test handler {name}")).await
    }
}

/// Returns a path below the collection. `tenant` defaults to the caller's tenant.
fn path(tenant: Option<&str>, segments: &[&str]) -> Result<RequestPath, ClientError> {
    let root = RequestPath::new("/v1/cluster/handlers");
    let path = segments.iter().copied().try_fold(root, RequestPath::segment)?;
    Ok(path.query_optional("tenant", tenant))
}
