//! The system tables of one kind of job.

use atoll_cluster::tables::SystemTable;
use atoll_core::model::request::WriteRequest;
use atoll_core::model::time::WallTime;
use atoll_runtime::env::store::Store;
use atoll_storage::partition::ReadError;

/// The records of one kind of job, by an ID that sorts by the time of the request.
///
/// Results have their own table, so that polling reads only the pending jobs and a late progress
/// report cannot overwrite a result.
pub(crate) struct JobStore<I, V> {
    pub(crate) pending: SystemTable<I, V>,
    pub(crate) finished: SystemTable<I, V>,
}

impl<I, V> JobStore<I, V> {
    /// Reads the pending records, followed by the results. In this order, a job that finishes
    /// concurrently may appear twice but is never missed.
    pub(crate) fn all(&self, store: &dyn Store) -> Result<Vec<V>, ReadError> {
        let mut records = self.pending.all(store)?;
        records.extend(self.finished.all(store)?);
        Ok(records)
    }

    /// Returns the transaction that replaces a pending job with its result.
    pub(crate) fn finish(&self, id: &I, result: &V, expires_at: Option<WallTime>) -> Vec<WriteRequest> {
        vec![
            self.pending.delete(id),
            self.finished.put(id, result).expiring_at(expires_at),
        ]
    }
}
