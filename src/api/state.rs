//! The settings and components that each API uses. A handler receives only the state of its API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::api::placements::{EngineRouter, Residency};
use crate::api::relay::Relay;
use crate::api::v1::auth::throttle::SignInThrottle;
use crate::auth::audit::AuditLog;
use crate::backup::BackupService;
use crate::catalog::access::AccessCatalog;
use crate::catalog::authorizer::Authorizer;
use crate::catalog::key_usage::RateLimiter;
use crate::catalog::namespaces::NamespaceCatalog;
use crate::catalog::scope::EngineScope;
use crate::config::SinkConfig;
use crate::config::dns::DnsConfig;
use crate::coordinator::access_keys::AccessKeyAdmin;
use crate::coordinator::admitter::Admitter;
use crate::coordinator::audit_head::AuditHeadPublisher;
use crate::coordinator::departure_survey::DepartureSurvey;
use crate::coordinator::departures::Departures;
use crate::coordinator::executor::Executor;
use crate::coordinator::iam::IamRecords;
use crate::coordinator::inspector::Inspector;
use crate::coordinator::kms_keys::KmsKeys;
use crate::coordinator::merge_handlers::MergeHandlers;
use crate::coordinator::node_admin::NodeAdmin;
use crate::coordinator::placement_admin::PlacementAdmin;
use crate::coordinator::placements::PlacementRouter;
use crate::coordinator::region_admin::RegionAdmin;
use crate::coordinator::regions::ClusterRegions;
use crate::coordinator::replication_admin::ReplicationAdmin;
use crate::coordinator::sessions::Sessions;
use crate::coordinator::settings_store::SettingsStore;
use crate::coordinator::upgrades::Upgrades;
use crate::erasure::ErasureService;
use crate::feeds::Feeds;
use crate::health::status::StatusReporter;
use crate::model::ids::RegionId;
use crate::model::lifecycle::Day;
use crate::model::region_list::Secondary;
use crate::objects::{MissingObjects, Objects};
use crate::ports::clock::ClusterClock;
use crate::ports::entropy::Entropy;
use crate::sinks::SinkService;
use crate::topology::identity::NodeIdentity;
use crate::topology::partition_table::PartitionTable;

/// Callback that renders the node's metrics. A callback is needed because the metrics registry
/// belongs to the `node` layer.
pub type RenderMetrics = Box<dyn Fn() -> String + Send + Sync>;

#[derive(Debug)]
pub(crate) struct ApiSettings {
    /// Default time to wait for the outcome of a write.
    pub(crate) write_timeout: Duration,
    /// Timeout for receiving a request body.
    pub(crate) body_timeout: Duration,
    /// URL of the native API of every node in `regions.toml`, with the node's region.
    pub(crate) node_urls: Vec<(RegionId, String)>,
    /// The secondaries in `regions.toml`.
    pub(crate) secondaries: BTreeMap<RegionId, Secondary>,
    /// Zones in `regions.toml`, by node name.
    pub(crate) zones: BTreeMap<String, String>,
    /// URL of this node's S3 endpoint. `None` if S3 is disabled.
    pub(crate) s3_url: Option<String>,
    /// URL of every S3 endpoint in `regions.toml`, with its region.
    pub(crate) s3_urls: Vec<(RegionId, String)>,
    /// Base domains for virtual-hosted-style S3 requests. The first match applies.
    pub(crate) s3_domains: Vec<String>,
    pub(crate) dns: Option<DnsConfig>,
    /// Whether bucket names are unique across the cluster rather than per tenant.
    pub(crate) s3_global_names: bool,
    /// Whether new S3 buckets have ACLs enabled by default.
    pub(crate) s3_acls: bool,
    /// The unit of `Days` in `RestoreObject`.
    pub(crate) lifecycle_day: Day,
    /// The destinations that notification configurations may refer to.
    pub(crate) sinks: Vec<SinkConfig>,
}

/// State for authentication, authorization and audit logging, which all protocols share.
pub(crate) struct Security {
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

/// State of the `/v1/data` handlers.
pub(crate) struct DataApi {
    pub(crate) relay: Relay,
    pub(crate) identity: NodeIdentity,
    pub(crate) settings: Arc<ApiSettings>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) executor: Arc<Executor>,
    pub(crate) access_keys: Arc<AccessKeyAdmin>,
    pub(crate) settings_store: Arc<SettingsStore>,
    pub(crate) merge_handlers: Arc<MergeHandlers>,
    pub(crate) security: Arc<Security>,
    pub(crate) feeds: Arc<Feeds>,
}

/// State of the `/v1/cluster` handlers.
pub(crate) struct ClusterApi {
    pub(crate) engines: Arc<EngineRouter>,
    pub(crate) scope: EngineScope,
    pub(crate) identity: NodeIdentity,
    pub(crate) settings: Arc<ApiSettings>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) partitions: Arc<PartitionTable>,
    pub(crate) admitter: Arc<Admitter>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) regions: Arc<ClusterRegions>,
    pub(crate) access_keys: Arc<AccessKeyAdmin>,
    pub(crate) audit_heads: Arc<AuditHeadPublisher>,
    pub(crate) iam: Arc<IamRecords>,
    pub(crate) departures: Arc<Departures>,
    pub(crate) departure_survey: Arc<DepartureSurvey>,
    pub(crate) inspector: Arc<Inspector>,
    pub(crate) missing_objects: MissingObjects,
    pub(crate) objects: Objects,
    pub(crate) security: Arc<Security>,
    pub(crate) region_admin: Arc<RegionAdmin>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) placements: Arc<PlacementRouter>,
    pub(crate) placement_admin: Arc<PlacementAdmin>,
    pub(crate) erasures: Arc<ErasureService>,
    pub(crate) merge_handlers: Arc<MergeHandlers>,
    pub(crate) kms_keys: Arc<KmsKeys>,
    pub(crate) backups: Arc<BackupService>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) sinks: Arc<SinkService>,
    pub(crate) node_admin: Arc<NodeAdmin>,
    pub(crate) replication_admin: Arc<ReplicationAdmin>,
}

/// State of the health probes and the metrics endpoint.
pub(crate) struct HealthApi {
    pub(crate) identity: NodeIdentity,
    pub(crate) namespaces: Arc<NamespaceCatalog>,
    pub(crate) access: Arc<AccessCatalog>,
    pub(crate) status: Arc<StatusReporter>,
    pub(crate) render_metrics: RenderMetrics,
    /// The OpenAPI document.
    pub(crate) document: Bytes,
}
