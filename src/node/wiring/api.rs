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
use atoll_cluster::metadata::key_usage::RateLimiter;
use atoll_coordinator::consistency::lookups::RemoteLookups;
use atoll_core::config::ClusterConfig;
use atoll_core::model::limits;
use atoll_core::model::objects::lifecycle::Day;
use atoll_objects::{MissingObjects, Objects};
use atoll_services::redaction::ErasureService;

use crate::wiring::consumers::LogConsumers;
use crate::wiring::coordinator::Coordinator;
use crate::wiring::handles::Handles;

#[expect(clippy::too_many_lines, reason = "a table with one line per field")]
pub fn build(
    config: &ClusterConfig,
    engines: Arc<EngineRouter>,
    node: &Handles,
    coordinator: &Coordinator,
    objects: Objects,
    (erasures, consumers): (Arc<ErasureService>, &LogConsumers),
    observer: Arc<dyn RequestObserver>,
    render_metrics: RenderMetrics,
) -> Arc<EngineApi> {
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
        rate_limiter: Arc::new(rate_limiter(node.global())),
        sign_ins: SignInThrottle::default(),
        audit: node.audit.clone(),
        clock: Arc::clone(&node.clock),
        entropy: Arc::clone(&node.entropy),
    });
    let data = DataApi {
        merge_handlers: Arc::clone(&coordinator.merge_handlers),
        relay: Relay::new(Arc::clone(&coordinator.relay_router)),
        identity: node.identity,
        settings: Arc::clone(&settings),
        clock: Arc::clone(&node.clock),
        namespaces: Arc::clone(&node.namespaces),
        authorizer: Arc::clone(&node.authorizer),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        executor: Arc::clone(&coordinator.executor),
        access_keys: Arc::clone(&coordinator.access_keys),
        settings_store: Arc::clone(&coordinator.executor.settings.settings_store),
        security: Arc::clone(&security),
        feeds: Arc::clone(&consumers.feeds),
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
        access_keys: Arc::clone(&coordinator.access_keys),
        audit_heads: Arc::clone(&coordinator.audit_heads),
        iam: Arc::clone(&coordinator.iam),
        departures: Arc::clone(&coordinator.departures),
        departure_survey: Arc::clone(&coordinator.departure_survey),
        inspector: Arc::clone(&coordinator.inspector),
        missing_objects: MissingObjects(objects.clone()),
        objects: objects.clone(),
        security: Arc::clone(&security),
        placements: Arc::clone(&coordinator.placements),
        placement_admin: Arc::clone(&coordinator.placement_admin),
        region_admin: Arc::clone(&coordinator.region_admin),
        upgrades: Arc::clone(&coordinator.upgrades),
        erasures,
        merge_handlers: Arc::clone(&coordinator.merge_handlers),
        kms_keys: Arc::clone(&coordinator.kms_keys),
        backups: Arc::clone(&consumers.backups),
        feeds: Arc::clone(&consumers.feeds),
        sinks: Arc::clone(&consumers.sinks),
        node_admin: Arc::clone(&coordinator.node_admin),
        replication_admin: Arc::clone(&coordinator.replication_admin),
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
        kms_keys: Arc::clone(&coordinator.kms_keys),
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

fn remote_lookups(node: &Handles, coordinator: &Coordinator) -> RemoteLookups {
    RemoteLookups {
        executor: Arc::clone(&coordinator.executor),
        peers: Arc::clone(&node.peers),
        counters: Arc::clone(&node.counters),
    }
}

pub fn rate_limiter(node: &Handles) -> RateLimiter {
    RateLimiter {
        namespaces: Arc::clone(&node.namespaces),
        admissions: Arc::clone(&node.admissions),
        nodes: Arc::clone(&node.nodes),
        clock: Arc::clone(&node.clock),
    }
}
