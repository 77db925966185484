//! The reports through which a region's nodes divide an erasure's scan of a sharded pack catalog
//! (decision 0147).
//!
//! A node can write erased chunks to a pack in any slot until it sets its *fence*. It sets a new
//! fence whenever that may have happened again. A *pass* is identified by the fences of all nodes,
//! so a new fence invalidates every scan that started earlier.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::ids::NodeId;
use crate::model::objects::{Remainder, SlotSet};

/// One node's fence, and the result of its latest scan.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotReport {
    /// A random value, because a node that was rolled back would reuse a counter.
    pub fence: u64,
    /// The pass that was current before the scan started.
    pub pass: u64,
    /// The slots whose packs and cold objects have no erased chunks, except for `remainder`.
    pub covered: SlotSet,
    pub remainder: Remainder,
}

/// The reports of a region's members. `None` stands for a node that has yet to set its fence.
#[derive(Debug, Clone)]
pub struct SlotReports(pub(super) BTreeMap<NodeId, Option<SlotReport>>);

impl SlotReports {
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&SlotReport> {
        self.0.get(&node)?.as_ref()
    }

    /// Returns the current pass, or `None` until all nodes have set their fences.
    #[must_use]
    pub fn pass(&self) -> Option<u64> {
        self.0.values().try_fold(0_u64, |pass, report| {
            Some(pass.wrapping_add(report.as_ref()?.fence))
        })
    }

    fn current(&self) -> impl Iterator<Item = &SlotReport> {
        let pass = self.pass();
        self.0
            .values()
            .flatten()
            .filter(move |report| Some(report.pass) == pass)
    }

    /// Returns the slots that no node has covered in the current pass.
    #[must_use]
    pub fn uncovered(&self) -> SlotSet {
        let mut uncovered = SlotSet::ALL;
        for slot in self.current().flat_map(|report| report.covered.slots()) {
            uncovered.remove(slot);
        }
        uncovered
    }

    /// Returns the data that remains in the region's packs and cold objects.
    #[must_use]
    pub fn remainder(&self) -> Remainder {
        if !self.uncovered().is_empty() {
            return Remainder::Removable;
        }
        let remainders = self.current().map(|report| &report.remainder);
        remainders.max().cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    fn report(fence: u64, pass: u64, slots: RangeInclusive<u8>) -> SlotReport {
        let mut report = SlotReport {
            fence,
            pass,
            ..SlotReport::default()
        };
        slots.for_each(|slot| report.covered.insert(slot));
        report
    }

    #[test]
    fn every_slot_needs_a_scan_that_follows_all_fences() {
        let [a, b] = ["a", "b"].map(|name| name.parse::<NodeId>().unwrap());
        let quarantined = SlotReport {
            remainder: Remainder::Quarantined,
            ..report(2, 3, 100..=255)
        };
        for (case, second, expected) in [
            ("complete", Some(report(2, 3, 100..=255)), Remainder::Nothing),
            ("moved slot", Some(report(2, 3, 101..=255)), Remainder::Removable),
            ("new fence", Some(report(4, 5, 100..=255)), Remainder::Removable),
            ("no fence", None, Remainder::Removable),
            ("quarantine", Some(quarantined), Remainder::Quarantined),
        ] {
            let reports = SlotReports([(a, Some(report(1, 3, 0..=99))), (b, second)].into());
            assert_eq!(reports.remainder(), expected, "{case}");
        }
    }
}
