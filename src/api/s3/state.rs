//! The settings and components that the S3 API uses.

use std::sync::Arc;

use atoll_cluster::metadata::access::AccessCatalog;
use atoll_cluster::metadata::authorizer::Authorizer;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::scope::EngineScope;
use atoll_cluster::state::group_table::GroupTable;
use atoll_cluster::state::identity::NodeIdentity;
use atoll_cluster::state::peer_regions::PeerRegions;
use atoll_coordinator::consistency::lookups::RemoteLookups;
use atoll_coordinator::consistency::sessions::Sessions;
use atoll_coordinator::request::admitter::Admitter;
use atoll_coordinator::request::executor::Executor;
use atoll_coordinator::request::replicas::Replicas;
use atoll_coordinator::routing::placements::PlacementRouter;
use atoll_coordinator::routing::regions::ClusterRegions;
use atoll_objects::Objects;
use atoll_objects::chunks::replicator::ChunkReplicator;
use atoll_runtime::env::clock::ClusterClock;
use atoll_runtime::env::entropy::Entropy;
use atoll_runtime::telemetry::tracer::Tracer;
use atoll_services::access::kms_keys::KmsKeys;

use crate::observer::RequestObserver;
use crate::placements::EngineRouter;
use crate::s3::access_log::AccessLogBuffer;
use crate::state::{ApiSettings, Security};

/// State of the S3 operations.
pub struct S3Api {
    pub engines: Arc<EngineRouter>,
    pub identity: NodeIdentity,
    pub settings: Arc<ApiSettings>,
    pub security: Arc<Security>,
    pub access: Arc<AccessCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub clock: Arc<ClusterClock>,
    pub entropy: Arc<dyn Entropy>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub scope: EngineScope,
    pub placements: Arc<PlacementRouter>,
    pub groups: Arc<GroupTable>,
    pub admitter: Arc<Admitter>,
    pub executor: Arc<Executor>,
    pub peers: Arc<PeerRegions>,
    pub replicator: Arc<ChunkReplicator>,
    pub sessions: Arc<Sessions>,
    pub regions: Arc<ClusterRegions>,
    pub kms_keys: Arc<KmsKeys>,
    pub replicas: Arc<Replicas>,
    pub lookups: RemoteLookups,
    pub objects: Objects,
    pub access_logs: AccessLogBuffer,
    pub tracer: Arc<Tracer>,
    pub observer: Arc<dyn RequestObserver>,
}
