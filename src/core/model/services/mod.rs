//! The rules of backups, restores, change data capture and redactions.
//!
//! `atoll_services` runs the corresponding jobs and performs their I/O.
//!
//! - `feed`: change events, and the positions of log consumers (decision 0073).
//! - `delivery`: ordering, retries and the circuit breaker of a sink (decision 0075).
//! - `backup`, `backup_state`, `restore`: the contents of a backup, and restores (decision 0074).
//! - `ownership`: whether this cluster owns an external target (decision 0098).
//! - `redaction`, `slot_reports`: the replicated state of an erasure (decision 0071).

pub mod backup;
mod backup_state;
mod delivery;
mod feed;
pub mod ownership;
mod redaction;
pub mod restore;
mod slot_reports;

pub use backup_state::{BackupState, Checkpoint, Damage};
pub use delivery::{DeliveryQueue, FailureKind};
pub use feed::{ChangeId, Cursor, Effect, Event, Position, Resolution, Selector, Value, position_bytes};
pub use redaction::{
    Deletion, ErasureId, ErasureIdError, ErasureJob, ErasureKeys, ErasurePart, ErasureScope, ErasureVectors,
    NodeProgress, PendingErasure, Receipt, RegionErasureState, RegionProgress, RegionStatus, Stage,
};
pub use slot_reports::{SlotReport, SlotReports};
