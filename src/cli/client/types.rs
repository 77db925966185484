//! Request and response types for [`super::data`].

use atoll_core::model::cluster::placement::PlacementName;
use serde::{Deserialize, Serialize};

pub use atoll_client::node::types::{
    PageQuery, PutOptions, RecordKind, RecordName, RegisterResponse, RegisterValue, Siblings,
};

#[derive(Deserialize)]
pub struct Namespaces {
    pub usage: Vec<NamespaceUse>,
    /// The placements whose usage is missing.
    #[serde(default)]
    pub unreachable_placements: Vec<String>,
    pub(super) s3: Option<String>,
}

/// Usage and quota of a namespace.
#[derive(Debug, Serialize, Deserialize)]
pub struct NamespaceUse {
    pub namespace: String,
    pub placement: Option<PlacementName>,
    /// `None` while the namespace's placement is unreachable, as is `used_bytes`.
    pub used_records: Option<u64>,
    pub used_bytes: Option<u64>,
    pub overhead_bytes: Option<u64>,
    pub quota_records: Option<u64>,
    pub quota_bytes: Option<u64>,
}
