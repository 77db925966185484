//! Durability and recovery after crashes, disk failures and restores.

mod access_logs;
mod corruption;
mod crashes;
mod disks;
pub(crate) mod lost_disks;
mod lost_quorum;
mod pack_recovery;
mod redundancy;
mod restarts;
mod restores;
pub(crate) mod rollbacks;
mod stalls;
pub(crate) mod targets;
