//! The admin API: the request and response bodies, and a [`NodeClient`] method for each endpoint.
//!
//! Nodes serialize these same types, so their doc comments are the descriptions in the OpenAPI
//! document. A client may talk to a node of another version. Therefore unknown fields are ignored,
//! a new field must be optional or have a default, and every enum has an `Unrecognized` variant.

pub mod audit;
pub mod auth;
pub mod backups;
pub mod configuration;
pub mod conflicts;
pub mod consumers;
pub mod departures;
pub mod digest;
pub mod dns;
pub mod durability;
pub mod encryption;
pub mod erasures;
pub mod exposure;
pub mod health;
pub mod imports;
pub mod invites;
pub mod keys;
pub mod kms;
pub mod links;
pub mod merge_handlers;
pub mod missing_objects;
pub mod namespaces;
pub mod nodes;
mod open_enum;
pub mod placements;
pub mod quarantine;
pub mod recovery;
pub mod regions;
pub mod scrub;
pub mod shared_config;
pub mod sinks;
pub mod status;
pub mod storage;
pub mod tenants;
pub mod topology;
pub mod unshipped;
pub mod upgrade;
pub mod workers;

use hyper::Method;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use crate::error::ClientError;
use crate::node::{DescribeOperation, NodeClient, Request, RequestPath};
use open_enum::open_enum;

/// A response in two forms: untyped JSON, which includes unknown fields, and the parsed value.
pub type WithRawJson<T> = (serde_json::Value, T);

/// The result of an admin call.
pub type AdminResult<T> = Result<WithRawJson<T>, ClientError>;

impl NodeClient {
    /// Sends a request without a body and parses the JSON response.
    async fn request_json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: RequestPath,
        operation: &str,
    ) -> AdminResult<T> {
        self.send_with_raw(Request::new(method, path), operation).await
    }

    /// Sends a request without a body and discards the response.
    async fn request_empty(
        &self,
        method: Method,
        path: RequestPath,
        operation: &str,
    ) -> Result<(), ClientError> {
        self.send(Request::new(method, path), &|| operation.to_owned())
            .await?;
        Ok(())
    }

    async fn send_with_raw<T: DeserializeOwned>(&self, request: Request, operation: &str) -> AdminResult<T> {
        let operation = || operation.to_owned();
        let response = self.send(request, &operation).await?;
        self.parse_with_raw(&response.body, &operation)
    }

    fn parse_with_raw<T: DeserializeOwned>(
        &self,
        body: &[u8],
        operation: DescribeOperation<'_>,
    ) -> AdminResult<T> {
        Ok((self.parse(body, operation)?, self.parse(body, operation)?))
    }
}

/// Deserializes `null` as `Some(None)` to distinguish it from a missing field. The field must be
/// marked `#[serde(default)]`.
fn double_option<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}
