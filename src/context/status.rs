//! Builds a node's status and health reports from its state tables.

use std::sync::Arc;

use crate::context::node::NodeContext;
use crate::context::overview::overview;
use crate::context::peer_region::PeerRegion;
use crate::context::views::{HealthView, LinkState, PeerView, StatusView};
use crate::model::health::RegionState;
use crate::model::limits;
use crate::model::placement::SYSTEM_PARTITION;
use crate::ports::clock::Clock as _;
use crate::ports::link::Credentials;

/// Returns the status of this node and its links.
pub(crate) fn status(context: &NodeContext, credentials: Credentials) -> StatusView {
    let report = context.health.check(context);
    let region = overview(context);
    let health = context.health.region_health(&report, context.clock.tick());
    let missing_chunks = context.missing_chunks().estimated_count();
    let stored = context.chunks.stored().usage();
    // Assume that missing chunks have the same average size as stored ones.
    let chunk_bytes = stored.bytes.checked_div(stored.chunks);
    let chunk_bytes = chunk_bytes.unwrap_or(limits::CHUNK_BYTES_MAX as u64);
    StatusView {
        cluster: context.identity.cluster,
        region: context.identity.region,
        incarnation: context.replica(SYSTEM_PARTITION).incarnation.0,
        node: context.identity.node,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        state: health.state,
        state_for_ms: report.state_for_ms,
        reasons: health.reasons,
        partitions: context.identity.partitions.get(),
        log_bytes: context.partitions.log_bytes(),
        missing_chunks,
        missing_bytes: missing_chunks.saturating_mul(chunk_bytes),
        credentials,
        nodes: region.nodes,
        leaderless: region.leaderless,
        peers: peers(context),
    }
}

/// Returns the state of the other regions as observed by this node.
pub(crate) fn peers(context: &NodeContext) -> Vec<PeerView> {
    let now = context.clock.tick();
    let timeout_ms = context.peer_timeout_ms();
    let local_region = context.identity.region;
    let view = |(index, peer): (usize, &Arc<PeerRegion>)| {
        let mut view = peer.view(local_region, &context.partitions, now, timeout_ms);
        // A connection can stay open for a while after its peer has failed.
        if view.link == LinkState::Up && context.health.is_unresponsive(index) {
            view.state = RegionState::Unhealthy;
        }
        view
    };
    context.peers.iter().enumerate().map(view).collect()
}

/// Returns the health report for probes. A degraded region should still receive traffic. A
/// recovering region should not, but serves any requests that arrive.
pub(crate) fn health(context: &NodeContext) -> HealthView {
    let report = context.health.check(context);
    let (is_leaving, is_stopping) = (context.admissions.is_draining(), context.admissions.is_stopping());
    let region = context.health.region_health(&report, context.clock.tick());
    let mut reasons = region.reasons;
    if is_stopping {
        reasons.push("this node is shutting down".to_owned());
    } else if is_leaving {
        reasons.push("this node is about to shut down: stop sending requests to it".to_owned());
    }
    let expelled = context.groups.expelled();
    let is_serving = !is_leaving && !is_stopping && expelled.is_none();
    reasons.extend(expelled);
    HealthView {
        ready: is_serving,
        region_serves: is_serving && region.state.accepts_traffic(),
        is_leaving: is_leaving || is_stopping,
        state: region.state,
        reasons,
    }
}
