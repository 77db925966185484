//! Joins a row of one region with the same row of another, where there are no commits that would do it: they are no longer in
//! any log.
//!
//! A version that only one side has was either never seen by the other, or removed there. The other side's vector tells: what it
//! covers it has seen. Counters only grow, so each total is the greater one. Then versions are resolved as after a commit, so the
//! result has the bytes that the missing commits would have given.

use crate::model::mutation::{self, Mutation};
use crate::model::record::RowId;
use crate::model::rows::{Loser, Row, TypeMismatch, object};
use crate::model::vector::{Dot, VersionVector};

/// Which changes are in the rows of either side.
#[derive(Debug, Clone, Copy)]
pub struct JoinedVectors<'a> {
    /// Of the side that the rows are joined into.
    pub target: &'a VersionVector,
    /// Of the side that they come from.
    pub source: &'a VersionVector,
}

impl JoinedVectors<'_> {
    /// The versions that stay, in no order.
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

/// The row that has what both sides have; none where nothing is left. And the versions that the target has lost to others.
///
/// # Errors
/// [`TypeMismatch`] when a row is not of the record's type.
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
