//! Creates the HTTP service and gives each API the components that it uses.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::placements::EngineRouter;
use atoll_api::relay::Relay;
use atoll_api::s3::access_log::AccessLogBuffer;
use atoll_api::s3::state::S3Api;
use atoll_api::state::{ApiSettings, ClusterApi, DataApi, HealthApi, Security};
use atoll_api::v1::auth::throttle::SignInThrottle;
use atoll_api::{DOCUMENT, EngineApi, NativeApi, RenderMetrics, RequestObserver, region_header};
use atoll_cluster::engine_state::EngineState;
use atoll_cluster::metadata::cluster_catalogs::ClusterCatalogs;
use atoll_cluster::metadata::key_usage::RateLimiter;
use atoll_coordinator::consistency::lookups::RemoteLookups;
use atoll_coordinator::construction::Coordinator;
use atoll_core::config::ClusterConfig;
use atoll_core::model::limits;
use atoll_core::model::objects::lifecycle::Day;
use atoll_objects::{MissingObjects, Objects};
use atoll_services::cluster_metadata::ClusterMetadata;

use crate::engine::EngineComponents;

#[expect(clippy::too_many_lines, reason = "a table with one line per field")]
pub fn build(
    config: &ClusterConfig,
    engines: Arc<EngineRouter>,
    engine: &EngineComponents,
    metadata: &ClusterMetadata,
    objects: Objects,
    observer: Arc<dyn RequestObserver>,
    render_metrics: RenderMetrics,
) -> Arc<EngineApi> {
    let node = &engine.handles;
    let coordinator = &engine.coordinator;
    let services = &engine.services;
    let settings = Arc::new(ApiSettings {
        write_timeout: config.http.request_timeout,
        body_timeout: Duration::from_millis(limits::BODY_READ_MS_MAX),
        node_urls: config.http_urls(),
        secondaries: config.secondaries.clone(),
        zones: config
            .nodes()
            .filter_map(|(_, node)| Some((node.id.to_string(), node.zone.as_ref()?.to_string())))
            .collect(),
        s3_url: config.s3_url(&node.identity.node),
        s3_urls: config
            .nodes()
            .filter_map(|(region, node)| Some((region.id, config.s3_url(&node.id)?)))
            .collect(),
        s3_domains: config
            .dns
            .iter()
            .flat_map(|dns| dns.s3_domains())
            .chain(config.objects.domain.clone())
            .collect(),
        dns: config.dns.clone(),
        s3_global_names: config.objects.global_names,
        s3_acls: config.objects.acls,
        lifecycle_day: Day(config.objects.lifecycle_day),
        sinks: config.sinks.clone(),
    });
    let security = Arc::new(Security {
        residency: engines.residency().clone(),
        encrypts_at_rest: config.encryption.is_some(),
        access: Arc::clone(&node.access),
        authorizer: Arc::clone(&node.authorizer),
        rate_limiter: Arc::new(rate_limiter(&node.cluster)),
        sign_ins: SignInThrottle::default(),
        audit: node.audit.clone(),
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
    });
    let data = DataApi {
        merge_handlers: Arc::clone(&metadata.merge_handlers),
        relay: Relay::new(Arc::clone(&coordinator.relay_router)),
        identity: node.identity,
        settings: Arc::clone(&settings),
        clock: Arc::clone(&node.clock),
        namespaces: Arc::clone(&node.namespaces),
        authorizer: Arc::clone(&node.authorizer),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        executor: Arc::clone(&coordinator.executor),
        access_keys: Arc::clone(&metadata.access_keys),
        settings_store: Arc::clone(&coordinator.settings_store),
        security: Arc::clone(&security),
        feeds: Arc::clone(&services.feeds),
    };
    let cluster = ClusterApi {
        engines: Arc::clone(&engines),
        scope: node.scope.clone(),
        identity: node.identity,
        settings: Arc::clone(&settings),
        clock: Arc::clone(&node.clock),
        namespaces: Arc::clone(&node.namespaces),
        partitions: Arc::clone(&node.partitions),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        regions: Arc::clone(&coordinator.regions),
        access_keys: Arc::clone(&metadata.access_keys),
        audit_heads: Arc::clone(&metadata.audit_heads),
        iam: Arc::clone(&coordinator.iam),
        departures: Arc::clone(&services.departures),
        departure_survey: Arc::clone(&services.departure_survey),
        inspector: Arc::clone(&services.inspector),
        missing_objects: MissingObjects(objects.clone()),
        objects: objects.clone(),
        security: Arc::clone(&security),
        placements: Arc::clone(&coordinator.placements),
        placement_admin: Arc::clone(&services.placement_admin),
        region_admin: Arc::clone(&services.region_admin),
        upgrades: Arc::clone(&metadata.upgrades),
        erasures: Arc::clone(&services.erasures),
        merge_handlers: Arc::clone(&metadata.merge_handlers),
        kms_keys: Arc::clone(&metadata.kms_keys),
        backups: Arc::clone(&services.backups),
        feeds: Arc::clone(&services.feeds),
        sinks: Arc::clone(&services.sinks),
        node_admin: Arc::clone(&services.node_admin),
        replication_admin: Arc::clone(&services.replication_admin),
    };
    let health = HealthApi {
        identity: node.identity,
        namespaces: Arc::clone(&node.namespaces),
        access: Arc::clone(&node.access),
        status: Arc::clone(&node.status),
        render_metrics,
        document: DOCUMENT.clone(),
    };
    let s3 = S3Api {
        engines: Arc::clone(&engines),
        scope: node.scope.clone(),
        placements: Arc::clone(&coordinator.placements),
        identity: node.identity,
        settings: Arc::clone(&settings),
        security: Arc::clone(&security),
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
        namespaces: Arc::clone(&node.namespaces),
        groups: Arc::clone(&node.groups),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        regions: Arc::clone(&coordinator.regions),
        kms_keys: Arc::clone(&metadata.kms_keys),
        replicas: Arc::clone(&coordinator.replicas),
        lookups: remote_lookups(node, coordinator),
        objects,
        access_logs: AccessLogBuffer::new(&config.objects, Arc::clone(&node.counters)),
        tracer: Arc::clone(&node.tracer),
        observer: Arc::clone(&observer),
    };
    let native = NativeApi {
        engines,
        settings,
        security,
        tracer: Arc::clone(&node.tracer),
        observer,
        region_header: region_header(node.identity.region),
        data,
        cluster,
        health,
    };
    Arc::new(EngineApi {
        native: Arc::new(native),
        s3: Arc::new(s3),
    })
}

fn remote_lookups(node: &EngineState, coordinator: &Coordinator) -> RemoteLookups {
    RemoteLookups {
        executor: Arc::clone(&coordinator.executor),
        peers: Arc::clone(&node.peers),
        counters: Arc::clone(&node.counters),
    }
}

pub fn rate_limiter(cluster: &ClusterCatalogs) -> RateLimiter {
    RateLimiter {
        namespaces: Arc::clone(&cluster.namespaces),
        admissions: Arc::clone(&cluster.admissions),
        nodes: Arc::clone(&cluster.nodes),
        clock: Arc::clone(&cluster.clock),
    }
}
