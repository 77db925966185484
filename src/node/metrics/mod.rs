//! Node metrics, either recorded as events occur or read from node state at scrape time. Metrics
//! are per node because one process can run several nodes. A test checks that
//! docs/reference/metrics.md lists them all.

mod consumers;
mod durability;
mod links;
mod objects;
pub mod page;
mod partitions;
mod redaction;
mod requests;
mod security;
pub(crate) mod workers;

use std::collections::BTreeMap;

use atoll_api::{ObservedRequest, RequestObserver};
use atoll_cluster::EngineState;
use atoll_cluster::health::{HealthMonitor, HealthReport, RequestTotals};
use atoll_core::format::namespace::policy_name;
use atoll_core::model::health::RegionState;
use atoll_core::model::ids::RegionId;
use atoll_core::model::records::MergeFailure;
use atoll_core::model::records::rows::{ConflictOutcome, LossReason};
use atoll_net::certificates::HttpsCertificate;
use atoll_replication::maintenance::watch::LagObserver;
use atoll_runtime::admission::{Admissions, NotAdmitted};
use atoll_runtime::env::store::Durability;
use atoll_runtime::env::{Clock as _, TlsCredentialStatus};
use atoll_runtime::telemetry::{Counter, Histogram, NodeCounters, exponential_bounds};
use atoll_services::admin::EncryptionView;
use atoll_storage::{CommitObserver, CommitReport, RocksStore};
use parking_lot::Mutex;
use strum::VariantArray as _;

use crate::encryption::render_encryption;
use crate::engine::EngineComponents;
use crate::metrics::consumers::render_consumers;
use crate::metrics::durability::render_durability;
use crate::metrics::links::{render_batches, render_caps, render_links, render_regions, render_role};
use crate::metrics::objects::{
    render_disks, render_exposure, render_objects, render_packs, render_quarantine, render_reclaimable,
};
use crate::metrics::page::{MetricsPage, label};
use crate::metrics::partitions::{
    render_groups, render_partitions, render_purge, render_quotas, render_raft, render_repairs,
    render_search, render_store,
};
use crate::metrics::redaction::render_erasures;
use crate::metrics::requests::RequestTable;
use crate::metrics::security::{render_audit, render_credentials, render_https, render_keys};
use crate::metrics::workers::render_workers;

const COMMIT_SETS: [u64; 10] = exponential_bounds(1, 2);
const COMMIT_BYTES: [u64; 10] = exponential_bounds(256, 4);
/// Commit latency buckets, from 0.1 ms to about 3 seconds.
const COMMIT_MICROS: [u64; 16] = exponential_bounds(100, 2);
/// Replication lag buckets, from 50 ms to almost 2 hours.
const LAG_MS: [u64; 18] = exponential_bounds(50, 2);

/// Metrics that are recorded as events occur.
pub(super) struct NodeMetrics {
    requests: RequestTable,
    commit_sets: Histogram,
    commit_bytes: Histogram,
    commit_micros: Histogram,
    commit_failures: Counter,
    lag_ms: Mutex<BTreeMap<RegionId, Histogram>>,
}

impl Default for NodeMetrics {
    fn default() -> Self {
        Self {
            requests: RequestTable::default(),
            commit_sets: Histogram::new(&COMMIT_SETS),
            commit_bytes: Histogram::new(&COMMIT_BYTES),
            commit_micros: Histogram::new(&COMMIT_MICROS),
            commit_failures: Counter::default(),
            lag_ms: Mutex::default(),
        }
    }
}

impl RequestObserver for NodeMetrics {
    fn observe(&self, request: &ObservedRequest) {
        self.requests.record(request);
    }

    fn totals(&self) -> RequestTotals {
        self.requests.totals()
    }
}

impl CommitObserver for NodeMetrics {
    fn batch_finished(&self, report: &CommitReport) {
        if !report.written {
            self.commit_failures.increment();
        }
        // These histograms describe fsync cost and batch size, so unsynced writes would skew them.
        if report.durability == Durability::Synced {
            self.commit_bytes.observe(report.bytes as u64);
            self.commit_sets.observe(report.sets as u64);
            let micros = report.duration.as_micros();
            self.commit_micros
                .observe(u64::try_from(micros).unwrap_or(u64::MAX));
        }
    }
}

impl LagObserver for NodeMetrics {
    fn lag_observed(&self, peer: RegionId, lag_ms: u64) {
        let mut lags = self.lag_ms.lock();
        lags.entry(peer)
            .or_insert_with(|| Histogram::new(&LAG_MS))
            .observe(lag_ms);
    }
}

