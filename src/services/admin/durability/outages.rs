//! Keeps brief outages of nodes from causing full surveys, and ends the surveys that a node's return
//! or restart has made obsolete (decision 0149).

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_cluster::rpc::broadcast;
use atoll_core::model::health::{Condition, Severity, Subject};
use atoll_core::model::ids::NodeId;
use tokio::time::{Instant, sleep};

use crate::admin::durability::inventory::Inventory;
use crate::admin::durability::monitor::{DATING_ERROR_MAX, POLL_INTERVAL};

/// Time for which an expensive survey waits for a node. Covers an overload and the reconnection.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Interval at which a full survey checks whether it is obsolete. A shorter survey always finishes.
const OBSOLESCENCE_INTERVAL: Duration = Duration::from_secs(5);
const POSTPONED_CONDITION: &str = "durability/postponed";

/// Degrades the region while the previous survey remains visible. The failure detector misses a node
/// that sends heartbeats but fails requests.
pub(super) fn report_postponement(inventory: &Inventory) {
    let condition = Condition {
        subject: Subject::Chunks,
        severity: Severity::Warning,
        summary: "the redundancy is unconfirmed because a node failed to respond to a survey".to_owned(),
        remedy: "Run `atoll node check` before you stop any node.".to_owned(),
    };
    inventory.conditions.set(POSTPONED_CONDITION, Some(condition));
}

pub(super) fn clear_postponement(inventory: &Inventory) {
    inventory.conditions.set(POSTPONED_CONDITION, None);
}

/// The failures of the earlier attempts at a survey.
#[derive(Default)]
pub(super) struct Attempts {
    pub(super) excluded: BTreeSet<NodeId>,
    pub(super) failed_shares: u32,
    /// The nodes that have made an attempt obsolete. Each node can do so only once, so that a
    /// flapping node or a failing disk cannot prevent all results.
    superseded_by: BTreeSet<NodeId>,
}

impl Attempts {
    pub(super) fn on_obsolete(&mut self, nodes: BTreeSet<NodeId>) {
        self.excluded.retain(|node| !nodes.contains(node));
        self.superseded_by.extend(nodes);
        self.failed_shares = 0;
    }

    /// Waits until nodes other than `members` respond, or until members have restarted or lost a
    /// copy. Returns these nodes. Either event would require another full survey.
    pub(super) async fn wait_until_obsolete(
        &self,
        inventory: &Inventory,
        members: &BTreeSet<NodeId>,
        started_at: Instant,
    ) -> BTreeSet<NodeId> {
        let earliest_start = started_at.checked_sub(DATING_ERROR_MAX).unwrap_or(started_at);
        loop {
            sleep(OBSOLESCENCE_INTERVAL).await;
            let mut nodes = &inventory.reachable() - members;
            nodes.extend(inventory.health_checker.losses_since(earliest_start));
            let calls = broadcast(&nodes - &self.superseded_by, |node| inventory.report(node));
            let reports = calls.all().await;
            let responding: BTreeSet<NodeId> = reports
                .into_iter()
                .filter_map(|(node, report)| report.map(|_| node))
                .collect();
            if !responding.is_empty() {
                // All nodes must date the next attempt after the event.
                sleep(DATING_ERROR_MAX).await;
                return responding;
            }
        }
    }
}

/// The start of the current outage, if any.
#[derive(Default)]
pub(super) struct Outage(Option<Instant>);

impl Outage {
    /// Records that the outage continues, and returns whether its grace period does too.
    pub(super) fn is_brief(&mut self) -> bool {
        self.0.get_or_insert_with(Instant::now).elapsed() < GRACE_PERIOD
    }

    pub(super) fn end(&mut self) {
        self.0 = None;
    }
}

/// Waits until all `members` respond again. Returns whether they still have the copies that were
/// counted since `started_at`, in which case the survey can repeat its last page and continue.
pub(super) async fn can_resume(
    inventory: &Inventory,
    members: &BTreeSet<NodeId>,
    started_at: Instant,
) -> bool {
    // A node of release 1.0.0 does not report its restarts.
    if !members.iter().all(|node| inventory.is_supported_by(*node)) {
        return false;
    }
    let mut outage = Outage::default();
    while outage.is_brief() {
        sleep(POLL_INTERVAL).await;
        if members.is_subset(&inventory.reachable()) && inventory.fetch_losses(members).await {
            return inventory.health_checker.losses_since(started_at).is_empty();
        }
    }
    false
}
