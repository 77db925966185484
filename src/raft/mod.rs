//! Consensus within a multi-node region, with one Raft group per partition (decision 0018).
//!
//! This is the only module that uses openraft's types. Higher layers see committed entries, and
//! lower layers see keys and bytes. [`Group`] is the local member of a group, and [`GroupLog`] is
//! its storage.

mod changes;
mod commit_tracker;
mod group;
mod log;
#[expect(
    clippy::result_large_err,
    reason = "openraft's traits require this error type"
)]
mod machine;
mod network;
mod ports;
mod recent;
mod recovery;
mod sizes;
mod snapshot_sender;
mod status;
mod stored;
mod types;

#[cfg(test)]
mod dropped_test;
#[cfg(test)]
mod log_test_kit;
#[cfg(test)]
mod openraft_test;
#[cfg(test)]
mod state_machine_test_kit;
#[cfg(test)]
mod suite_test;

pub use changes::ChangeError;
pub use group::{Group, GroupFailure, GroupParts, VOTE_TIMEOUT_MS};
pub use log::{GroupLog, GroupLogReader};
pub use ports::{CommittedEntry, GroupMachine, GroupNetwork, GroupRpcError, RaftApplyError, VotePolicy};
pub use status::{RaftStatus, StatusWatch};
pub use types::{EncodedProposal, EntryApplied, GroupTypes, SnapshotData};
