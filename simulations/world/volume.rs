//! Lasting conditions of a machine's volumes: low space and slow object disks.

use std::time::Duration;

use atoll_runtime::env::store::{ReserveShare, StoreError};

use super::disk::SimDisk;

/// Duration of a write to a slow object disk. The rows of a new node then arrive long before its
/// object data, as they do in a large region.
const SLOW_WRITE: Duration = Duration::from_secs(2);

/// The condition of the volumes that all engines of a machine share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VolumeCondition {
    #[default]
    Normal,
    SlowObjectDisks,
    /// The object disks have reached their reserve.
    FullObjectDisks,
    /// All volumes have reached their reserve. Writes need at least this share of it.
    Full(ReserveShare),
}

impl VolumeCondition {
    /// Checks whether the store has room for a write that may use `share` of the reserve.
    pub(super) fn admit(self, share: ReserveShare) -> Result<(), StoreError> {
        match self {
            Self::Full(required) if share < required => Err(disk_full()),
            _ => Ok(()),
        }
    }

    /// Delays or rejects the write of a chunk.
    pub(super) async fn admit_chunk(self) -> Result<(), StoreError> {
        match self {
            Self::Normal => {}
            Self::SlowObjectDisks => tokio::time::sleep(SLOW_WRITE).await,
            Self::FullObjectDisks | Self::Full(_) => return Err(disk_full()),
        }
        Ok(())
    }
}

fn disk_full() -> StoreError {
    StoreError::DiskFull {
        free_bytes: 0,
        reserve_bytes: 0,
        path: "simulated".into(),
    }
}

impl SimDisk {
    pub fn condition(&self) -> VolumeCondition {
        *self.condition.lock()
    }

    pub fn set_condition(&self, condition: VolumeCondition) {
        *self.condition.lock() = condition;
        self.shards.clear_full();
        self.shards.set_latency(self.speed.write + self.speed.sync);
        match condition {
            VolumeCondition::Normal => {}
            VolumeCondition::SlowObjectDisks => self.shards.set_latency(SLOW_WRITE),
            VolumeCondition::FullObjectDisks | VolumeCondition::Full(_) => self.shards.fill_to_reserve(),
        }
        for copy in self.copies().values() {
            copy.set_condition(condition);
        }
    }
}
