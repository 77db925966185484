//! The expiration times of the assignments to a field, which outlive the values (decision 0165).
//!
//! A renewal that has lost to an assignment expires with that assignment. The renewal can arrive
//! after the assigned value was purged, so the deadline stays as a tombstone until it is stable.

use serde::{Deserialize, Serialize};

use crate::model::causality::Dot;
use crate::model::records::record::Version;
use crate::model::records::rows::JoinedVectors;
use crate::model::time::WallTime;

/// The expiration time of the value that the change `dot` assigned or renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FieldDeadline {
    pub(super) dot: Dot,
    pub(super) version: Version,
    pub(super) expires_at: WallTime,
}

/// The deadlines of concurrent changes, sorted by dot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct FieldDeadlines(Vec<FieldDeadline>);

impl FieldDeadlines {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = FieldDeadline> {
        self.0.iter().copied()
    }

    pub(super) fn insert(&mut self, deadline: FieldDeadline) {
        let position = self.0.partition_point(|other| other.dot < deadline.dot);
        self.0.insert(position, deadline);
    }

    pub(super) fn remove(&mut self, is_removed: impl Fn(&Dot) -> bool) {
        self.0.retain(|deadline| !is_removed(&deadline.dot));
    }

    pub(super) fn join(&mut self, source: Self, vectors: &JoinedVectors<'_>) {
        self.0 = vectors.join(std::mem::take(&mut self.0), source.0, |deadline| deadline.dot);
        self.0.sort_by_key(|deadline| deadline.dot);
    }
}
