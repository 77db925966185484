//! Node metrics, either recorded as events occur or read from node state at scrape time. Metrics
//! are per node because one process can run several nodes. A test checks that
//! docs/reference/metrics.md lists them all.

pub mod consumers;
pub mod durability;
pub mod objects;
pub mod page;
pub mod redaction;
pub mod requests;
pub mod workers;

use std::collections::BTreeMap;
use std::time::SystemTime;

use atoll_api::{ObservedRequest, RequestObserver};
use atoll_auth::audit::AuditLog;
use atoll_cluster::engine_state::EngineState;
use atoll_cluster::health::monitor::{HealthMonitor, HealthReport};
use atoll_cluster::health::overview::{NodeReachability, RegionOverview};
use atoll_cluster::health::scrub::ScrubState;
use atoll_cluster::health::status::RequestTotals;
use atoll_cluster::metadata::access::AccessRules;
use atoll_cluster::metadata::authorizer::Authorizer;
use atoll_cluster::metadata::namespaces::NamespaceCatalog;
use atoll_cluster::metadata::quotas::Quotas;
use atoll_cluster::state::group_table::GroupTable;
use atoll_cluster::state::identity::NodeIdentity;
use atoll_cluster::state::partition_table::PartitionTable;
use atoll_cluster::state::peer_regions::PeerRegions;
use atoll_cluster::state::peer_view::{LinkState, PeerView};
use atoll_core::format::namespace::policy_name;
use atoll_core::model::cluster::bandwidth::BYTES_PER_MBIT;
use atoll_core::model::cluster::region_list::RegionList;
use atoll_core::model::health::RegionState;
use atoll_core::model::ids::RegionId;
use atoll_core::model::records::merge::MergeFailure;
use atoll_core::model::records::rows::{ConflictOutcome, LossReason};
use atoll_core::model::replication::resync::ResyncProgress;
use atoll_net::certificates::HttpsCertificate;
use atoll_replication::maintenance::SearchIndexer;
use atoll_replication::maintenance::watch::LagObserver;
use atoll_runtime::admission::{Admissions, NotAdmitted};
use atoll_runtime::env::clock::{Clock as _, ClusterClock};
use atoll_runtime::env::link::TlsCredentialStatus;
use atoll_runtime::env::store::Durability;
use atoll_runtime::telemetry::counts::{Counter, Histogram, NodeCounters, exponential_bounds};
use atoll_runtime::telemetry::violations::Violations;
use atoll_services::admin::encryption::EncryptionView;
use atoll_storage::{CommitObserver, CommitReport, RocksStore};
use parking_lot::Mutex;
use strum::VariantArray as _;

use crate::encryption::render_encryption;
use crate::engine::EngineComponents;
use crate::metrics::consumers::render_consumers;
use crate::metrics::durability::render_durability;
use crate::metrics::objects::{
    render_disks, render_objects, render_packs, render_quarantine, render_reclaimable,
};
use crate::metrics::page::{MetricsPage, label};
use crate::metrics::redaction::render_erasures;
use crate::metrics::requests::RequestTable;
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
        render_packs(&mut page, &storage.tally.lock());
        render_quarantine(&mut page, &storage.sweeps.report());
        render_reclaimable(&mut page, storage.reclaimable());
        render_disks(&mut page, &handles.shards.disks());
        render_objects(
            &mut page,
            &handles.chunks,
            &handles.counters,
            handles.clock.tick(),
        );
        render_durability(&mut page, &handles.health_checker);
        render_erasures(&mut page, &handles.counters.erasures);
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

fn render_regions(page: &mut MetricsPage, list: &RegionList) {
    page.help("Epoch of the region list that this node follows")
        .gauge("region_list_epoch", list.epoch());
    page.help("Regions that count in global quorums")
        .gauge("region_list_voters", list.voters().count());
    page.help("Regions that are joining, leaving or being evicted")
        .gauge("region_list_changing", list.changing().count());
}

