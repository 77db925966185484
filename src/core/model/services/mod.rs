//! The rules of backups, restores, change data capture and redactions.

pub mod backup;
pub mod backup_state;
pub mod delivery;
pub mod feed;
pub mod ownership;
pub mod redaction;
pub mod restore;
