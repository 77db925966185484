//! Creates the HTTP service and gives each API the components that it uses.

use std::sync::Arc;
use std::time::Duration;

use crate::api::s3::state::S3Api;
use crate::api::state::{ApiSettings, ClusterApi, DataApi, HealthApi, Security};
use crate::api::{ApiService, DOCUMENT, NativeApi, RenderMetrics, RequestObserver, region_header};
use crate::config::ClusterConfig;
use crate::context::NodeContext;
use crate::model::limits;
use crate::node::wiring::coordinator::Coordinator;
use crate::objects::Objects;

#[expect(clippy::too_many_lines, reason = "a table with one line per field")]
pub(crate) fn build(
    config: &ClusterConfig,
    context: &NodeContext,
    coordinator: &Coordinator,
    objects: Objects,
    observer: Arc<dyn RequestObserver>,
    render_metrics: RenderMetrics,
) -> ApiService {
    let settings = Arc::new(ApiSettings {
        write_timeout: config.http.request_timeout,
        body_timeout: Duration::from_millis(limits::BODY_READ_MS_MAX),
        s3_url: config.s3_url(&context.identity.node),
        s3_domain: config.objects.domain.clone(),
        s3_global_names: config.objects.global_names,
        s3_acls: config.objects.acls,
    });
    let security = Arc::new(Security {
        access: Arc::clone(&context.access),
        authorizer: Arc::clone(&context.authorizer),
        rate_limiter: Arc::clone(&context.rate_limiter),
        audit: context.audit.clone(),
        clock: Arc::clone(&context.clock),
        entropy: Arc::clone(&context.entropy),
    });
    let data = DataApi {
        identity: context.identity,
        settings: Arc::clone(&settings),
        clock: Arc::clone(&context.clock),
        namespaces: Arc::clone(&context.namespaces),
        authorizer: Arc::clone(&context.authorizer),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        executor: Arc::clone(&coordinator.executor),
    };
    let cluster = ClusterApi {
        identity: context.identity,
        settings: Arc::clone(&settings),
        clock: Arc::clone(&context.clock),
        partitions: Arc::clone(&context.partitions),
        workers: context.workers.clone(),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        regions: Arc::clone(&coordinator.regions),
        access_keys: Arc::clone(&coordinator.access_keys),
        audit_heads: Arc::clone(&coordinator.audit_heads),
        inspector: Arc::clone(&coordinator.inspector),
        node_admin: Arc::clone(&coordinator.node_admin),
        replication_admin: Arc::clone(&coordinator.replication_admin),
    };
    let health = HealthApi {
        access: Arc::clone(&context.access),
        status: Arc::clone(&context.status),
        render_metrics,
        document: DOCUMENT.clone(),
    };
    let s3 = S3Api {
        identity: context.identity,
        settings: Arc::clone(&settings),
        security: Arc::clone(&security),
        clock: Arc::clone(&context.clock),
        entropy: Arc::clone(&context.entropy),
        namespaces: Arc::clone(&context.namespaces),
        groups: Arc::clone(&context.groups),
        admitter: Arc::clone(&coordinator.admitter),
        sessions: Arc::clone(&coordinator.sessions),
        regions: Arc::clone(&coordinator.regions),
        replicas: Arc::clone(&coordinator.replicas),
        objects,
        tracer: Arc::clone(&context.tracer),
        observer: Arc::clone(&observer),
    };
    let native = NativeApi {
        settings,
        security,
        tracer: Arc::clone(&context.tracer),
        observer,
        region_header: region_header(context.identity.region),
        data,
        cluster,
        health,
    };
    ApiService::new(native, s3)
}
