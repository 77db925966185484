//! Request and response types for [`super::data`].

use serde::{Deserialize, Serialize};

pub(crate) use atoll_client::node::types::{
    PageQuery, PutOptions, RecordKind, RecordName, RegisterResponse, RegisterValue, Siblings,
};

#[derive(Deserialize)]
pub(super) struct Namespaces {
    pub(super) usage: Vec<NamespaceUse>,
    pub(super) s3: Option<String>,
}

/// Usage and quota of a namespace.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NamespaceUse {
    pub(crate) namespace: String,
    pub(crate) used_records: u64,
    pub(crate) used_bytes: u64,
    pub(crate) overhead_bytes: Option<u64>,
    pub(crate) quota_records: Option<u64>,
    pub(crate) quota_bytes: Option<u64>,
}
