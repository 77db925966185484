//! Records whether an engine was created from a backup, and whether it has its data.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use atoll_core::format::codec::DecodeError;
use atoll_core::model::RequestError;
use atoll_core::model::cluster::placement::PlacementId;
use atoll_core::model::ids::Namespace;
use atoll_core::model::records::RecordId;
use atoll_core::model::records::rows::RegisterRow;
use atoll_core::model::request::WriteRequest;
use parking_lot::RwLock;

use crate::tables::{Catalog, SystemTable};

/// The ID of the last restore, and whether it is incomplete. The key is a prefix of the other keys.
const LAST_RESTORE: SystemTable<(), (u64, bool)> = SystemTable::singleton("restore");
const HAS_DATA: SystemTable<(), bool> = SystemTable::singleton("restore:has-data");
const EXPECTS_DATA: SystemTable<PlacementId, (PlacementId, bool)> =
    SystemTable::new("restore:expected:", PlacementId::to_string);

/// The state of the last restore of the whole cluster.
#[derive(Debug, Default)]
pub struct RestoreState {
    id: AtomicU64,
    is_incomplete: AtomicBool,
    /// Set in the global engine if the configuration requires a restore.
    is_required: AtomicBool,
    /// Set in a placement's engine. It is lost together with the placement's data.
    has_data: AtomicBool,
    /// Set if this engine was still closed after it had caught up with its leader.
    pub is_closure_confirmed: AtomicBool,
    /// Set in the global engine to the placements that must not serve requests without their data.
    expected: RwLock<BTreeSet<PlacementId>>,
}

impl RestoreState {
    /// Returns the write that closes all regions for the restore `id`.
    pub fn start(id: u64) -> WriteRequest {
        LAST_RESTORE.put(&(), &(id, true))
    }

    /// Returns the write that opens all regions after the restore `id`.
    pub fn finish(id: u64) -> WriteRequest {
        LAST_RESTORE.put(&(), &(id, false))
    }

    /// Returns the ID of the restore, or 0 if there was none. It is part of the cluster's identity, so
    /// the session tokens and cursors of the original cluster are rejected even if the name is reused.
    pub fn id(&self) -> u64 {
        self.id.load(Ordering::Acquire)
    }

    /// Returns the write with which a placement's engine records that it has its data.
    pub fn confirm_data() -> WriteRequest {
        HAS_DATA.put(&(), &true)
    }

    /// Returns whether this engine has confirmed its data, or has started to restore it.
    pub fn has_data(&self) -> bool {
        self.id() != 0 || self.has_data.load(Ordering::Acquire)
    }

    /// Returns the write with which the global engine sets [`Self::expects_data`].
    pub fn expect_data(placement: PlacementId) -> WriteRequest {
        EXPECTS_DATA.put(&placement, &(placement, true))
    }

    /// Returns the write with which the global engine clears [`Self::expects_data`].
    pub fn stop_expecting_data(placement: PlacementId) -> WriteRequest {
        EXPECTS_DATA.put(&placement, &(placement, false))
    }

    /// Returns whether a placement is closed unless its engine [has data](Self::has_data).
    pub fn expects_data(&self, placement: PlacementId) -> bool {
        self.expected.read().contains(&placement)
    }

    /// Closes the cluster until a restore has started.
    pub fn require(&self) {
        self.is_required.store(true, Ordering::Release);
    }

    /// Fails if a restore is required, and none has started.
    pub fn check_started(&self) -> Result<(), RequestError> {
        if self.is_required.load(Ordering::Acquire) && self.id() == 0 {
            return Err(RequestError::unavailable(
                "this cluster has not been restored from its backup: run `atoll backup restore --all`, \
                 or remove restore_required from regions.toml to use it without that data",
            ));
        }
        Ok(())
    }

    /// Fails while the cluster has only part of its data.
    pub fn check_complete(&self) -> Result<(), RequestError> {
        if self.is_incomplete.load(Ordering::Acquire) {
            Err(RequestError::unavailable(
                "the restore of this cluster from a backup has not finished: see `atoll backup jobs`",
            ))
        } else {
            Ok(())
        }
    }
}

impl Catalog for RestoreState {
    fn namespace(&self) -> Namespace {
        Namespace::iam()
    }

    fn prefix(&self) -> &'static str {
        LAST_RESTORE.prefix()
    }

    fn apply_record(&self, record: &RecordId, row: &RegisterRow) -> Result<(), DecodeError> {
        if record.key.as_str() == LAST_RESTORE.prefix()
            && let Some((id, is_incomplete)) = LAST_RESTORE.newest(row)?
        {
            self.is_incomplete.store(is_incomplete, Ordering::Release);
            self.id.store(id, Ordering::Release);
        } else if record.key.as_str() == HAS_DATA.prefix() {
            self.has_data
                .store(HAS_DATA.newest(row)? == Some(true), Ordering::Release);
        } else if EXPECTS_DATA.contains(record)
            && let Some((placement, is_expected)) = EXPECTS_DATA.newest(row)?
        {
            if is_expected {
                self.expected.write().insert(placement);
            } else {
                self.expected.write().remove(&placement);
            }
        }
        Ok(())
    }
}
