//! Limits on the stored bytes that a transaction or an entry reads. Applying a commit never fails
//! because of these limits.

use std::collections::BTreeSet;

use crate::model::limits;
use crate::model::records::overlay::{RowSource, Workspace};
use crate::model::records::record::RowId;
use crate::model::records::rows::Row;
use crate::model::request::{Operation, WriteRequest};

impl<S: RowSource> Workspace<'_, S> {
    /// Returns the stored size of all rows loaded so far.
    pub fn read_bytes(&self) -> usize {
        self.read_bytes
    }

    /// Returns whether the loaded rows have reached [`limits::ENTRY_READ_BUDGET_BYTES`].
    pub fn is_read_budget_spent(&self) -> bool {
        self.read_bytes >= limits::ENTRY_READ_BUDGET_BYTES
    }

    /// Loads the rows of a transaction until their total size exceeds
    /// [`limits::TRANSACTION_READ_BYTES_MAX`]. Returns the index of the write that exceeded the
    /// limit, if any. A transaction that reads only one row is exempt.
    ///
    /// Rows that are already loaded count too, so the result does not depend on which other
    /// transactions share the log entry.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn find_write_over_read_limit(&mut self, writes: &[WriteRequest]) -> Result<Option<usize>, S::Error> {
        if matches!(writes, [only] if only.operation.changes_max() <= 1) {
            return Ok(None);
        }
        let mut counted = BTreeSet::new();
        let mut bytes = 0;
        for (position, write) in writes.iter().enumerate() {
            for id in limited_rows(write) {
                let row_bytes = self.row_entry(&id)?.before.as_ref().map_or(0, Row::stored_bytes);
                if counted.insert(id) {
                    bytes += row_bytes;
                }
                if bytes > limits::TRANSACTION_READ_BYTES_MAX && counted.len() > 1 {
                    return Ok(Some(position));
                }
            }
        }
        Ok(None)
    }
}

/// Returns the rows of a write that count toward the transaction read limit: registers and map
/// fields. Counters, flags and set members are exempt because they are small. Objects and uploads
/// are exempt because clients cannot split those operations.
fn limited_rows(write: &WriteRequest) -> Vec<RowId> {
    match &write.operation {
        Operation::PutRegister { .. } | Operation::DeleteRegister { .. } => vec![write.record().row()],
        Operation::UpdateMap { set, remove } => {
            let fields = set.iter().map(|(field, _)| field).chain(remove);
            fields
                .map(|field| write.record().sub_row(field.clone()))
                .collect()
        }
        Operation::UpdateFields(_, update) => {
            let parts = update.parts();
            parts.map(|part| write.record().sub_row(part.clone())).collect()
        }
        Operation::Expire(..) => Vec::from_iter(write.row()),
        _ => Vec::new(),
    }
}
