//! Builds an engine's API state, and gives each API the components that it uses.

use std::sync::Arc;
use std::time::Duration;

use atoll_cluster::EngineState;
use atoll_coordinator::Coordinator;
use atoll_coordinator::consistency::RemoteLookups;
use atoll_core::config::{Api, ClusterConfig, PlainHttp};
use atoll_core::model::ids::RegionId;
use atoll_core::model::limits;
use atoll_core::model::objects::Day;
use atoll_objects::{MissingObjects, Objects};
use atoll_services::{ClusterMetadata, ServiceLayer};
use parking_lot::Mutex;

use crate::placements::EngineRouter;
use crate::relay::Relay;
use crate::responses::region_header;
use crate::s3::access_log::AccessLogBuffer;
use crate::s3::import::{ImportAdmin, ImportContext, SourceConnector};
use crate::s3::request::hosts::{HostNames, LOCAL_WEBSITE_DOMAIN};
use crate::s3::state::S3Api;
use crate::state::{ApiSettings, ClusterApi, DataApi, HealthApi, Security};
use crate::v1::auth::throttle::SignInThrottle;
use crate::{DOCUMENT, EngineApi, NativeApi, RenderMetrics, RequestObserver};

/// The lower layers of an engine, and the components that the node shares among its engines.
pub struct EngineApiParts<'a> {
    pub config: &'a ClusterConfig,
    pub state: &'a EngineState,
    pub coordinator: &'a Coordinator,
    pub objects: Objects,
    pub import_sources: SourceConnector,
    pub services: &'a ServiceLayer,
    pub metadata: &'a ClusterMetadata,
    pub engines: Arc<EngineRouter>,
    pub observer: Arc<dyn RequestObserver>,
    pub render_metrics: RenderMetrics,
}

impl EngineApi {
    /// Builds the state. The engine receives requests after [`EngineRouter::attach`].
    pub fn new(parts: EngineApiParts<'_>) -> Arc<Self> {
        let state = parts.state;
        let settings = Arc::new(api_settings(parts.config, state));
        let security = Arc::new(parts.security());
        let data = parts.data_api(&settings, &security);
        let s3 = Arc::new(parts.s3_api(&settings, &security));
        let cluster = parts.cluster_api(&settings, &security, &s3);
        let health = HealthApi {
            identity: state.identity,
            namespaces: Arc::clone(&state.namespaces),
            access: Arc::clone(&state.access),
            status: Arc::clone(&state.status),
            render_metrics: parts.render_metrics,
            document: || DOCUMENT.clone(),
            checker: Arc::clone(&state.health_checker),
        };
        let native = NativeApi {
            region: state.identity.region,
            admissions: Arc::clone(&state.admissions),
            health_checker: Arc::clone(&state.health_checker),
            engines: parts.engines,
            settings,
            security,
            tracer: Arc::clone(&state.tracer),
            observer: parts.observer,
            region_header: region_header(state.identity.region),
            data,
            cluster,
            health,
        };
        Arc::new(Self {
            native: Arc::new(native),
            s3,
        })
    }
}

