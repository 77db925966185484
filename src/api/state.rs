//! The settings and components that each API uses. A handler receives only the state of its API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_auth::AuthKey;
use atoll_auth::audit::AuditLog;
use atoll_auth::oidc::Providers;
use atoll_cluster::health::{HealthChecker, HealthMonitor, StatusReporter};
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::{AccessCatalog, AccessRules, Authorizer, EngineScope, Quotas, RateLimiter};
use atoll_cluster::state::{NodeIdentity, PartitionTable, PeerRegions};
use atoll_coordinator::IamRecords;
use atoll_coordinator::consistency::Sessions;
use atoll_coordinator::namespaces::{Confirmations, SettingsStore};
use atoll_coordinator::request::{Admitter, Executor};
use atoll_coordinator::routing::{ClusterRegions, PlacementRouter};
use atoll_core::config::{DnsConfig, PublicUrl, SinkConfig};
use atoll_core::model::cluster::Secondary;
use atoll_core::model::ids::RegionId;
use atoll_core::model::objects::Day;
use atoll_objects::erasure_coding::PackRegion;
use atoll_objects::{MissingObjects, Objects};
use atoll_runtime::env::{ClusterClock, Entropy};
use atoll_services::access::{AccessKeyAdmin, AuditHeadPublisher, KmsKeys};
use atoll_services::admin::{
    DepartureSurvey, Departures, DurabilitySurveyor, EncryptionAdmin, Inspector, NodeAdmin, PlacementAdmin,
    RegionAdmin, ReplicationAdmin, Upgrades,
};
use atoll_services::backup::{BackupService, Jobs};
use atoll_services::cdc::feed::Feeds;
use atoll_services::cdc::sink::SinkService;
use atoll_services::join::Enroller;
use atoll_services::merge_handlers::MergeHandlers;
use atoll_services::redaction::ErasureService;
use bytes::Bytes;

use crate::placements::{EngineRouter, Residency};
use crate::relay::Relay;
use crate::s3::import::ImportAdmin;
use crate::s3::request::hosts::HostNames;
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
    /// URLs of the native API in each region: its public URL, or else the URLs of its nodes.
    pub node_urls: Vec<(RegionId, String)>,
    /// The secondaries in `regions.toml`.
    pub secondaries: BTreeMap<RegionId, Secondary>,
    /// Zones in `regions.toml`, by node name.
    pub zones: BTreeMap<String, String>,
    /// The public S3 URL, or else the URL of this node's S3 endpoint. `None` if S3 is disabled.
    pub s3_url: Option<String>,
    /// URL of every S3 endpoint in `regions.toml`, with its region.
    pub s3_urls: Vec<(RegionId, String)>,
    /// The S3 URLs to which clients are redirected, with their regions.
    pub(crate) regional_s3_urls: Vec<(RegionId, String)>,
    /// The public URLs of the HTTP port, starting with the preferred URL of this region.
    pub(crate) public_http_urls: Vec<PublicUrl>,
    /// URL whose subdomains are the websites. `None` if S3 is disabled.
    pub(crate) website_url: Option<String>,
    /// The base URLs of websites that lead to one region.
    pub(crate) regional_website_urls: Vec<(RegionId, String)>,
    pub(crate) host_names: HostNames,
    /// Patterns of the web origins that may use the record API.
    pub(crate) cors_origins: Vec<String>,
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
pub(crate) struct Security {
    pub(crate) access_keys: Arc<AccessKeyAdmin>,
    pub(crate) access: Arc<AccessCatalog>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) rate_limiter: Arc<RateLimiter>,
    pub(crate) sign_ins: SignInThrottle,
    pub(crate) residency: Residency,
    /// Whether `[encryption]` is configured.
    pub(crate) encrypts_at_rest: bool,
    /// `None` if auditing is disabled.
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) entropy: Arc<dyn Entropy>,
}

impl Security {
    pub(crate) fn rules(&self) -> &AccessRules {
        &self.access.rules
    }

    pub(crate) fn auth_key(&self) -> Option<&AuthKey> {
        self.access.auth_key()
    }

    pub(crate) fn providers(&self) -> &Arc<Providers> {
        &self.rules().providers
    }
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
    pub(crate) access_keys: Arc<AccessKeyAdmin>,
    pub(crate) settings_store: Arc<SettingsStore>,
    pub(crate) merge_handlers: Arc<MergeHandlers>,
    pub(crate) security: Arc<Security>,
    pub feeds: Arc<Feeds>,
    pub(crate) health: Arc<HealthMonitor>,
    pub(crate) placements: Arc<PlacementRouter>,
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
    pub(crate) access_keys: Arc<AccessKeyAdmin>,
    pub(crate) audit_heads: Arc<AuditHeadPublisher>,
    pub iam: Arc<IamRecords>,
    pub departures: Arc<Departures>,
    pub departure_survey: Arc<DepartureSurvey>,
    pub inspector: Arc<Inspector>,
    pub(crate) missing_objects: MissingObjects,
    pub objects: Objects,
    pub(crate) security: Arc<Security>,
    pub(crate) region_admin: Arc<RegionAdmin>,
    pub upgrades: Arc<Upgrades>,
    pub placements: Arc<PlacementRouter>,
    pub(crate) placement_admin: Arc<PlacementAdmin>,
    pub erasures: Arc<ErasureService>,
    pub(crate) imports: ImportAdmin,
    pub(crate) merge_handlers: Arc<MergeHandlers>,
    pub kms_keys: Arc<KmsKeys>,
    pub backups: Arc<BackupService>,
    pub feeds: Arc<Feeds>,
    pub sinks: Arc<SinkService>,
    pub node_admin: Arc<NodeAdmin>,
    pub(crate) enroller: Option<Arc<Enroller>>,
    pub replication_admin: Arc<ReplicationAdmin>,
    pub(crate) surveyor: Arc<DurabilitySurveyor>,
    pub(crate) encryption: Option<Arc<dyn EncryptionAdmin>>,
    pub(crate) status: Arc<StatusReporter>,
    pub(crate) backup_jobs: Arc<Jobs>,
}

/// State of the health probes and the metrics endpoint.
pub struct HealthApi {
    pub identity: NodeIdentity,
    pub namespaces: Arc<NamespaceCatalog>,
    pub access: Arc<AccessCatalog>,
    pub status: Arc<StatusReporter>,
    pub render_metrics: RenderMetrics,
    /// Returns the OpenAPI document. It is generated on first use, so that it delays no start.
    pub(crate) document: fn() -> Bytes,
    pub(crate) checker: Arc<HealthChecker>,
}
