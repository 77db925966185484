//! The settings and components that the S3 API uses.

use std::sync::Arc;

use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{AccessCatalog, Authorizer, EngineScope};
use atoll_cluster::state::{GroupTable, NodeIdentity, PeerRegions};
use atoll_coordinator::consistency::{Barriers, RemoteLookups, Sessions};
use atoll_coordinator::namespaces::SettingsStore;
use atoll_coordinator::request::{Admitter, Executor, Replicas};
use atoll_coordinator::routing::{ClusterRegions, PlacementRouter};
use atoll_objects::Objects;
use atoll_objects::chunks::ChunkReplicator;
use atoll_runtime::admission::Admissions;
use atoll_runtime::env::store::Committer;
use atoll_runtime::env::{ClusterClock, Entropy};
use atoll_runtime::telemetry::Tracer;
use atoll_services::access::KmsKeys;

use crate::observer::RequestObserver;
use crate::placements::EngineRouter;
use crate::s3::access_log::AccessLogBuffer;
use crate::s3::import::ImportContext;
use crate::state::{ApiSettings, Security};

/// State of the S3 operations.
pub struct S3Api {
    pub engines: Arc<EngineRouter>,
    pub identity: NodeIdentity,
    pub settings: Arc<ApiSettings>,
    pub(crate) security: Arc<Security>,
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
    pub(crate) replicator: Arc<ChunkReplicator>,
    pub sessions: Arc<Sessions>,
    pub regions: Arc<ClusterRegions>,
    pub kms_keys: Arc<KmsKeys>,
    pub replicas: Arc<Replicas>,
    pub lookups: RemoteLookups,
    pub objects: Objects,
    pub access_logs: AccessLogBuffer,
    pub(crate) committer: Arc<dyn Committer>,
    pub(crate) imports: ImportContext,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) observer: Arc<dyn RequestObserver>,
    pub(crate) settings_store: Arc<SettingsStore>,
    pub(crate) barriers: Arc<Barriers>,
    pub(crate) admissions: Arc<Admissions>,
}
