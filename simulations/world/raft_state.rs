//! Reads the Raft state on a simulated disk, and checks its invariants as it is written.
//!
//! Other replicas and recovery (decision 0046) usually repair a lost vote or entry before a client
//! can observe the loss, so these checks do not rely on client histories.

use atoll_core::format::keys::{meta, raft, staging};
use atoll_core::format::raft::{decode_applied, decode_drop, decode_split_level, decode_vote};
use atoll_core::format::snapshot::decode_progress;
use atoll_core::model::consensus::{GroupId, Layout};
use atoll_core::model::ids::PartitionId;
use atoll_runtime::env::store::{Family, Store, Update, WriteSet};
use atoll_storage::partition::{highest_log_id, read_applied, read_checkpoint, read_value};
use atoll_storage::{IDENTITY_KEY, Identity, read_split_level};

use super::recorder::Recorder;
use super::site::Site;

const READABLE: &str = "no injected fault corrupts Raft state";

/// Returns the node's identity, or `None` if the disk is empty.
pub fn stored_identity(store: &dyn Store) -> Option<Identity> {
    serde_json::from_slice(&store.get(Family::Meta, IDENTITY_KEY).ok()??).ok()
}

/// Returns the groups at the stored split level, or `None` if the disk is empty.
pub fn stored_layout(store: &dyn Store) -> Option<Layout> {
    let level = read_split_level(store).expect(READABLE);
    Some(Layout::new(stored_identity(store)?.partitions, level))
}

/// Reads the partition ID at the start of `key`.
pub fn partition_of_key(key: &[u8]) -> Option<PartitionId> {
    Some(PartitionId(u16::from_be_bytes(*key.first_chunk()?)))
}

/// Returns the group that owns a key of the `raft` family, or `None` for a partition's key.
pub fn group_of_key(key: &[u8]) -> Option<GroupId> {
    let id = key.strip_prefix(raft::all_groups().from.as_slice())?;
    let first = partition_of_key(id)?;
    let last = partition_of_key(id.get(2..)?)?;
    Some(GroupId { first, last })
}

/// Returns the keys and values that `set` writes to the `raft` family.
pub fn raft_puts(set: &WriteSet) -> impl Iterator<Item = (&[u8], &[u8])> {
    set.iter().filter_map(|update| match update {
        (Family::Raft, Update::Put { key, value }) => Some((key, value)),
        _ => None,
    })
}

/// Checks the Raft state of one node.
pub struct RaftAudit<'a> {
    pub site: Site,
    pub store: &'a dyn Store,
    pub recorder: &'a Recorder,
}

impl RaftAudit<'_> {
    /// Checks that each child group has its parent's vote, checkpoint and last log ID. Must be
    /// called before `commit`, the last step of a split, is written.
    pub fn check_split(&self, commit: &WriteSet) {
        let site = self.site;
        let store = self.store;
        let level = commit.iter().find_map(|update| match update {
            (Family::Meta, Update::Put { key, value }) if key == meta::split_level() => {
                decode_split_level(value).ok()
            }
            _ => None,
        });
        let (Some(from), Some(level)) = (stored_layout(store), level) else {
            return;
        };
        let state = |group| {
            (
                read_value(store, Family::Raft, &raft::vote(group), decode_vote).expect(READABLE),
                read_checkpoint(store, group).expect(READABLE).last,
                highest_log_id(store, group).expect(READABLE),
            )
        };
        for child in Layout::new(from.partitions(), level).groups() {
            let parent = from.group_of(child.first);
            let found = state(child);
            let expected = state(parent);
            if found != expected {
                let detail = format!(
                    "on {site}, the vote, checkpoint and last log ID of group {child} are \
                     {found:?}, but its parent {parent} has {expected:?}"
                );
                self.recorder.report_violation("splits", detail);
            }
        }
    }

    /// Records the applied entries and checks the checkpoints and drops in a set that has been written.
    pub fn on_written(&self, set: &WriteSet) {
        for (key, value) in raft_puts(set) {
            if let Some(partition) = partition_of_key(key).filter(|id| key == raft::applied(*id)) {
                if let Some(last) = decode_applied(value).expect(READABLE).last {
                    self.recorder.record_applied(self.site.region, partition, last);
                }
            } else if let Some(group) = group_of_key(key).filter(|id| key == raft::checkpoint(*id)) {
                self.check_checkpoint(group);
            } else if let Some(partition) = partition_of_key(key).filter(|id| key == raft::dropped(*id))
                && decode_drop(value).expect(READABLE).is_in_progress
            {
                self.check_vote_is_kept(partition);
            }
        }
    }

    /// Checks that a node keeps its vote when it drops a replica. It could otherwise vote twice in
    /// one term after it rejoins the group.
    fn check_vote_is_kept(&self, partition: PartitionId) {
        let Some(layout) = stored_layout(self.store) else {
            return;
        };
        let group = layout.group_of(partition);
        let vote = read_value(self.store, Family::Raft, &raft::vote(group), decode_vote);
        if vote.expect(READABLE).is_none() {
            let detail = format!("{} dropped group {group} together with its vote", self.site);
            self.recorder.report_violation("members", detail);
        }
    }

    /// Checks that each partition of `group` contains every entry through the checkpoint that any
    /// replica of the partition has applied.
    pub fn check_checkpoint(&self, group: GroupId) {
        let site = self.site;
        let store = self.store;
        let Some(checkpoint) = read_checkpoint(store, group).expect(READABLE).last else {
            return;
        };
        for partition in group.partitions() {
            // An interrupted installation is completed from the staged data before any read.
            let progress = read_value(
                store,
                Family::Staging,
                &staging::progress(partition),
                decode_progress,
            );
            if progress
                .expect(READABLE)
                .is_some_and(|progress| progress.is_installing)
            {
                continue;
            }
            let applied = read_applied(store, partition)
                .expect(READABLE)
                .last
                .map(|id| id.index);
            let required = self
                .recorder
                .last_applied_through(site.region, partition, checkpoint);
            if applied < required {
                let detail = format!(
                    "on {site}, group {group} has checkpoint {}, but partition {partition} has \
                     applied {applied:?} and is missing {required:?}",
                    checkpoint.index
                );
                self.recorder.report_violation("checkpoints", detail);
            }
        }
    }
}
