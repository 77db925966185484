//! The settings and components that the S3 API uses.

use std::sync::Arc;

use crate::api::observer::RequestObserver;
use crate::api::state::{ApiSettings, Security};
use crate::catalog::namespaces::NamespaceCatalog;
use crate::coordinator::admitter::Admitter;
use crate::coordinator::regions::Regions;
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
    pub(crate) identity: NodeIdentity,
    pub(crate) settings: Arc<ApiSettings>,
    pub(crate) security: Arc<Security>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) groups: Arc<GroupTable>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) regions: Arc<Regions>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) objects: Objects,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) observer: Arc<dyn RequestObserver>,
}
