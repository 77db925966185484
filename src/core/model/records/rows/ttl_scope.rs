//! The writes that expire with a collection (decision 0165).
//!
//! A member has no timestamp, so its dot does not show whether it was written before the collection
//! expired. A *cover* provides that evidence: every write that the cover has observed precedes the
//! cover's time. An expiration hides only the writes that are covered by then.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::records::change::{ChangeMeta, DOT_BYTES};
use crate::model::time::WallTime;

/// A set of changes, stored as the last change of each region. It includes the earlier incarnations
/// of each region, so restarts do not increase its size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlScope(Vec<Dot>);

impl TtlScope {
    pub(super) fn includes(&self, dot: &Dot) -> bool {
        self.last_in_region_of(dot).is_some_and(|last| *dot <= last)
    }

    fn last_in_region_of(&self, dot: &Dot) -> Option<Dot> {
        self.dots().find(|last| last.replica.region == dot.replica.region)
    }

    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().copied()
    }

    /// Returns the changes in the scope that `change` has observed.
    pub(super) fn observed_by(&self, change: &ChangeMeta<'_>) -> VersionVector {
        let limit = |observed: Dot| {
            let included = observed.min(self.last_in_region_of(&observed)?);
            (included.replica == observed.replica).then_some(included)
        };
        change.deps.iter().chain([change.dot]).filter_map(limit).collect()
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.0.len() * DOT_BYTES
    }
}

impl FromIterator<Dot> for TtlScope {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        let mut by_region = BTreeMap::new();
        for dot in dots {
            let last = by_region.entry(dot.replica.region).or_insert(dot);
            *last = dot.max(*last);
        }
        Self(by_region.into_values().collect())
    }
}

/// Evidence that the changes in `scope` were made by the time `at`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TtlCover {
    pub(super) dot: Dot,
    pub(super) at: WallTime,
    pub(super) scope: TtlScope,
}

impl TtlCover {
    /// Returns the cover of everything that `change` has observed.
    pub(super) fn new(change: &ChangeMeta<'_>, at: WallTime) -> Self {
        Self {
            dot: change.dot,
            at,
            scope: change.deps.iter().chain([change.dot]).collect(),
        }
    }
}
