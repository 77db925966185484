//! The rules of backups, restores, change data capture and redactions.
//!
//! `atoll_services` runs the corresponding jobs and performs their I/O.
//!
//! - `feed`: change events, and the positions of log consumers (decision 0073).
//! - `delivery`: ordering, retries and the circuit breaker of a sink (decision 0075).
//! - `backup`, `backup_state`, `restore`: the contents of a backup, and restores (decision 0074).
//! - `ownership`: whether this cluster owns an external target (decision 0098).
//! - `redaction`: the replicated state of an erasure (decision 0071).

pub mod backup;
pub mod backup_state;
pub mod delivery;
pub mod feed;
pub mod ownership;
pub mod redaction;
pub mod restore;
