//! Disk faults that fire at a specific write of a group split or snapshot. These writes are
//! milliseconds apart, so randomly timed faults rarely hit them.

use atoll_core::format::keys::{meta, raft, staging};
use atoll_runtime::env::store::{Family, Store, Update, WriteSet};
use atoll_storage::FailedWrite;

use super::raft_state::{group_of_key, partition_of_key, raft_puts, stored_layout};

/// A write that is recognized by its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePoint {
    /// Deletes the leftovers of an interrupted split.
    SplitCleanup,
    /// Copies the state of the parent groups to their children.
    SplitCopy,
    /// Stores the new split level and deletes the parent groups.
    SplitCommit,
    /// Completes the installation of a partition other than the last of its group.
    Install,
    /// Completes the installation of the last of a group's several partitions.
    LastInstall,
}

impl WritePoint {
    /// Classifies a write set that is about to be written to `store`.
    pub fn of(store: &dyn Store, set: &WriteSet) -> Option<Self> {
        let mut point = None;
        for update in set.iter() {
            match update {
                (Family::Meta, Update::Put { key, .. }) if key == meta::split_level() => {
                    return Some(Self::SplitCommit);
                }
                (Family::Raft, Update::DeleteRange { from, .. }) if from == raft::all_groups().from => {
                    point = Some(Self::SplitCleanup);
                }
                (Family::Raft, Update::Put { key, .. }) => {
                    if let Some(group) = group_of_key(key).filter(|group| key == raft::vote(*group))
                        && stored_layout(store)?.group_of(group.first) != group
                    {
                        return Some(Self::SplitCopy);
                    }
                }
                (Family::Staging, Update::DeleteRange { from, .. }) => {
                    let partition = partition_of_key(from)?;
                    if from == staging::progress(partition)
                        && raft_puts(set).any(|(key, _)| key == raft::applied(partition))
                    {
                        let group = stored_layout(store)?.group_of(partition);
                        let install = if partition == group.last {
                            Self::LastInstall
                        } else {
                            Self::Install
                        };
                        return (group.partition_count() > 1).then_some(install);
                    }
                }
                _ => {}
            }
        }
        point
    }

    pub fn is_snapshot(self) -> bool {
        matches!(self, Self::Install | Self::LastInstall)
    }
}

/// The fault that a [`Trap`] injects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The machine loses power before the write reaches the disk.
    CrashBefore,
    /// The machine loses power after the write, and before any other write.
    CrashAfter,
    /// The write fails with an unknown outcome.
    Fail(FailedWrite),
    /// The disk fills up before the write.
    DiskFull,
}

/// A fault that fires once, at the next matching write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trap(pub WritePoint, pub Effect);

impl Trap {
    /// Returns the situation that a run reaches when the trap fires.
    pub fn situation(self) -> &'static str {
        match self {
            Self(point, Effect::Fail(_) | Effect::DiskFull) if point.is_snapshot() => {
                "disk error during a multi-partition snapshot"
            }
            Self(point, _) if point.is_snapshot() => "crash during a multi-partition snapshot",
            Self(_, Effect::Fail(_)) => "failed write during a split",
            Self(_, Effect::DiskFull) => "disk full during a split",
            Self(WritePoint::SplitCommit, Effect::CrashAfter) => "crash after the commit point of a split",
            Self(..) => "crash before the commit point of a split",
        }
    }
}
