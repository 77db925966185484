//! Object data that the pack catalog does not list.

use hyper::Method;
use serde::{Deserialize, Serialize};

use super::{AdminResult, open_enum};
use crate::node::{NodeClient, RequestPath};

/// A region's unknown object data, which is kept for at least a week.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Quarantine {
    /// One entry for each kind of data that is in quarantine.
    pub held: Vec<QuarantinedData>,
    /// Number of adoptions since the nodes started. Several nodes can count the same pack.
    pub adopted: u64,
    /// Whether a requested scan is still running.
    pub is_scanning: bool,
    /// The reason why the latest scan was incomplete, or null.
    pub error: Option<String>,
}

/// The quarantined data of one kind.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QuarantinedData {
    /// `shards`, `cold_objects`, `foreign_objects`, `packs` or `chunks`.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub kind: QuarantinedKind,
    /// Number of items.
    pub count: u64,
    /// Size of the items. Always 0 for `foreign_objects`.
    pub bytes: u64,
}

open_enum! {
    /// A kind of unknown object data.
    pub enum QuarantinedKind {
        Shards = "shards",
        ColdObjects = "cold_objects",
        ForeignObjects = "foreign_objects",
        Packs = "packs",
        Chunks = "chunks",
    }
}

impl NodeClient {
    /// Starts a scan of the region's disks and cold store.
    pub async fn rebuild_catalog(&self) -> AdminResult<Quarantine> {
        let path = RequestPath::new("/v1/cluster/storage/rebuild");
        self.request_json(Method::POST, path, "rebuild the pack catalog")
            .await
    }

    /// Ends the quarantine period early. The node requires `force`.
    pub async fn purge_quarantine(&self, force: bool) -> AdminResult<Quarantine> {
        let path = RequestPath::new("/v1/cluster/storage/purge").query_flag("force", force);
        self.request_json(Method::POST, path, "purge the quarantine")
            .await
    }
}