impl NodeMetrics {
    /// Renders the current value of every metric as OpenMetrics text.
    pub(super) fn render(
        &self,
        engine: &EngineComponents,
        store: &RocksStore,
        credentials: &TlsCredentialStatus,
        https: Option<&HttpsCertificate>,
        encryption: Option<&EncryptionView>,
    ) -> String {
        let handles = &*engine.handles;
        let storage = &engine.objects.stats;
        let mut page = MetricsPage::new(handles.identity.region.as_str(), handles.identity.node.as_str());
        if let Some(placement) = &handles.scope.placement {
            page.add_label("placement", placement.name.as_str());
        } else {
            render_node(&mut page, handles, credentials, https);
            render_encryption(&mut page, encryption);
            render_caps(&mut page, handles);
        }
        self.requests.render(&mut page);
        self.render_commits(&mut page);
        self.render_lag(&mut page);
        render_links(&mut page, &handles.status.peers());
        render_regions(&mut page, handles.peers.list());
        render_role(&mut page, &handles.peers, &handles.counters);
        render_batches(&mut page, &handles.peers, &handles.violations);
        render_health(&mut page, &handles.health_checker.check(), &handles.health);
        render_repairs(
            &mut page,
            &handles.resync_progress,
            &handles.scrub,
            &handles.partitions,
        );
        page.help("Time to commit one change of the pack catalog, without queuing")
            .histogram("pack_catalog_commit_seconds", 1e6, &storage.catalog_commits.0);
        page.help("Rows of the pack catalog on this node: one per packed chunk, and two per pack")
            .gauge("pack_catalog_rows", *storage.catalog_rows.lock());
        render_packs(&mut page, &storage.tally.lock(), storage.hints.visits());
        render_quarantine(&mut page, &storage.sweeps.report());
        render_reclaimable(&mut page, storage.reclaimable());
        render_disks(&mut page, &handles.shards.disks());
        render_exposure(&mut page, handles);
        render_objects(
            &mut page,
            &handles.chunks,
            &handles.counters,
            handles.clock.tick(),
        );
        render_durability(&mut page, &handles.health_checker);
        render_erasures(&mut page, &handles.counters.erasures);
        render_shared_config(&mut page, engine);
        render_consumers(&mut page, handles);
        render_work(&mut page, &handles.counters);
        render_workers(&mut page, &handles.workers);
        render_partitions(&mut page, &handles.partitions, &handles.clock);
        render_purge(&mut page, &handles.partitions, &handles.peers);
        render_search(&mut page, handles);
        render_quotas(&mut page, &handles.namespaces, &handles.quotas);
        let region = handles.health_checker.overview();
        render_groups(&mut page, &handles.identity, &handles.groups, &region);
        render_raft(&mut page, handles);
        render_store(&mut page, store);
        page.finish()
    }

    fn render_commits(&self, page: &mut MetricsPage) {
        page.help("Write sets that shared one fsync")
            .histogram("commit_group_sets", 1.0, &self.commit_sets);
        page.help("Bytes written with one fsync")
            .histogram("commit_group_bytes", 1.0, &self.commit_bytes);
        page.help("Duration of a group commit, including its fsync")
            .histogram("commit_group_seconds", 1e6, &self.commit_micros);
        page.help("Failed group commits")
            .counter("commit_group_failures", self.commit_failures.get());
    }

    fn render_lag(&self, page: &mut MetricsPage) {
        let lags = self.lag_ms.lock();
        let lags = lags.iter().map(|(peer, lag)| (peer_label(*peer), lag));
        page.help("Replication lag behind the peer, sampled once per second")
            .histograms("link_lag_distribution_seconds", 1e3, lags);
    }
}

/// Renders the metrics that exist once per node instead of once per engine.
fn render_node(
    page: &mut MetricsPage,
    handles: &EngineState,
    credentials: &TlsCredentialStatus,
    https: Option<&HttpsCertificate>,
) {
    page.help("Build information")
        .info("build", label("version", env!("CARGO_PKG_VERSION")));
    let levels = &handles.peers.levels;
    page.help("Feature level whose formats this node writes")
        .gauge("feature_level_active", levels.state().active);
    page.help("Feature level that this node requires of binaries and peers")
        .gauge("feature_level_required", levels.state().required);
    page.help("Highest feature level that this binary supports")
        .gauge("feature_level_supported", levels.supported);
    render_shared_work(page, &handles.admissions, &handles.counters);
    render_keys(page, &handles.access.rules, &handles.authorizer);
    render_audit(page, handles.audit.as_deref());
    render_credentials(page, credentials);
    render_https(page, https);
    let is_failing = handles.conditions.is_set(crate::renewal::CONDITION);
    page.help("1 if the automatic renewal of a certificate is failing")
        .gauge("certificate_renewal_failing", u8::from(is_failing));
    let engines = &handles.health_checker.placements;
    let engines = engines
        .expected(&handles.peers, handles.identity.region)
        .into_iter();
    let samples = engines.map(|(placement, engine)| {
        (
            label("placement", placement.id.name.as_str()),
            u8::from(engine.is_some()),
        )
    });
    page.help("1 if this node runs the engine of a placement that includes its region")
        .gauges("placement_up", samples);
}