impl EngineApiParts<'_> {
    fn security(&self) -> Security {
        Security {
            access_keys: Arc::clone(&self.metadata.access_keys),
            residency: self.engines.residency().clone(),
            encrypts_at_rest: self.config.encryption.is_some(),
            access: Arc::clone(&self.state.access),
            authorizer: Arc::clone(&self.state.authorizer),
            rate_limiter: Arc::new(self.state.cluster.rate_limiter()),
            sign_ins: SignInThrottle::default(),
            audit: self.state.audit.clone(),
            clock: Arc::clone(&self.state.clock),
            entropy: Arc::clone(&self.state.entropy),
        }
    }

    fn data_api(&self, settings: &Arc<ApiSettings>, security: &Arc<Security>) -> DataApi {
        DataApi {
            merge_handlers: Arc::clone(&self.metadata.merge_handlers),
            relay: Relay::new(Arc::clone(&self.coordinator.relay_router)),
            scope: self.state.scope.clone(),
            peers: Arc::clone(&self.state.peers),
            identity: self.state.identity,
            settings: Arc::clone(settings),
            clock: Arc::clone(&self.state.clock),
            namespaces: Arc::clone(&self.state.namespaces),
            authorizer: Arc::clone(&self.state.authorizer),
            admitter: Arc::clone(&self.coordinator.admitter),
            sessions: Arc::clone(&self.coordinator.sessions),
            executor: Arc::clone(&self.coordinator.executor),
            access_keys: Arc::clone(&self.metadata.access_keys),
            settings_store: Arc::clone(&self.coordinator.settings_store),
            security: Arc::clone(security),
            feeds: Arc::clone(&self.services.feeds),
            health: Arc::clone(&self.state.health),
            placements: Arc::clone(&self.coordinator.placements),
        }
    }

    fn cluster_api(
        &self,
        settings: &Arc<ApiSettings>,
        security: &Arc<Security>,
        s3: &Arc<S3Api>,
    ) -> ClusterApi {
        let node_admin = &self.services.node_admin;
        ClusterApi {
            engines: Arc::clone(&self.engines),
            scope: self.state.scope.clone(),
            identity: self.state.identity,
            settings: Arc::clone(settings),
            clock: Arc::clone(&self.state.clock),
            namespaces: Arc::clone(&self.state.namespaces),
            partitions: Arc::clone(&self.state.partitions),
            admitter: Arc::clone(&self.coordinator.admitter),
            sessions: Arc::clone(&self.coordinator.sessions),
            regions: Arc::clone(&self.coordinator.regions),
            access_keys: Arc::clone(&self.metadata.access_keys),
            peers: Arc::clone(&self.state.peers),
            quotas: Arc::clone(&self.state.quotas),
            confirmations: Arc::clone(&self.coordinator.confirmations),
            health_checker: Arc::clone(&self.state.health_checker),
            pack_region: Arc::clone(&node_admin.packs.region),
            audit_heads: Arc::clone(&self.metadata.audit_heads),
            iam: Arc::clone(&self.coordinator.iam),
            departures: Arc::clone(&self.services.departures),
            departure_survey: Arc::clone(&self.services.departure_survey),
            inspector: Arc::clone(&self.services.inspector),
            missing_objects: MissingObjects::new(
                self.objects.clone(),
                Arc::clone(&self.services.backups.delegator),
            ),
            objects: self.objects.clone(),
            security: Arc::clone(security),
            placements: Arc::clone(&self.coordinator.placements),
            placement_admin: Arc::clone(&self.services.placement_admin),
            region_admin: Arc::clone(&self.services.region_admin),
            upgrades: Arc::clone(&self.metadata.upgrades),
            imports: ImportAdmin(Arc::clone(s3)),
            erasures: Arc::clone(&self.services.erasures),
            merge_handlers: Arc::clone(&self.metadata.merge_handlers),
            kms_keys: Arc::clone(&self.metadata.kms_keys),
            backups: Arc::clone(&self.services.backups),
            feeds: Arc::clone(&self.services.feeds),
            sinks: Arc::clone(&self.services.sinks),
            node_admin: Arc::clone(node_admin),
            enroller: self.services.enroller.clone(),
            replication_admin: Arc::clone(&self.services.replication_admin),
            surveyor: Arc::clone(&node_admin.surveyor),
            encryption: node_admin.encryption.clone(),
            status: Arc::clone(&self.state.status),
            backup_jobs: Arc::clone(&self.services.backups.jobs),
        }
    }

    fn s3_api(&self, settings: &Arc<ApiSettings>, security: &Arc<Security>) -> S3Api {
        let access_logs = AccessLogBuffer::new(&self.config.objects, Arc::clone(&self.state.counters));
        access_logs.restore(self.state.database.store.as_ref());
        S3Api {
            engines: Arc::clone(&self.engines),
            scope: self.state.scope.clone(),
            placements: Arc::clone(&self.coordinator.placements),
            identity: self.state.identity,
            settings: Arc::clone(settings),
            security: Arc::clone(security),
            clock: Arc::clone(&self.state.clock),
            entropy: Arc::clone(&self.state.entropy),
            namespaces: Arc::clone(&self.state.namespaces),
            groups: Arc::clone(&self.state.groups),
            admitter: Arc::clone(&self.coordinator.admitter),
            sessions: Arc::clone(&self.coordinator.sessions),
            regions: Arc::clone(&self.coordinator.regions),
            kms_keys: Arc::clone(&self.metadata.kms_keys),
            replicas: Arc::clone(&self.coordinator.replicas),
            access: Arc::clone(&security.access),
            authorizer: Arc::clone(&security.authorizer),
            executor: Arc::clone(&self.coordinator.executor),
            peers: Arc::clone(&self.state.peers),
            replicator: Arc::clone(&self.objects.records.replicator),
            lookups: RemoteLookups {
                executor: Arc::clone(&self.coordinator.executor),
                peers: Arc::clone(&self.state.peers),
                counters: Arc::clone(&self.state.counters),
            },
            objects: self.objects.clone(),
            imports: ImportContext {
                connector: Arc::clone(&self.import_sources),
                delegator: Arc::clone(&self.services.backups.delegator),
                iam: Arc::clone(&self.coordinator.iam),
                store: Arc::clone(&self.state.database.store),
                partitions: Arc::clone(&self.state.partitions),
                erasures: Arc::clone(&self.services.erasures.records),
                counters: Arc::clone(&self.state.counters),
                sources: Mutex::default(),
                known_erasures: Mutex::default(),
            },
            access_logs,
            committer: Arc::clone(&self.state.database.committer),
            tracer: Arc::clone(&self.state.tracer),
            observer: Arc::clone(&self.observer),
            settings_store: Arc::clone(&self.coordinator.settings_store),
            barriers: Arc::clone(&self.coordinator.executor.barriers),
            admissions: Arc::clone(&self.state.admissions),
        }
    }
}

