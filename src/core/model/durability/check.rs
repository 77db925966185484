//! Decides whether nodes or disks can be taken away safely.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::inject_bug;
use crate::model::durability::redundancy::{Elsewhere, Redundancy, quantity};
use crate::model::health::Subject;
use crate::model::ids::NodeId;

/// The operation that an operator plans.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Intent {
    /// The targets return with their data. Complete data may run without redundancy until then.
    Stop,
    /// The targets lose their data. All data must survive one more failure afterward.
    Destroy,
    /// The targets are drained or removed. Running nodes hand over their data first, and removing a
    /// failed node must stay possible, because repair can depend on it.
    Retire,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
enum Hazard {
    #[strum(to_string = "cannot be read now, and may have no other copy")]
    LastCopy,
    #[strum(to_string = "would become unreadable in this region")]
    Unreadable,
    #[strum(to_string = "would have no quorum")]
    NoQuorum,
    #[strum(to_string = "would not survive another failure")]
    Unprotected,
    #[strum(to_string = "would depend on a corrupt copy, which the region now repairs")]
    Corrupt,
}

/// Collects the reasons against an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    intent: Intent,
    /// The nodes whose partition replicas are affected.
    nodes: BTreeSet<NodeId>,
    /// The nodes whose object data is affected.
    stores: BTreeSet<NodeId>,
    /// Nodes that are being removed, whose copies can disappear at any time.
    departing: BTreeSet<NodeId>,
    /// Whether the contents of a target are unknown, so that it may hold any missing copy.
    has_unknown_target: bool,
    /// Whether another part of the data has too few copies.
    is_rejected: bool,
    hazards: BTreeMap<(Hazard, Subject), u64>,
}

impl Check {
    /// Creates a check for whole nodes.
    #[must_use]
    pub fn new(intent: Intent, nodes: BTreeSet<NodeId>) -> Self {
        Self {
            intent,
            stores: nodes.clone(),
            nodes,
            departing: BTreeSet::new(),
            has_unknown_target: false,
            is_rejected: false,
            hazards: BTreeMap::new(),
        }
    }

    /// Returns a check of the same operation, for another part of the data.
    #[must_use]
    pub fn without_hazards(&self) -> Self {
        Self {
            is_rejected: self.has_too_few_copies(),
            hazards: BTreeMap::new(),
            ..self.clone()
        }
    }

    /// Adds the hazards that a check of another part of the data has found.
    pub(crate) fn merge(&mut self, other: Self) {
        for (hazard, count) in other.hazards {
            let total = self.hazards.entry(hazard).or_default();
            *total = total.saturating_add(count);
        }
    }

    /// Adds an object disk, which is assumed to hold all object data of its node.
    pub fn add_disk(&mut self, node: NodeId) {
        self.stores.insert(node);
    }

    /// Returns the operation that is planned for a node or its disks, if any.
    #[must_use]
    pub fn intent_for(&self, node: NodeId) -> Option<Intent> {
        self.stores.contains(&node).then_some(self.intent)
    }

    /// Adds a disk that cannot be read.
    pub fn add_failed_disk(&mut self) {
        self.has_unknown_target = true;
    }

    /// Sets the members that report their contents, and the nodes that are leaving or have left.
    pub fn set_nodes(&mut self, responding: &BTreeSet<NodeId>, departing: BTreeSet<NodeId>) {
        self.has_unknown_target |= !self.stores.is_subset(responding);
        self.departing = departing;
    }

    pub fn add(&mut self, data: &Redundancy) {
        inject_bug!(
            CheckOnlyRows,
            if data.subject != Subject::Rows {
                return;
            }
        );
        inject_bug!(
            ApproveEveryStop,
            if self.intent == Intent::Stop {
                return;
            }
        );
        if let Some(hazard) = self.hazard(data) {
            *self.hazards.entry((hazard, data.subject)).or_default() += 1;
        }
    }

