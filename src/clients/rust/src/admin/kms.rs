//! KMS keys for S3 server-side encryption.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::open_enum;
use crate::error::ClientError;
use crate::node::{NodeClient, Request, RequestPath};

/// The KMS keys of a tenant.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KmsKeyList {
    /// The keys, sorted by name and then by age.
    pub keys: Vec<KmsKey>,
}

/// A KMS key. The secret never leaves the cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KmsKey {
    /// The name that S3 requests use as the key ID.
    pub name: String,
    /// Distinguishes the keys with one name that were created concurrently or after a destruction.
    pub id: String,
    /// `enabled`, `disabled`, `destroyed`, or `unreadable` if this node's `auth.key` cannot decrypt
    /// the key.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub state: KmsKeyState,
    /// Creation time in RFC 3339 format.
    pub created_at: String,
}

open_enum! {
    /// The state of a KMS key.
    pub enum KmsKeyState {
        Enabled = "enabled",
        Disabled = "disabled",
        Destroyed = "destroyed",
        Unreadable = "unreadable",
    }
}

/// The result of encrypting the KMS keys again.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct KmsResealed {
    /// Number of keys that were encrypted.
    pub resealed: usize,
}

impl NodeClient {
    pub async fn kms_keys(&self, tenant: Option<&str>) -> Result<KmsKeyList, ClientError> {
        let request = Request::get(path(tenant, &[])?);
        self.send_json(request, "list the KMS keys").await
    }

    /// Creates a key, or returns the existing key with this name.
    pub async fn create_kms_key(&self, tenant: Option<&str>, name: &str) -> Result<KmsKey, ClientError> {
        let request = Request::new(Method::PUT, path(tenant, &[name])?);
        self.send_json(request, &format!("create KMS key {name}")).await
    }

    pub async fn disable_kms_key(&self, tenant: Option<&str>, name: &str) -> Result<(), ClientError> {
        let path = path(tenant, &[name, "disable"])?;
        self.request_empty(Method::POST, path, &format!("change KMS key {name}"))
            .await
    }

    pub async fn enable_kms_key(&self, tenant: Option<&str>, name: &str) -> Result<(), ClientError> {
        let path = path(tenant, &[name, "enable"])?;
        self.request_empty(Method::POST, path, &format!("change KMS key {name}"))
            .await
    }

    /// Destroys a key, which makes its objects permanently unreadable.
    pub async fn destroy_kms_key(&self, tenant: Option<&str>, name: &str) -> Result<(), ClientError> {
        let path = path(tenant, &[name])?;
        self.request_empty(Method::DELETE, path, &format!("change KMS key {name}"))
            .await
    }

    /// Encrypts the keys of all tenants with the newest version of `auth.key`.
    pub async fn reseal_kms_keys(&self) -> Result<KmsResealed, ClientError> {
        let request = Request::new(Method::POST, RequestPath::new("/v1/cluster/kms/reseal"));
        self.send_json(request, "reseal the KMS keys").await
    }
}

/// Returns a path below the collection. `tenant` defaults to the caller's tenant.
fn path(tenant: Option<&str>, segments: &[&str]) -> Result<RequestPath, ClientError> {
    let root = RequestPath::new("/v1/cluster/kms/keys");
    let path = segments.iter().copied().try_fold(root, RequestPath::segment)?;
    Ok(path.query_optional("tenant", tenant))
}
