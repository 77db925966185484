//! The settings and components that the S3 API uses.

use std::sync::Arc;

use crate::api::observer::RequestObserver;
use crate::api::placements::EngineRouter;
use crate::api::s3::access_log::AccessLogBuffer;
use crate::api::state::{ApiSettings, Security};
use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::scope::EngineScope;
use crate::coordinator::admitter::Admitter;
use crate::coordinator::kms_keys::KmsKeys;
use crate::coordinator::lookups::RemoteLookups;
use crate::coordinator::placements::PlacementRouter;
use crate::coordinator::regions::ClusterRegions;
use crate::coordinator::replicas::Replicas;
use crate::coordinator::sessions::Sessions;
use crate::objects::Objects;
use crate::ports::clock::ClusterClock;
use crate::ports::entropy::Entropy;
use crate::telemetry::tracer::Tracer;
use crate::topology::group_table::GroupTable;
use crate::topology::identity::NodeIdentity;

/// State of the S3 operations.
pub(crate) struct S3Api {
    pub(crate) engines: Arc<EngineRouter>,
    pub(crate) identity: NodeIdentity,
    pub(crate) settings: Arc<ApiSettings>,
    pub(crate) security: Arc<Security>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) scope: EngineScope,
    pub(crate) placements: Arc<PlacementRouter>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) regions: Arc<ClusterRegions>,
    pub(crate) kms_keys: Arc<KmsKeys>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) lookups: RemoteLookups,
    pub(crate) objects: Objects,
    pub(crate) access_logs: AccessLogBuffer,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) observer: Arc<dyn RequestObserver>,
}
