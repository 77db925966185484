//! The writes that expire with a collection (decision 0165).
//!
//! A member has no timestamp, so its dot does not show whether it was written before the collection
//! expired. A *cover* provides that evidence: every write that the cover has observed precedes the
//! cover's time. An expiration hides only the writes that are covered by then.

use serde::{Deserialize, Serialize};

use crate::model::causality::{Dot, VersionVector};
use crate::model::records::change::{ChangeMeta, DOT_BYTES};
use crate::model::time::WallTime;

/// A set of changes, stored as the last change of each replica. One change per region is not enough,
/// because an incarnation can be lower than a predecessor that started under a fast clock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TtlScope(Vec<Dot>);

impl TtlScope {
    pub(super) fn includes(&self, dot: &Dot) -> bool {
        self.dots()
            .any(|last| last.replica == dot.replica && dot.seq <= last.seq)
    }

    pub(super) fn dots(&self) -> impl Iterator<Item = Dot> {
        self.0.iter().copied()
    }

    /// Returns the changes in the scope that `change` has observed.
    pub(super) fn observed_by(&self, change: &ChangeMeta<'_>) -> VersionVector {
        let mut observed: VersionVector = change.deps.iter().chain([change.dot]).collect();
        observed.intersect(&self.dots().collect());
        observed
    }

    pub(super) fn size_bytes(&self) -> usize {
        self.0.len() * DOT_BYTES
    }
}

impl FromIterator<Dot> for TtlScope {
    fn from_iter<I: IntoIterator<Item = Dot>>(dots: I) -> Self {
        Self(VersionVector::from_iter(dots).iter().collect())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::{Incarnation, Seq};
    use crate::model::samples::dot;
    use crate::model::time::Hlc;

    fn dot_in(incarnation: u32, seq: Seq) -> Dot {
        let mut dot = dot("a", seq);
        dot.replica.incarnation = Incarnation(incarnation);
        dot
    }

    #[test]
    fn scope_excludes_later_writes_of_a_lower_incarnation() {
        let covered = [dot_in(1, 4), dot_in(99, 7), dot_in(5, 2)];
        let scope = TtlScope::from_iter(covered);
        assert!(covered.iter().all(|dot| scope.includes(dot)));
        assert!(!scope.includes(&dot_in(5, 3)));
        assert!(!scope.includes(&dot_in(6, 1)));

        let deps = VersionVector::from_iter([dot_in(1, 4), dot_in(99, 7), dot_in(5, 3)]);
        let restart = ChangeMeta {
            dot: dot_in(6, 1),
            hlc: Hlc::ZERO,
            deps: &deps,
        };
        assert_eq!(scope.observed_by(&restart), VersionVector::from_iter(covered));
    }
}