fn api_settings(config: &ClusterConfig, state: &EngineState) -> ApiSettings {
    let public = |api| {
        config
            .public_url(state.identity.region, api)
            .map(ToString::to_string)
    };
    let preferred = config.public_url(state.identity.region, Api::Http);
    let s3_urls: Vec<_> = config
        .nodes()
        .filter_map(|(region, node)| Some((region.id, config.s3_url(&node.id)?)))
        .collect();
    ApiSettings {
        write_timeout: config.http.request_timeout,
        body_timeout: Duration::from_millis(limits::BODY_READ_MS_MAX),
        node_urls: regional_urls(config, Api::Http, &config.http_urls()),
        secondaries: config.secondaries.clone(),
        zones: config
            .nodes()
            .filter_map(|(_, node)| Some((node.id.to_string(), node.zone.as_ref()?.to_string())))
            .collect(),
        s3_url: public(Api::S3).or_else(|| config.s3_url(&state.identity.node)),
        regional_s3_urls: regional_urls(config, Api::S3, &s3_urls),
        s3_urls,
        public_http_urls: preferred
            .into_iter()
            .chain(config.all_public_urls(Api::Http))
            .cloned()
            .collect(),
        website_url: public(Api::Website).or_else(|| local_website_url(config, state)),
        regional_website_urls: regional_urls(config, Api::Website, &[]),
        host_names: HostNames::new(config),
        cors_origins: config.cors_origins.clone(),
        dns: config.dns.clone(),
        s3_global_names: config.objects.global_names,
        s3_acls: config.objects.acls,
        lifecycle_day: Day(config.objects.lifecycle_day),
        sinks: config.sinks.clone(),
    }
}

/// Returns each region's own public URL, or else its entries in `node_urls`.
fn regional_urls(
    config: &ClusterConfig,
    api: Api,
    node_urls: &[(RegionId, String)],
) -> Vec<(RegionId, String)> {
    let mut urls = Vec::new();
    for region in config.region_ids() {
        match config.regional_url(region, api) {
            Some(url) => urls.push((region, url.to_string())),
            None => urls.extend(node_urls.iter().filter(|(id, _)| *id == region).cloned()),
        }
    }
    urls
}

/// Returns the base URL of websites for a browser on the node's machine.
fn local_website_url(config: &ClusterConfig, state: &EngineState) -> Option<String> {
    let (_, node) = config.node(&state.identity.node).ok()?;
    let port = node.s3_listen.as_ref()?.port();
    let scheme = if config.plain_http() == PlainHttp::Never {
        "https"
    } else {
        "http"
    };
    Some(format!("{scheme}://{LOCAL_WEBSITE_DOMAIN}:{port}"))
}