fn peer_label(peer: RegionId) -> String {
    label("peer", peer.as_str())
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

fn render_health(page: &mut MetricsPage, report: &HealthReport, health: &HealthMonitor) {
    let states =
        RegionState::ALL.map(|state| (label("state", state.name()), u8::from(state == report.state)));
    page.help("1 for the region's current state, 0 for all other states")
        .gauges("region_state", states);
    page.help("Region state transitions since the node started")
        .counter("region_state_changes", report.changes);
    page.help("Low-priority requests rejected by load shedding")
        .counter("requests_shed", health.requests_shed());
    page.help("Offset of this node's clock from the median of all regions' clocks; positive if ahead")
        .gauge("clock_error_seconds", report.clock_error_ms as f64 / 1000.0);
    let waited_ms = report.commit.mean_ms.max(report.commit.oldest_ms);
    page.help(
        "Mean duration of recent group commits or age of the oldest pending commit, whichever is greater",
    )
    .gauge("commit_wait_seconds", seconds(waited_ms));
}

/// Renders the metrics of admission control, encryption keys and merge handlers.
fn render_shared_work(page: &mut MetricsPage, admissions: &Admissions, counters: &NodeCounters) {
    page.help("Admitted requests in flight")
        .gauge("requests_in_flight", admissions.in_flight());
    let pools = admissions
        .pool_usage()
        .map(|(pool, used)| (label("pool", pool), used));
    page.help("Fraction of each resource pool that is in use")
        .gauges("pool_usage_ratio", pools);
    let rejected = NotAdmitted::VARIANTS
        .iter()
        .map(|&cause| (label("reason", cause.name()), admissions.rejected(cause)));
    page.help("Requests rejected by admission control")
        .counters("admission_rejections", rejected);
    page.help("S3 requests with a wrong SSE-C key or a missing, disabled or destroyed KMS key")
        .counter("sse_key_rejections", counters.sse_key_rejections.get());
    page.help("Reads of siblings that invoked a merge handler")
        .counter("merges", counters.merges.get());
    let failures = MergeFailure::VARIANTS
        .iter()
        .zip(&counters.merge_failures)
        .map(|(reason, count)| (label("reason", reason.into()), count.get()));
    page.help("Reads that returned siblings because the merge handler failed")
        .counters("merge_failures", failures);
}

fn render_shared_config(page: &mut MetricsPage, engine: &EngineComponents) {
    if engine.handles.scope.placement.is_some() {
        return;
    }
    let store = engine
        .services
        .enroller
        .as_ref()
        .map(|enroller| &enroller.shared.store);
    page.help("Revision of the cluster's shared configuration on this node; 0 if it is not shared")
        .gauge("config_revision", store.map_or(0, |store| store.revision()));
    page.help("1 if this node could not complete its most recent configuration reload")
        .gauge(
            "config_failed",
            u8::from(engine.services.node_admin.configuration().error.is_some()),
        );
    page.help("Nodes that have used an invite but are not serving yet")
        .gauge("joining_nodes", store.map_or(0, |store| store.joining_nodes()));
}

fn render_work(page: &mut MetricsPage, counters: &NodeCounters) {
    page.help("Reads that were sent to another replica because a replica was unreadable, stopped or lagging")
        .counter("read_failovers", counters.read_failovers.get());
    let escrow = &counters.escrow;
    let decrements = [
        ("local", &escrow.local),
        ("fetched", &escrow.fetched),
        ("sold_out", &escrow.sold_out),
        ("rights_unavailable", &escrow.unavailable),
    ];
    let decrements = decrements.map(|(outcome, count)| (label("outcome", outcome), count.get()));
    page.help("Decrements of bounded counters, by outcome")
        .counters("bounded_decrements", decrements);
    page.help("Transfers of bounded counter rights to other regions")
        .counter("bounded_transfers", escrow.transfers.get());
    let conflicts = counters.conflicts.all().map(|(resolved, count)| {
        let (policy, reason) = match resolved {
            // Map fields have no conflict policy. Their CRDT determines the outcome.
            ConflictOutcome::Lost(reason @ LossReason::ConcurrentField) => ("merge", reason.name()),
            // Register versions lose only under `lww`.
            ConflictOutcome::Lost(reason) => ("lww", reason.name()),
            ConflictOutcome::Retained(policy) => (policy_name(policy), "kept"),
        };
        (label("policy", policy) + &label("reason", reason), count)
    });
    page.help("Conflicts between concurrent versions, by resolution")
        .counters("conflicts", conflicts);
}
