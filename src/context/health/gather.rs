//! Collects health inputs from a node's store, partitions, failures, logs and peers.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::context::link::QUARANTINE;
use crate::context::node::NodeContext;
use crate::context::overview::{Leaderless, RegionOverview, SuspectedFailures, join_node_names, overview};
use crate::context::peer_region::PeerRegion;
use crate::model::health::{CommitDelay, HealthInputs};
use crate::model::tick::Tick;

/// Returns the inputs for the health state machine, and the clock's offset from the cluster median
/// in milliseconds.
pub(super) fn gather(context: &NodeContext, now: Tick, commit: CommitDelay) -> (HealthInputs, i64) {
    let silence_ms = context.peer_timeout_ms();
    let quarantine_ms = u64::try_from(QUARANTINE.as_millis()).unwrap_or(u64::MAX);
    let sample_peer =
        |peer: &Arc<PeerRegion>| peer.health_input(&context.partitions, now, silence_ms, quarantine_ms);
    let mut nodes = context.nodes.views(now);
    nodes.retain(|node| {
        node.last_seen_at
            .is_some_and(|at| now.millis_since(at) <= silence_ms)
    });
    context.nodes.set_reachable_count(nodes.len());
    let clock_error_ms = context.clock.synchronize(
        nodes.iter().filter_map(|node| node.clock_offset_ms),
        context
            .peers
            .iter()
            .filter_map(|peer| peer.clock_offset_ms(now, silence_ms)),
    );
    let limit = u128::from(context.replication.log_retention_bytes).max(1);
    let log_percent = u128::from(context.partitions.log_bytes()) * 100 / limit;
    let is_empty = context
        .partitions
        .ids()
        .all(|partition| context.partitions.read(partition, |view| view.vector.is_empty()));
    let region = overview(context);
    let mut blockers = local_blockers(context);
    blockers.extend(lost_majority(&region.failures));
    let inputs = HealthInputs {
        is_empty,
        blockers,
        commit,
        missing: missing_changes(context),
        diverged: forked(context)
            .or_else(|| diverged(context))
            .or_else(|| corruption(context)),
        resync_progress: context.resync_progress().describe(now),
        leaderless: leaderless(&region),
        log_percent: u64::try_from(log_percent).unwrap_or(u64::MAX),
        clock_error_ms: clock_error_ms.unsigned_abs(),
        peers: context.peers.iter().map(sample_peer).collect(),
    };
    (inputs, clock_error_ms)
}

/// Returns the local failures that keep this node from serving all requests.
fn local_blockers(context: &NodeContext) -> Vec<String> {
    let mut reasons = BTreeSet::new();
    if let Err(error) = context.store.check_writable(0) {
        reasons.insert(format!("writes are rejected, but reads continue: {error}"));
    }
    for partition in context.partitions.ids() {
        context.partitions.read(partition, |view| {
            if let Some(reason) = &view.stopped {
                reasons.insert(format!("partition {partition} has stopped: {reason}"));
            } else if let Some(reason) = &view.write_failure {
                reasons.insert(format!("writes are failing: {reason}"));
            }
        });
    }
    reasons.extend(
        context
            .failures
            .all()
            .into_iter()
            .map(|failure| format!("a component of this node has failed: {failure}")),
    );
    reasons.into_iter().collect()
}

/// Describes the unreachable nodes if they leave any partition without a quorum.
fn lost_majority(silence: &SuspectedFailures) -> Option<String> {
    let count = silence.without_quorum.len();
    (count > 0).then(|| {
        format!(
            "this node cannot reach {}: {count} partitions have lost quorum, so they reject \
             writes and serve only eventual reads",
            join_node_names(&silence.suspected)
        )
    })
}

/// Describes the partitions that have a quorum but no leader.
fn leaderless(region: &RegionOverview) -> Option<String> {
    let is_electing = |group: &&Leaderless| {
        let has_quorum = |partition| !region.failures.without_quorum.contains(partition);
        group.partitions.iter().all(has_quorum)
    };
    let reasons: Vec<String> = region
        .leaderless
        .iter()
        .filter(is_electing)
        .map(|group| {
            let count = group.partitions.len();
            format!("{count} partitions have no leader: {}", group.reason)
        })
        .collect();
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

/// Returns a warning if this region's history has forked. A fork is detected when a peer reports
/// changes from this region's current incarnation, but this region has no record of them.
fn forked(context: &NodeContext) -> Option<String> {
    let table = &context.partitions;
    let peer = table
        .ids()
        .find_map(|id| table.read(id, |view| view.forked_from.first().copied()))?;
    Some(format!(
        "{peer} reports changes from this region that this node has no record of, as happens when a virtual \
         machine resumes from a memory snapshot; {peer} may discard new writes as duplicates. Restart this node \
         with --new-incarnation, then run `atoll scrub --now`"
    ))
}

/// Returns a warning if a peer region has applied the same changes as this region but has different
/// data. The warning names the peer with the most differing partitions.
fn diverged(context: &NodeContext) -> Option<String> {
    let peers = context.peers.iter();
    let differing = peers.map(|peer| (peer.region(), peer.differing_partitions()));
    let (region, count) = differing.max_by_key(|(_, count)| *count)?;
    (count > 0).then(|| {
        format!(
            "{count} partitions differ from {region} although both regions have the same \
             changes: the data has diverged; see `atoll scrub`"
        )
    })
}

/// Returns a warning if this node has unrepaired rows that are corrupt or differ from the partition
/// leader's rows.
fn corruption(context: &NodeContext) -> Option<String> {
    let corrupt = context.scrub().corrupt.len();
    if corrupt > 0 {
        return Some(format!(
            "{corrupt} partitions have unreadable or corrupt rows that no reachable node has \
             repaired: see `atoll scrub`"
        ));
    }
    let differing = context.partitions.differing_from_leaders().len();
    (differing > 0).then(|| {
        format!(
            "{differing} partitions on this node differ from their leaders, and no majority of \
             the region has resolved the difference yet: see `atoll scrub`"
        )
    })
}

/// Describes changes that this region is missing and cannot fetch. The region cannot converge
/// without them.
fn missing_changes(context: &NodeContext) -> Option<String> {
    let mut missing = Vec::new();
    for partition in context.partitions.ids() {
        context.partitions.read(partition, |view| {
            missing.extend(
                view.missing
                    .as_ref()
                    .map(|changes| format!("partition {partition} is missing {changes}")),
            );
        });
    }
    let example = missing.first()?;
    let count = missing.len();
    Some(format!(
        "{count} partitions are missing changes that are not in the log of any reachable region \
         ({example}): this region differs from the others until it receives them"
    ))
}
