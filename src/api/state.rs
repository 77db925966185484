//! The settings and components that each API uses. A handler receives only the state of its API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_objects::erasure_coding::region::PackRegion;
use atoll_coordinator::namespaces::confirmations::Confirmations;
use atoll_cluster::metadata::quotas::Quotas;
use atoll_cluster::state::peer_regions::PeerRegions;
use atoll_cluster::health::checker::HealthChecker;
use atoll_auth::oidc::Providers;
use atoll_auth::AuthKey;
use atoll_auth::audit::AuditLog;
use atoll_cluster::health::status::StatusReporter;
use atoll_cluster::metadata::access::{AccessCatalog, AccessRules};
use atoll_cluster::metadata::authorizer::Authorizer;
use atoll_cluster::metadata::key_usage::RateLimiter;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::scope::EngineScope;
use atoll_cluster::state::identity::NodeIdentity;
use atoll_cluster::state::partition_table::PartitionTable;
use atoll_coordinator::consistency::sessions::Sessions;
use atoll_coordinator::iam::IamRecords;
use atoll_coordinator::namespaces::settings_store::SettingsStore;
use atoll_coordinator::request::admitter::Admitter;
use atoll_coordinator::request::executor::Executor;
use atoll_coordinator::routing::placements::PlacementRouter;
use atoll_coordinator::routing::regions::ClusterRegions;
use atoll_core::config::SinkConfig;
use atoll_core::config::dns::DnsConfig;
use atoll_core::model::cluster::region_list::Secondary;
use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::lifecycle::Day;
use atoll_objects::{MissingObjects, Objects};
use atoll_runtime::env::clock::ClusterClock;
use atoll_runtime::env::entropy::Entropy;
use atoll_services::access::access_keys::AccessKeyAdmin;
use atoll_services::access::audit_head::AuditHeadPublisher;
use atoll_services::access::kms_keys::KmsKeys;
use atoll_services::admin::departure_survey::DepartureSurvey;
use atoll_services::admin::departures::Departures;
use atoll_services::admin::inspector::Inspector;
use atoll_services::admin::node_admin::NodeAdmin;
use atoll_services::admin::placement_admin::PlacementAdmin;
use atoll_services::admin::region_admin::RegionAdmin;
use atoll_services::admin::replication_admin::ReplicationAdmin;
use atoll_services::admin::upgrades::Upgrades;
use atoll_services::backup::BackupService;
use atoll_services::cdc::feed::Feeds;
use atoll_services::cdc::sink::SinkService;
use atoll_services::merge_handlers::registry::MergeHandlers;
use atoll_services::redaction::ErasureService;
use bytes::Bytes;

use crate::placements::{EngineRouter, Residency};
use crate::relay::Relay;
use crate::v1::auth::throttle::SignInThrottle;

/// Callback that renders the node's metrics. A callback is needed because the metrics registry
/// belongs to the `node` layer.
pub type RenderMetrics = Box<dyn Fn() -> String + Send + Sync>;

#[derive(Debug)]
pub struct ApiSettings {
    /// Default time to wait for the outcome of a write.
    pub write_timeout: Duration,
    /// Timeout for receiving a request body.
    pub body_timeout: Duration,
    /// URL of the native API of every node in `regions.toml`, with the node's region.
    pub node_urls: Vec<(RegionId, String)>,
    /// The secondaries in `regions.toml`.
    pub secondaries: BTreeMap<RegionId, Secondary>,
    /// Zones in `regions.toml`, by node name.
    pub zones: BTreeMap<String, String>,
    /// URL of this node's S3 endpoint. `None` if S3 is disabled.
    pub s3_url: Option<String>,
    /// URL of every S3 endpoint in `regions.toml`, with its region.
    pub s3_urls: Vec<(RegionId, String)>,
    /// Base domains for virtual-hosted-style S3 requests. The first match applies.
    pub s3_domains: Vec<String>,
    pub dns: Option<DnsConfig>,
    /// Whether bucket names are unique across the cluster rather than per tenant.
    pub s3_global_names: bool,
    /// Whether new S3 buckets have ACLs enabled by default.
    pub s3_acls: bool,
    /// The unit of `Days` in `RestoreObject`.
    pub lifecycle_day: Day,
    /// The destinations that notification configurations may refer to.
    pub sinks: Vec<SinkConfig>,
}