fn render_role(page: &mut MetricsPage, peers: &PeerRegions, counters: &NodeCounters) {
    page.help("1 if this region is a secondary")
        .gauge("secondary", u8::from(peers.secondary().is_some()));
    page.help("1 while this node of a secondary executes writes because no primary is ready")
        .gauge("secondary_takeover", u8::from(peers.takeover.is_active()));
    page.help(
        "Writes and lifecycle expirations that Object Lock rejected in the partitions that this node leads",
    )
    .counter("object_lock_rejections", counters.lock_rejections.get());
    page.help("Writes that this node has forwarded to a primary")
        .counter("secondary_forwarded_writes", counters.secondary_writes.get());
    page.help("Requests received from other regions, except for replication, object data and status queries")
        .counter("cross_region_requests", counters.cross_region_requests.get());
    page.help("Queries to the other regions for an object that was missing locally")
        .counter("remote_lookups", counters.remote_lookups.get());
    page.help("Remote lookups that found the object")
        .counter("remote_lookup_hits", counters.remote_lookup_hits.get());
    page.help("Times that a remote lookup continued without a region that was down or slow")
        .counter("remote_lookup_failures", counters.remote_lookup_failures.get());
    let routed = counters.placements.all().into_iter().flat_map(|(name, counts)| {
        let outcomes = [
            ("proxied", &counts.proxied),
            ("redirected", &counts.redirected),
            ("failed", &counts.failed),
        ];
        outcomes.map(|(outcome, count)| {
            (
                label("placement", name.as_str()) + &label("outcome", outcome),
                count.get(),
            )
        })
    });
    page.help("Requests for placements that this region does not serve")
        .counters("placement_requests", routed);
}

fn render_links(page: &mut MetricsPage, peers: &[PeerView]) {
    let mut emit = |help, name, value: &dyn Fn(&PeerView) -> f64| {
        let samples = peers.iter().map(|peer| (peer_label(peer.region), value(peer)));
        page.help(help).gauges(name, samples);
    };
    emit(
        "1 if the replication link to the peer is up",
        "link_up",
        &|peer| f64::from(u8::from(peer.link == LinkState::Up)),
    );
    emit("Hubs on the route to the peer", "link_hubs", &|peer| {
        peer.via.len() as f64
    });
    emit("Replication lag behind the peer", "link_lag_seconds", &|peer| {
        seconds(peer.lag_ms)
    });
    emit("Round-trip time to the peer", "link_rtt_seconds", &|peer| {
        peer.rtt_ms.unwrap_or(f64::NAN) / 1000.0
    });
    emit(
        "Changes that the peer has not acknowledged",
        "link_backlog_changes",
        &|peer| peer.backlog_changes as f64,
    );
    emit(
        "Changes from the peer that are not yet applied locally",
        "link_behind_changes",
        &|peer| peer.behind_changes as f64,
    );
    let phi = "Phi accrual suspicion level, where 10^-phi is the probability of so long a heartbeat \
         gap; NaN before the peer's first heartbeat";
    emit(phi, "link_phi", &|peer| peer.phi.unwrap_or(f64::NAN));
    let catch_up =
        "Estimated time to catch up with the peer at the current rate; 0 if caught up, NaN if unknown";
    emit(
        catch_up,
        "link_catch_up_seconds",
        &|peer| match (peer.behind_changes, peer.catch_up_ms) {
            (0, _) => 0.0,
            (_, Some(ms)) => seconds(ms),
            (_, None) => f64::NAN,
        },
    );
}

fn render_caps(page: &mut MetricsPage, handles: &EngineState) {
    let caps = handles.peers.iter().map(|peer| {
        let mbit = handles
            .namespaces
            .link_caps
            .mbit(handles.identity.region, peer.region());
        (
            peer_label(peer.region()),
            u64::from(mbit.unwrap_or(0)) * BYTES_PER_MBIT,
        )
    });
    page.help("Bandwidth cap that all nodes of the region share for traffic to the peer; 0 if there is none")
        .gauges("link_cap_bytes_per_second", caps);
}

