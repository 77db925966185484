//! State-based merge of one row from two regions, used when the missing commits have been truncated
//! from every log.
//!
//! A version present on only one side was either never observed or already removed by the other
//! side. It was removed if the other side's version vector covers it. Counter totals only grow, so
//! the join takes their maximum. Conflicts are then resolved as after a commit, so the result is
//! byte-identical to applying the missing commits.

use crate::inject_bug;
use crate::model::causality::{Dot, VersionVector};
use crate::model::records::record::RowId;
use crate::model::records::rows::{LosingVersion, Row, TypeMismatch, object};

/// Version vectors of the two replicas whose rows are being joined (merged by state).
#[derive(Debug, Clone, Copy)]
pub struct JoinedVectors<'a> {
    /// Changes reflected in the rows being updated.
    pub target: &'a VersionVector,
    /// Changes reflected in the incoming rows.
    pub source: &'a VersionVector,
}

impl JoinedVectors<'_> {
    /// Returns the versions that survive the join, in unspecified order.
    pub(super) fn join<V>(&self, target: Vec<V>, source: Vec<V>, dot_of: impl Fn(&V) -> Dot) -> Vec<V> {
        let dots = |versions: &[V]| versions.iter().map(&dot_of).collect::<Vec<Dot>>();
        let target_dots = dots(&target);
        let source_dots = dots(&source);
        let is_unseen = |dot: &Dot| {
            inject_bug!(JoinUnseen, return false);
            !self.source.covers(dot)
        };
        let is_new = |dot: &Dot| {
            inject_bug!(JoinRemoved, return true);
            !self.target.covers(dot)
        };
        let should_retain = |dot: &Dot| source_dots.contains(dot) || is_unseen(dot);
        let should_add = |dot: &Dot| !target_dots.contains(dot) && is_new(dot);
        let retained = target
            .into_iter()
            .filter(|version| should_retain(&dot_of(version)));
        let added = source.into_iter().filter(|version| should_add(&dot_of(version)));
        retained.chain(added).collect()
    }
}

/// Joins `source` into `target`. Returns the joined row, or `None` if it is empty, and the versions
/// that lost conflict resolution.
///
/// # Errors
/// Returns [`TypeMismatch`] if a row does not match the record's type.
pub(crate) fn join(
    id: &RowId,
    target: Option<Row>,
    source: Option<Row>,
    vectors: &JoinedVectors<'_>,
) -> Result<(Option<Row>, Vec<LosingVersion>), TypeMismatch> {
    if target.is_none() && source.is_none() {
        return Ok((None, Vec::new()));
    }
    let record_type = id.record.record_type;
    let or_empty =
        |row: Option<Row>| row.unwrap_or_else(|| Row::empty_part(record_type, id.sub_key.as_ref()));
    let mut row = or_empty(target);
    let losing_versions = row
        .rules_mut()
        .join(or_empty(source), vectors)
        .ok_or(TypeMismatch(record_type))?;
    let losing_versions =
        object::resolve_null_version(id.sub_key.as_ref(), &mut row).unwrap_or(losing_versions);
    Ok(((!row.rules().is_empty()).then_some(row), losing_versions))
}

#[cfg(test)]
#[path = "join_test.rs"]
mod tests;