    /// Returns the nodes whose copies of some object data must be read before the operation is
    /// safe.
    #[must_use]
    pub fn nodes_to_verify(&self, data: &Redundancy) -> BTreeSet<NodeId> {
        let is_affected = self.has_unknown_target || data.is_on_any(&self.stores);
        if !is_affected
            || data
                .tolerance_without(&(&self.stores | &self.departing))
                .is_none()
            || self.hazard(data).is_some()
        {
            return BTreeSet::new();
        }
        let holders = data.forms.iter().flat_map(|form| &form.nodes);
        holders
            .copied()
            .filter(|node| self.must_read(data, *node))
            .collect()
    }

    /// Returns whether the copy on `holder` remains, among too few copies for scrubbing to protect
    /// them. If that holds for a chunk with a stripe and replicas, it also holds for the stripe alone.
    #[must_use]
    pub fn must_read(&self, data: &Redundancy, holder: NodeId) -> bool {
        let gone = &self.stores | &self.departing;
        let remaining = data.tolerance_without(&gone);
        let is_exposed = match self.intent {
            Intent::Stop => false,
            Intent::Destroy => remaining < Some(data.target),
            Intent::Retire => remaining <= Some(0) && data.is_degraded(),
        };
        is_exposed && !gone.contains(&holder)
    }

    /// Records a remaining copy that has failed its verification.
    pub fn add_corrupt(&mut self, subject: Subject) {
        *self.hazards.entry((Hazard::Corrupt, subject)).or_default() += 1;
    }

    /// Returns whether the verdict can still depend on the integrity of the remaining copies.
    #[must_use]
    pub fn reads_copies(&self) -> bool {
        self.intent != Intent::Stop && !self.has_too_few_copies()
    }

    /// Returns whether the operation is unsafe even if all copies are intact.
    fn has_too_few_copies(&self) -> bool {
        self.is_rejected || self.hazards.keys().any(|(hazard, _)| *hazard != Hazard::Corrupt)
    }

    fn hazard(&self, data: &Redundancy) -> Option<Hazard> {
        let targets = if data.subject == Subject::Rows {
            &self.nodes
        } else {
            &self.stores
        };
        // Any disk may have unreadable data in quarantine, from which it can still be recovered.
        if self.intent == Intent::Destroy && data.is_unreadable() && !targets.is_empty() {
            return Some(Hazard::LastCopy);
        }
        let loses_quorum = data
            .quorum
            .as_ref()
            .is_some_and(|quorum| quorum.spare(targets).is_none());
        // A target that the surveying node cannot reach may be part of a quorum without that node.
        if self.intent == Intent::Stop && self.has_unknown_target && loses_quorum {
            return Some(Hazard::NoQuorum);
        }
        let may_hold = self.has_unknown_target && self.intent != Intent::Stop && data.is_degraded();
        if data.elsewhere == Elsewhere::ColdStore || !(may_hold || data.is_on_any(targets)) {
            return None;
        }
        if data.tolerance().is_none() {
            // Data that is already lost must not block all maintenance.
            let may_return = match data.elsewhere {
                Elsewhere::Unknown => true,
                Elsewhere::Nowhere => may_hold,
                Elsewhere::OtherRegion | Elsewhere::ColdStore => false,
            };
            return may_return.then_some(Hazard::LastCopy);
        }
        let gone = targets | &self.departing;
        match (self.intent, data.tolerance_without(&gone)) {
            (Intent::Retire, _) if !data.is_degraded() => None,
            (_, None) => Some(Hazard::Unreadable),
            (Intent::Stop | Intent::Destroy, _) if loses_quorum => Some(Hazard::NoQuorum),
            (Intent::Stop, Some(0)) => data.is_degraded().then_some(Hazard::Unprotected),
            (Intent::Destroy, Some(0)) => (data.target > 0).then_some(Hazard::Unprotected),
            (Intent::Retire, Some(0)) => data.is_rebuilding.then_some(Hazard::Unprotected),
            _ => None,
        }
    }

    /// Describes the endangered data, worst first. Empty if the operation is safe.
    #[must_use]
    pub fn reasons(&self) -> Vec<String> {
        self.hazards
            .iter()
            .map(|((hazard, subject), count)| format!("{} {hazard}", quantity(*subject, *count)))
            .collect()
    }
}
