//! Request and response types for [`super::data`].

use serde::{Deserialize, Serialize};

use crate::model::placement::PlacementName;

pub(crate) use atoll_client::node::types::{
    PageQuery, PutOptions, RecordKind, RecordName, RegisterResponse, RegisterValue, Siblings,
};

#[derive(Deserialize)]
pub(crate) struct Namespaces {
    pub(crate) usage: Vec<NamespaceUse>,
    /// The placements whose usage is missing.
    #[serde(default)]
    pub(crate) unreachable_placements: Vec<String>,
    pub(super) s3: Option<String>,
}

/// Usage and quota of a namespace.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NamespaceUse {
    pub(crate) namespace: String,
    pub(crate) placement: Option<PlacementName>,
    /// `None` while the namespace's placement is unreachable, as is `used_bytes`.
    pub(crate) used_records: Option<u64>,
    pub(crate) used_bytes: Option<u64>,
    pub(crate) overhead_bytes: Option<u64>,
    pub(crate) quota_records: Option<u64>,
    pub(crate) quota_bytes: Option<u64>,
}
