//! Finds the members that a region must sweep before it applies a remote commit (decision 0166).

use std::collections::BTreeSet;

use super::{RowSource, Workspace, target_row};
use crate::model::ids::RegionId;
use crate::model::limits;
use crate::model::records::change::{Commit, Delta};
use crate::model::records::rows::DropMarker;
use crate::model::request::WriteRequest;

/// Maximum size of the sweeps that precede one commit, which share its entry. A commit's members fit
/// unless their keys and names average several hundred bytes.
const SWEEP_BYTES_MAX: usize = limits::COMMIT_BYTES_MAX / 8;

impl<S: RowSource> Workspace<'_, S> {
    /// Returns the sweeps of the members that `region` has dropped and whose totals `commit` replaces.
    ///
    /// Only the dropping region stores the exact totals that its drop has observed, and only until
    /// it applies later increments. A sweep turns those totals into floors for all regions.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn sweeps_before(
        &mut self,
        commit: &Commit,
        region: RegionId,
    ) -> Result<Vec<WriteRequest>, S::Error> {
        let mut sweeps = Vec::new();
        let mut visited = BTreeSet::new();
        let mut bytes = 0;
        for change in &commit.changes {
            if !matches!(&change.delta, Delta::Field(delta) if delta.has_sums()) {
                continue;
            }
            let marker = DropMarker::from_row(self.row(&change.record.clone().row())?.cloned());
            let Some(marker) = marker.filter(|marker| marker.has_drop_by(region)) else {
                continue;
            };
            let id = target_row(change);
            if visited.insert(id.clone())
                && let Some(row) = self.row(&id)?
                && let Some(sweep) = marker.sweep(id, row)
            {
                bytes += sweep.size_bytes();
                if bytes > SWEEP_BYTES_MAX {
                    break;
                }
                sweeps.push(sweep);
            }
        }
        Ok(sweeps)
    }
}
