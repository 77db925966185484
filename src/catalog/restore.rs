//! Records whether the cluster was created from a backup, and whether that restore has finished.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::catalog::iam_values;
use crate::catalog::system_records::Catalog;
use crate::model::errors::RegionError;
use crate::model::ids::Namespace;
use crate::model::record::RecordId;
use crate::model::request::WriteRequest;
use crate::model::rows::RegisterRow;
use crate::wire::codec::DecodeError;

const KEY: &str = "restore";

/// The state of the last restore of the whole cluster.
#[derive(Debug, Default)]
pub struct RestoreState {
    id: AtomicU64,
    is_incomplete: AtomicBool,
}

impl RestoreState {
    /// Returns the write that changes the state in all regions.
    pub(crate) fn write(id: u64, is_incomplete: bool) -> WriteRequest {
        iam_values::put(KEY, &(id, is_incomplete))
    }

    /// Returns the ID of the restore, or 0 if there was none. It is part of the cluster's identity, so
    /// the session tokens and cursors of the original cluster are rejected even if the name is reused.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::Acquire)
    }

    /// Fails while the cluster has only part of its data.
    pub fn check_complete(&self) -> Result<(), RegionError> {
        match self.is_incomplete.load(Ordering::Acquire) {
            false => Ok(()),
            true => Err(RegionError::unavailable(
                "the restore of this cluster from a backup has not finished: see `atoll backup jobs`",
            )),
        }
    }
}

impl Catalog for RestoreState {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        if record.key.as_str() == KEY
            && let Some((id, is_incomplete)) = iam_values::decode(row)?
        {
            self.is_incomplete.store(is_incomplete, Ordering::Release);
            self.id.store(id, Ordering::Release);
        }
        Ok(())
    }
}