/// State for authentication, authorization and audit logging, which all protocols share.
pub struct Security {
    pub access: Arc<AccessCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub rate_limiter: Arc<RateLimiter>,
    pub sign_ins: SignInThrottle,
    pub residency: Residency,
    /// Whether `[encryption]` is configured.
    pub encrypts_at_rest: bool,
    /// `None` if auditing is disabled.
    pub audit: Option<Arc<AuditLog>>,
    pub clock: Arc<ClusterClock>,
    pub entropy: Arc<dyn Entropy>,
}

impl Security {
pub fn rules(&self) -> &AccessRules { &self.access.rules }

pub fn auth_key(&self) -> Option<&AuthKey> { self.access.auth_key() }

pub fn providers(&self) -> &Arc<Providers> { &self.rules().providers }
}

/// State of the `/v1/data` handlers.
pub struct DataApi {
    pub relay: Relay,
pub scope: EngineScope,
pub peers: Arc<PeerRegions>,
    pub identity: NodeIdentity,
    pub settings: Arc<ApiSettings>,
    pub clock: Arc<ClusterClock>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub authorizer: Arc<Authorizer>,
    pub admitter: Arc<Admitter>,
    pub sessions: Arc<Sessions>,
    pub executor: Arc<Executor>,
    pub access_keys: Arc<AccessKeyAdmin>,
    pub settings_store: Arc<SettingsStore>,
    pub merge_handlers: Arc<MergeHandlers>,
    pub security: Arc<Security>,
    pub feeds: Arc<Feeds>,
}

/// State of the `/v1/cluster` handlers.
pub struct ClusterApi {
    pub engines: Arc<EngineRouter>,
    pub scope: EngineScope,
    pub identity: NodeIdentity,
    pub settings: Arc<ApiSettings>,
    pub clock: Arc<ClusterClock>,
    pub namespaces: Arc<NamespaceCatalog>,
    pub partitions: Arc<PartitionTable>,
    pub admitter: Arc<Admitter>,
    pub sessions: Arc<Sessions>,
    pub regions: Arc<ClusterRegions>,
pub peers: Arc<PeerRegions>,
pub quotas: Arc<Quotas>,
pub confirmations: Arc<Confirmations>,
pub health_checker: Arc<HealthChecker>,
pub pack_region: Arc<PackRegion>,
    pub access_keys: Arc<AccessKeyAdmin>,
    pub audit_heads: Arc<AuditHeadPublisher>,
    pub iam: Arc<IamRecords>,
    pub departures: Arc<Departures>,
    pub departure_survey: Arc<DepartureSurvey>,
    pub inspector: Arc<Inspector>,
    pub missing_objects: MissingObjects,
    pub objects: Objects,
    pub security: Arc<Security>,
    pub region_admin: Arc<RegionAdmin>,
    pub upgrades: Arc<Upgrades>,
    pub placements: Arc<PlacementRouter>,
    pub placement_admin: Arc<PlacementAdmin>,
    pub erasures: Arc<ErasureService>,
    pub merge_handlers: Arc<MergeHandlers>,
    pub kms_keys: Arc<KmsKeys>,
    pub backups: Arc<BackupService>,
    pub feeds: Arc<Feeds>,
    pub sinks: Arc<SinkService>,
    pub node_admin: Arc<NodeAdmin>,
    pub replication_admin: Arc<ReplicationAdmin>,
}

/// State of the health probes and the metrics endpoint.
pub struct HealthApi {
    pub identity: NodeIdentity,
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub status: Arc<StatusReporter>,
    pub render_metrics: RenderMetrics,
    /// The OpenAPI document.
    pub document: Bytes,
}
