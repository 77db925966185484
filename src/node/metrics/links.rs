//! Metrics of the region list and the links to other regions.

use atoll_cluster::EngineState;
use atoll_cluster::state::{LinkState, PeerRegions, PeerView};
use atoll_core::model::cluster::{BYTES_PER_MBIT, RegionList};
use atoll_runtime::telemetry::{NodeCounters, Violations};

use super::{peer_label, seconds};
use crate::metrics::page::{MetricsPage, label};

pub(super) fn render_regions(page: &mut MetricsPage, list: &RegionList) {
    page.help("Epoch of the region list that this node follows")
        .gauge("region_list_epoch", list.epoch());
    page.help("Regions that count in global quorums")
        .gauge("region_list_voters", list.voters().count());
    page.help("Regions that are joining, leaving or being evicted")
        .gauge("region_list_changing", list.changing().count());
}

pub(super) fn render_role(page: &mut MetricsPage, peers: &PeerRegions, counters: &NodeCounters) {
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

pub(super) fn render_links(page: &mut MetricsPage, peers: &[PeerView]) {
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

pub(super) fn render_caps(page: &mut MetricsPage, handles: &EngineState) {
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

pub(super) fn render_batches(page: &mut MetricsPage, peers: &PeerRegions, violations: &Violations) {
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
