//! Derives a list of problems and their remedies from a node's status.

use atoll_client::admin::health::HealthProblem;
use atoll_core::inject_bug;

use crate::health::overview::NodeReachability;
use crate::health::status::StatusView;
use crate::state::LinkState;

const CLOCKS: &str = "Synchronize the clocks of all nodes with NTP.";
const DISK: &str = "Check the free space and latency of the node's disk, and the node's log.";
const LINK: &str = "Check the bandwidth between the regions and the load on this region's disks.";
const NODES: &str = "Check the CPU load of the region's nodes, and the latency and packet loss between them.";
const WAIT: &str = "No action is needed. The region recovers automatically.";
const FALLBACK: &str = "Check the node's log, and see docs/operations/troubleshooting.md.";

/// Phrases of health reasons and their remedies. The first match applies. Reasons are matched as
/// text because nodes exchange them as text.
const REMEDIES: &[(&str, &str)] = &[
    (
        "engine of placement",
        "Run `atoll status` against the node, and see docs/operations/placements.md.",
    ),
    (
        "max_iam_age_ms",
        "Restore a link to another region, or set `auth.max_iam_age_ms` to 0 and run `atoll config reload`.",
    ),
    (
        "corrupted data",
        "Replace the node, and keep its files until then. See \"Unreadable disks\" in docs/operations/resync.md.",
    ),
    (
        "--new-incarnation",
        "Run `atoll config reload --new-incarnation` against the node, then `atoll scrub --now`.",
    ),
    ("writes are rejected", DISK),
    ("writes are failing", DISK),
    ("waiting for the disk", DISK),
    ("the disk is slow", DISK),
    ("requests are stalled", NODES),
    ("leader leases", NODES),
    (
        "cannot fail over",
        "Restore the member region. If it is lost, run `atoll placement remove-region NAME REGION --force`.",
    ),
    (
        "has stopped",
        "Fix the cause shown in the node's log. The partition retries every minute.",
    ),
    (
        "is failing",
        "Run `atoll worker list` to see the error. The worker retries automatically.",
    ),
    (
        "lost quorum",
        "Restart the unreachable nodes. If they are lost, see `atoll node recover`.",
    ),
    (
        "have no leader",
        "Check that the nodes of the region are running and can reach each other.",
    ),
    (
        "majority of regions",
        "Restore the network between regions. Local writes still succeed.",
    ),
    (
        "`atoll scrub`",
        "Run `atoll scrub --now`. If regions still differ, run `atoll repair`.",
    ),
    ("is quarantined", CLOCKS),
    ("check NTP", CLOCKS),
    (
        "log_retention_bytes",
        "Reconnect the lagging region, or raise `log_retention_bytes`.",
    ),
    (
        "a resync",
        "Keep the other regions reachable. The resync runs automatically.",
    ),
    (
        "any reachable region",
        "Reconnect the region that wrote the missing changes.",
    ),
    ("ms behind", LINK),
    ("made no progress", LINK),
    (
        "being decommissioned",
        "Move clients to another region. `atoll region list` shows the progress.",
    ),
    (
        "`atoll region",
        "Send clients to another region until this region is a member of the cluster.",
    ),
    ("is joining", WAIT),
    ("just started", WAIT),
    ("waiting for a heartbeat", WAIT),
    ("catching up", WAIT),
    ("recovering from", WAIT),
    ("last problem cleared", WAIT),
];

/// Returns the health reasons, followed by the failures that a healthy region tolerates.
pub fn problems(status: &StatusView) -> Vec<HealthProblem> {
    let mut problems = Vec::new();
    let mut add = |summary: String, remedy: &str| {
        let remedy = remedy.to_owned();
        problems.push(HealthProblem { summary, remedy });
    };
    for reason in &status.reasons {
        inject_bug!(
            AdviseRestoreForCorruptNode,
            if reason.contains("corrupted data") {
                add(reason.clone(), "Restore a backup.");
                continue;
            }
        );
        let known = REMEDIES.iter().find(|(phrase, _)| reason.contains(phrase));
        add(reason.clone(), known.map_or(FALLBACK, |(_, remedy)| remedy));
    }
    for peer in &status.peers {
        let remedy = match peer.link {
            LinkState::Paused => "Resume the link in the region that paused it (`atoll link resume`).",
            LinkState::Down => {
                "Check that the region is running, that its QUIC (UDP) ports are reachable, and \
                 that the path MTU is at least 1280 bytes."
            }
            // The last two states are already among the reasons.
            LinkState::Up | LinkState::Quarantined | LinkState::Resync => continue,
        };
        add(
            format!("the link to {} is {}", peer.region, peer.link.name()),
            remedy,
        );
    }
    for node in status
        .nodes
        .iter()
        .filter(|node| node.reach == NodeReachability::Suspected)
    {
        let remedy = "Restart the node. If it is lost, remove it with `atoll node remove`.";
        add(format!("node {} is unreachable", node.node), remedy);
    }
    if let Some(error) = &status.credentials.error {
        let remedy = "Replace the files. The node uses its previous certificate until then.";
        add(format!("the certificate files cannot be loaded: {error}"), remedy);
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_phrase_occurs_in_a_health_reason() {
        let sources = concat!(
            include_str!("checker.rs"),
            include_str!("../../core/model/health/findings.rs"),
            include_str!("../../core/model/health/machine.rs"),
            include_str!("../../core/model/cluster/region_list.rs"),
            include_str!("../../core/model/cluster/region_list/departure.rs"),
            include_str!("../../runtime/env/store.rs"),
            include_str!("../state/peer_regions.rs"),
        );
        for (phrase, _) in REMEDIES {
            assert!(sources.contains(phrase), "{phrase}");
        }
    }
}
