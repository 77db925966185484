//! State-based merge of one row from two regions, used when the missing commits have been truncated
//! from every log.
//!
//! A version present on only one side was either never observed or already removed by the other
//! side. It was removed if the other side's version vector covers it. Counter totals only grow, so
//! the join takes their maximum. Conflicts are then resolved as after a commit, so the result is
//! byte-identical to applying the missing commits.

use crate::model::mutation::{self, Mutation};
use crate::model::record::RowId;
use crate::model::rows::{Loser, Row, TypeMismatch, object};
use crate::model::vector::{Dot, VersionVector};

/// Version vectors of the two sides of a join.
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
        let (of_target, of_source) = (dots(&target), dots(&source));
        let is_unseen = |dot: &Dot| !self.source.covers(dot) && !mutation::is_on(Mutation::JoinUnseen);
        let is_new = |dot: &Dot| !self.target.covers(dot) || mutation::is_on(Mutation::JoinRemoved);
        let stays = |dot: &Dot| of_source.contains(dot) || is_unseen(dot);
        let comes = |dot: &Dot| !of_target.contains(dot) && is_new(dot);
        let staying = target.into_iter().filter(|version| stays(&dot_of(version)));
        let coming = source.into_iter().filter(|version| comes(&dot_of(version)));
        staying.chain(coming).collect()
    }
}

/// Joins `source` into `target`. Returns the joined row, or `None` if it is empty, and the versions
/// that lost conflict resolution.
///
/// # Errors
/// Returns [`TypeMismatch`] if a row does not match the record's type.
pub fn join(
    id: &RowId,
    target: Option<Row>,
    source: Option<Row>,
    vectors: &JoinedVectors<'_>,
) -> Result<(Option<Row>, Vec<Loser>), TypeMismatch> {
    if target.is_none() && source.is_none() {
        return Ok((None, Vec::new()));
    }
    let record_type = id.record.record_type;
    let or_empty = |row: Option<Row>| row.unwrap_or_else(|| Row::empty(record_type));
    let mut row = or_empty(target);
    let losers = row.rules_mut().join(or_empty(source), vectors);
    let losers = losers.ok_or(TypeMismatch(record_type))?;
    let losers = object::resolve_null_version(id.sub_key.as_ref(), &mut row).unwrap_or(losers);
    Ok(((!row.rules().is_gone()).then_some(row), losers))
}

#[cfg(test)]
#[path = "join_test.rs"]
mod tests;
