//! Tests of backups, change data capture and redaction.

pub(crate) mod backup;
mod backup_claim;
mod backup_clock;
mod backup_delegation;
mod backup_placement;
mod divided_jobs;
mod dns;
mod feeds;
mod redaction;
mod restore;
mod sinks;