fn render_batches(page: &mut MetricsPage, peers: &PeerRegions, violations: &Violations) {
    let peers = peers.iter().map(|peer| (peer_label(peer.region()), peer));
    let traffic = peers.clone().map(|(labels, peer)| (labels, peer.traffic()));
    let sent = traffic
        .clone()
        .map(|(labels, traffic)| (labels, traffic.sent_bytes));
    page.help("Bytes sent to the peer, including transport overhead")
        .counters("link_sent_bytes", sent);
    let lost = traffic
        .clone()
        .map(|(labels, traffic)| (labels, traffic.lost_bytes));
    page.help("Bytes sent to the peer in packets that were lost")
        .counters("link_lost_bytes", lost);
    let received = traffic.map(|(labels, traffic)| (labels, traffic.received_bytes));
    page.help("Bytes received from the peer, including transport overhead")
        .counters("link_received_bytes", received);
    let differing = peers
        .clone()
        .map(|(labels, peer)| (labels, peer.differing_partitions()));
    page.help("Diverged partitions, whose digests differ from the peer's at equal version vectors")
        .gauges("link_digest_mismatches", differing);
    let shipped = peers.map(|(labels, peer)| (labels, peer.shipped()));
    let plain = shipped
        .clone()
        .map(|(labels, shipped)| (labels, shipped.uncompressed_bytes.get()));
    page.help("Uncompressed bytes of the batches sent to the peer")
        .counters("link_batch_uncompressed_bytes", plain);
    let changes = shipped
        .clone()
        .map(|(labels, shipped)| (labels, &shipped.changes));
    page.help("Changes per batch sent to the peer")
        .histograms("link_batch_changes", 1.0, changes);
    let bytes = shipped.map(|(labels, shipped)| (labels, &shipped.bytes));
    page.help("Compressed bytes per batch sent to the peer")
        .histograms("link_batch_bytes", 1.0, bytes);
    let violations = violations
        .all()
        .map(|(violation, count)| (label("kind", violation.name()), count));
    page.help("Rejected protocol violations by other nodes")
        .counters("protocol_violations", violations);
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

fn render_repairs(
    page: &mut MetricsPage,
    resync_progress: &Mutex<ResyncProgress>,
    scrub: &ScrubState,
    partitions: &PartitionTable,
) {
    let resync = resync_progress.lock().clone();
    page.help("Partitions that need a resync because log shipping cannot bring them up to date")
        .gauge("partitions_incomplete", resync.missing);
    page.help("Rows received from other regions during resync")
        .counter("resync_rows", resync.rows);
    page.help("Bytes received from other regions during resync")
        .counter("resync_bytes", resync.bytes);
    let scrub = scrub.progress().clone();
    page.help("Rows checked for corruption by the scrubber")
        .counter("scrubbed_rows", scrub.rows);
    page.help("Digest leaves whose corrupt rows were repaired")
        .counter("repaired_leaves", scrub.repaired);
    let corrupt = scrub.corrupt.len() + partitions.differing_from_leaders().len();
    page.help("Partitions with corrupt rows that could not be repaired")
        .gauge("partitions_corrupt", corrupt);
}

/// Renders admission, read failover and conflict metrics.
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

fn render_work(page: &mut MetricsPage, counters: &NodeCounters) {
    page.help("Reads that were sent to another replica because a replica was unreadable or stopped")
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

/// Renders the time until access keys are rejected as stale. Without `auth.key`, the node has no
/// access keys and reports NaN.
fn render_keys(page: &mut MetricsPage, rules: &AccessRules, authorizer: &Authorizer) {
    let auth_key = rules.auth_key.as_ref();
    let valid_for = auth_key
        .and_then(|_| authorizer.keys_valid_for())
        .map_or(f64::NAN, |left| left.as_secs_f64());
    page.help(
        "Time until access keys are rejected if all other regions become unreachable; NaN if unlimited",
    )
    .gauge("iam_validity_remaining_seconds", valid_for);
    page.help("Identity providers whose signing keys could not be fetched in the last attempt")
        .gauge("oidc_unavailable_providers", rules.providers.unavailable());
    page.help("Rejected bearer and web identity tokens from identity providers")
        .counter("oidc_rejected_tokens", rules.providers.rejected_tokens());
}

fn render_audit(page: &mut MetricsPage, log: Option<&AuditLog>) {
    let (dropped, failures) = log.map_or((0, 0), |log| (log.dropped(), log.failures()));
    page.help("Audit log lines dropped, excluding lines for rejected requests")
        .counter("audit_dropped_lines", dropped);
    page.help("Times that the audit log could not be written or was found to have lost lines")
        .counter("audit_failures", failures);
}

fn render_partitions(page: &mut MetricsPage, partitions: &PartitionTable, clock: &ClusterClock) {
    let mut writes = 0;
    let mut writes_max = 0;
    let mut messages = 0;
    let mut losing_versions = 0;
    let mut held = 0;
    let mut max_hlc = partitions.max_local_timestamp();
    for partition in partitions.ids() {
        let queue = partitions.queue(partition);
        writes += queue.writes();
        writes_max = writes_max.max(queue.writes());
        messages += queue.messages();
        partitions.read(partition, |view| {
            losing_versions += view.losing_versions_written;
            held += view.held_commits;
            max_hlc = view.timestamps.values().copied().fold(max_hlc, Ord::max);
        });
    }
    page.help("Writes queued across all partitions")
        .gauge("partition_waiting_writes", writes);
    page.help("Length of the longest partition write queue")
        .gauge("partition_waiting_writes_max", writes_max);
    page.help("Messages in the mailboxes of all partitions")
        .gauge("partition_waiting_messages", messages);
    page.help("Total entries written to the conflict log")
        .gauge("conflict_log_entries_written", losing_versions);
    page.help("Remote commits buffered until their dependencies arrive")
        .gauge("held_commits", held);
    page.help("Total size of the partition logs")
        .gauge("log_bytes", partitions.log_bytes());
    let now = clock.now().as_micros();
    let ahead = max_hlc.wall().as_micros().saturating_sub(now);
    page.help("Time by which the highest HLC timestamp is ahead of this node's clock")
        .gauge("hlc_ahead_seconds", ahead as f64 / 1e6);
    page.help("Time by which the removal of expired data is delayed because the clock is unconfirmed")
        .gauge("clock_uncertainty_seconds", clock.uncertainty().as_secs());
}

fn render_purge(page: &mut MetricsPage, partitions: &PartitionTable, peers: &PeerRegions) {
    let backlog = partitions.purge_backlog();
    page.help("Tombstones that are waiting to be purged")
        .gauge("purge_waiting_rows", backlog.tombstones.count);
    page.help("Size of the tombstones that are waiting to be purged")
        .gauge("purge_waiting_bytes", backlog.tombstones.bytes);
    // A region that is being evicted blocks purging but is no longer a peer.
    let mut regions = backlog.blocked_by.clone();
    regions.extend(peers.iter().map(|peer| peer.region()));
    let blocked = regions.iter().map(|region| {
        let is_blocking = backlog.blocked_by.contains(region);
        (label("peer", region.as_str()), u8::from(is_blocking))
    });
    page.help("Whether the peer region blocks the purging of tombstones")
        .gauges("purge_blocked", blocked);
}

fn render_search(page: &mut MetricsPage, handles: &EngineState) {
    let pending = SearchIndexer::pending(&handles.namespaces, &handles.groups, &handles.partitions);
    page.help("Search indexes that this node has yet to build or remove, one per bucket and partition")
        .gauge("search_indexes_pending", pending.len());
}

/// Renders only the highest quota utilization, because metrics must not reveal namespace names.
fn render_quotas(page: &mut MetricsPage, namespaces: &NamespaceCatalog, quotas: &Quotas) {
    let limits = namespaces.quotas().into_iter();
    let ratios = limits.map(|(namespace, quota)| quota.used_ratio(quotas.in_region(&namespace)));
    page.help("Highest utilization of any record or byte quota, where 1 is the limit")
        .gauge("quota_used_ratio", ratios.fold(0.0, f64::max));
    let dropped = quotas.dropped().into_values();
    page.help("Bytes of dropped namespaces that remain on this node, including tombstones")
        .gauge(
            "dropped_bytes",
            dropped.fold(0.0, |total, usage| total + usage.footprint as f64),
        );
}

/// Renders metrics for the region's nodes and the placement of its partitions.
fn render_groups(
    page: &mut MetricsPage,
    identity: &NodeIdentity,
    groups: &GroupTable,
    region: &RegionOverview,
) {
    let local = identity.node;
    let held = groups.held(identity.partitions.ids());
    page.help("Partitions with a replica on this node")
        .gauge("partitions_held", held.len());
    let led = region.nodes.iter().find(|node| node.node == local);
    page.help("Partitions that this node leads in its region")
        .gauge("partitions_led", led.map_or(0, |node| node.partitions_led));
    let leaderless = region.leaderless.iter().map(|group| group.partitions.len());
    page.help("Partitions with no leader known to this node")
        .gauge("partitions_leaderless", leaderless.sum::<usize>());
    let others = region.nodes.iter().filter(|node| node.node != local);
    let reachable = others.filter(|node| node.reach == NodeReachability::Up);
    page.help("Other nodes in the region that are reachable from this node")
        .gauge("nodes_reachable", reachable.count());
}

/// Renders Raft metrics, which are all zero in a single-node region.
fn render_raft(page: &mut MetricsPage, handles: &EngineState) {
    let counts = &handles.groups.counts;
    let partitions = &handles.partitions;
    let is_replicated = !handles.groups.is_single_node();
    let groups = is_replicated.then(|| handles.groups.layout().groups().count());
    page.help("Raft groups in the region, according to this node")
        .gauge("groups", groups.unwrap_or(0));
    page.help("Times that this node split its Raft groups")
        .counter("group_splits", counts.splits.get());
    page.help("Committed Raft entries that this node dispatched to its partitions")
        .counter("group_entries", counts.entries.get());
    page.help("Partition proposals in the dispatched Raft entries")
        .counter("group_proposals", counts.proposals.get());
    let unapplied = partitions.ids().map(|id| partitions.queue(id).unapplied());
    page.help("Committed Raft entries waiting to be applied, summed over all partitions")
        .gauge("partition_unapplied_entries", unapplied.sum::<usize>());
    page.help("Raft elections won by this node; the sum over all nodes is the number of leader changes")
        .counter("elections_won", counts.elections_won.get());
    page.help("Restarts of Raft groups")
        .counter("group_restarts", counts.restarts.get());
    page.help("Partition snapshots sent to other nodes in the region")
        .counter("snapshots_sent", counts.snapshots_sent.get());
    page.help("Partition snapshots received from other nodes in the region")
        .counter("snapshots_received", counts.snapshots_received.get());
    page.help("Raft groups that `atoll node recover` rebuilt on this node")
        .counter("group_rebuilds", counts.rebuilds.get());
}

/// Renders storage engine metrics. They are omitted if the store is unavailable, and `status`
/// reports the cause.
fn render_store(page: &mut MetricsPage, store: &RocksStore) {
    let Ok(stats) = store.engine_stats() else { return };
    page.help("Free bytes on the data volume")
        .gauge("disk_free_bytes", stats.free_bytes);
    page.help("Bytes in memtables")
        .gauge("storage_memtable_bytes", stats.memtable_bytes);
    page.help("Bytes in the block cache")
        .gauge("storage_block_cache_bytes", stats.block_cache_bytes);
    page.help("Bytes pending compaction")
        .gauge("storage_pending_compaction_bytes", stats.pending_compaction_bytes);
    page.help("1 while the storage engine has stopped writes")
        .gauge("storage_write_stopped", u8::from(stats.is_write_stopped));
    let stalls = [("delay", stats.write_delays), ("stop", stats.write_stops)];
    page.help("Write stalls in the storage engine").counters(
        "storage_stalls",
        stalls.map(|(kind, count)| (label("kind", kind), count)),
    );
}

fn timestamp(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.unwrap_or_default().as_secs()
}

/// Renders HTTPS certificate metrics. The expiry is NaN for plain HTTP.
fn render_https(page: &mut MetricsPage, https: Option<&HttpsCertificate>) {
    let expires = https.map_or(f64::NAN, |certificate| timestamp(certificate.expires()) as f64);
    page.help("Expiry of the HTTPS certificate as a Unix timestamp; NaN if HTTPS is disabled")
        .gauge("https_certificate_expiry_timestamp_seconds", expires);
    let is_outdated = https.is_some_and(HttpsCertificate::is_outdated);
    page.help("1 if the HTTPS certificate files cannot be reloaded")
        .gauge("https_certificate_outdated", u8::from(is_outdated));
}

fn render_credentials(page: &mut MetricsPage, credentials: &TlsCredentialStatus) {
    page.help("Expiry of this node's certificate as a Unix timestamp")
        .gauge(
            "certificate_expiry_timestamp_seconds",
            timestamp(credentials.expires),
        );
    let cas = credentials
        .authorities
        .iter()
        .map(|ca| (label("authority", &ca.fingerprint), ca));
    let expiries = cas.clone().map(|(labels, ca)| (labels, timestamp(ca.expires)));
    page.help("Expiry of each trusted CA certificate as a Unix timestamp")
        .gauges("ca_expiry_timestamp_seconds", expiries);
    let connections = cas.map(|(labels, ca)| (labels, ca.connections));
    page.help("Connections whose peer certificate was issued by the CA")
        .gauges("ca_connections", connections);
    page.help("Connections rejected or closed because the peer certificate was revoked")
        .counter("revoked_connections", credentials.revoked_connections);
}
